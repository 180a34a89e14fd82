"""Passes requests on to a bucket's server, and spoils some: refuses every third, answers late, ends in the middle.

    bad_bucket.py PORT PORT_OF_THE_SERVER
"""

import http.client
import http.server
import itertools
import sys
import time

COUNT = itertools.count()
# Each list, and each reply that an object is missing, ends in the middle the first time, whatever the number of its request.
LISTED = set()


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def pass_on(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        number = next(COUNT)
        if number % 3 == 1:
            self.send_response(503)
            self.send_header("Content-Length", "0")
            self.end_headers()
            return
        if number % 5 == 0:
            time.sleep(0.5)
        server = http.client.HTTPConnection("127.0.0.1", int(sys.argv[2]))
        # The signature covers the host.
        server.request(self.command, self.path, body, dict(self.headers))
        reply = server.getresponse()
        content = reply.read()
        self.send_response(reply.status)
        for name, value in reply.getheaders():
            if name.lower() not in ("transfer-encoding", "connection", "content-length", "date", "server"):
                self.send_header(name, value)
        length = reply.headers.get("Content-Length", len(content)) if self.command == "HEAD" else len(content)
        self.send_header("Content-Length", str(length))
        self.end_headers()
        is_missing = self.command == "GET" and reply.status == 404
        is_first = ("list-type=" in self.path or is_missing) and self.path not in LISTED
        if is_first:
            LISTED.add(self.path)
        if is_first or (number % 11 == 0 and self.command == "GET"):
            self.wfile.write(content[:len(content) // 2])
            self.close_connection = True
            return
        self.wfile.write(content)

    do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = pass_on

    def log_message(self, *_):
        pass


http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
