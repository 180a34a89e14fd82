#!/usr/bin/env python3
"""Opens the console of a node in headless Chromium, and that of a simulated large cluster.

    tests/console.py PROGRAM
"""

import base64
import http.server
import json
import os
import pathlib
import queue
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import urllib.parse
import urllib.request

NODES, NAMESPACES = 50, 1000
DRAWN_MS_MAX = 200
# The median counts: the first load shares the cores with the start of the browser.
LOADS = 7
# Chromium does not start as root with its sandbox.
SANDBOX = ["--no-sandbox"] if os.geteuid() == 0 else []


def chromium(home, *options):
    program = shutil.which("chromium") or shutil.which("chromium-browser")
    assert program, "cannot test the console: install Chromium"
    return [program, "--headless", "--disable-gpu", "--disable-quic", "--no-first-run",
            "--disable-background-networking", "--disable-component-update", "--disable-sync",
            f"--user-data-dir={home}", *SANDBOX, *options]


def browse(url):
    """The page as a browser has it after some seconds."""
    with tempfile.TemporaryDirectory() as home:
        command = chromium(home, "--virtual-time-budget=8000", "--dump-dom", url)
        done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr[-2000:]
    return done.stdout


def check_node(program, dir):
    """The page of a real node agrees with /ready, and has its namespaces. Returns the page as served."""
    node = subprocess.Popen(
        [program, "serve", "--data-dir", f"{dir}/data", "--shards", "1", "--memory", "256MiB", "--spin", "0s",
         "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0",
         "--disk-reserve", "4MiB"],
        stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    try:
        ready = dict(re.findall(r"(\w+)=(\S+)", node.stdout.readline()))
        name = "<b>orders</b>"
        refused = subprocess.run([program, "ns", "create", name, "--addr", ready["client"]], capture_output=True)
        assert refused.returncode != 0, "names are checked, and set as text all the same"
        subprocess.run([program, "ns", "create", "orders", "--addr", ready["client"]], check=True)
        subprocess.run([program, "put", "<img src=x>", "v", "--addr", ready["client"], "--timeout", "30s"], check=True)
        url = f"http://{ready['admin']}"
        said = urllib.request.urlopen(f"{url}/ready").read().decode().strip()
        page = browse(url)
        shown = re.search(r'id="ready"[^>]*>([^<]*)<', page)[1]
        assert shown == said == "ready", (shown, said)
        assert ">orders<" in page and ">default<" in page and "uptime" in page
        assert 'id="health">The cluster is healthy<' in page and 'id="attention"></ul>' in page
        assert "<img" not in page and "Not available" not in page.split("<script>")[0]
        notes = [re.search(f'id="{name}-note"[^>]*>([^<]*)<', page)[1] for name in ("hot", "slow")]
        assert notes[0].startswith("No key has") and notes[1].startswith("Too few"), f"after one put: {notes}"
        row = json.load(urllib.request.urlopen(f"{url}/cluster"))["status"]["nodes"][0]
        assert row["bytes"] < 1 << 20 and 0 <= row["cpu_percent"] <= 100, row
        return urllib.request.urlopen(url).read()
    finally:
        node.terminate()
        node.wait(20)


def large_cluster():
    """The documents of a cluster with many nodes and namespaces."""
    nodes = [{"id": node, "address": f"10.0.0.{node}:7301", "dc": f"dc{node % 3}", "rack": "r1",
              "state": "down" if node == 7 else "up", "weight": 100, "partitions": 4096, "bytes": node << 30,
              "disk_level": "ok", "p99_us": 210000.0, "recent_p99_us": 400 + node, "load": 1.11, "cpu_percent": node,
              "disk_free_bytes": 1 << 40,
              "as_of_lag_ms": 40, "version": "0.1.0"} for node in range(1, NODES + 1)]
    spaces = [{"name": f"<i>space{number}</i>", "gets": 10 * number, "writes": number, "errors": 0,
               "keys": 1000 * number, "bytes": number << 20} for number in range(NAMESPACES)]
    latency = [[10 * 1.1 ** step, 1000 - step] for step in range(100)]
    status = {"cluster": "0123456789abcdef", "nodes": nodes, "partitions_left": 5, "partitions_moved": 15,
              "seconds_left": 300}
    health = {"state": "degraded", "reasons": ["<i>node 7</i> is down or unreachable"]}
    keys = [{"ns": "<i>space1</i>", "key_base64": base64.b64encode(key).decode(), "reads": 30.0, "writes": 0.0}
            for key in (b"<i>key</i>\n", b"\xff\x00")]
    points = [[1700000000 + 5 * at, "degraded" if at > 700 else "healthy", 1000.0 * at, at, 0, 80, 900]
              for at in range(720)]
    attention = [{"what": "node 7 is down", "remedy": "start it, or read `journal`: annulus replace 7; then wait"}]
    stats = {"counters": {"gets": 1, "puts": 1, "deletes": 0}, "gauges": {"connections": 3},
             "limits": {"connections": 100, "memory_bytes": 1 << 30}, "process": {"resident_bytes": 1 << 28},
             "disk_free_bytes": 1 << 40, "disk_total_bytes": 1 << 41, "uptime_seconds": 90000, "namespaces": spaces}
    samples = [[1700000000 + 10 * at, latency] for at in range(360)]
    return {"/cluster": {"node": 1, "ready": "ready", "health": health, "attention": attention, "status": status},
            "/slow": {"requests": [], "not_reporting": [],
                      "verdict": {"requests": 100, "summary": "It is the disk.", "advice": "Run `iostat`."}},
            "/stats": stats, "/hot": {"keys": keys, "partitions": [], "requests": 100.0},
            "/history": {"interval_seconds": 10, "samples": samples, "cluster": points}}


def check_large(page):
    """The page of a large cluster is drawn quickly, and takes names as text."""
    report = b"""<script>new MutationObserver(async () => {
        await fetch('/drawn?' + new URLSearchParams({
            ms: document.body.dataset.drawnMs, nodes: document.querySelectorAll('#nodes tr').length,
            markup: document.querySelectorAll('td > i, li i').length,
            banner: banner.className, moved: moved.position, times: document.querySelectorAll('#errors .time').length,
            overflow: document.documentElement.scrollWidth > innerWidth, text: document.body.innerText,
            cells: nodes.rows[0].textContent,
            code: [...document.querySelectorAll('#attention code')].map(it => it.textContent),
            heat: [5, 175].map(y => heat.getContext('2d').getImageData(1150, y, 1, 1).data[3] > 0) }));
        setTimeout(() => location.reload(), 500);
    }).observe(document.body, { attributeFilter: ['data-drawn-ms'] })</script>"""
    # Before the page's script, so that it misses no drawing.
    page = page.replace(b"<script>", report + b"<script>", 1)
    documents, reports = large_cluster(), queue.Queue()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            path = urllib.parse.urlparse(self.path)
            if path.path == "/drawn":
                reports.put(dict(urllib.parse.parse_qsl(path.query)))
            body = json.dumps(documents[path.path]).encode() if path.path in documents else page
            self.send_response(200)
            self.send_header("Content-Type", "application/json" if path.path in documents else "text/html")
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    url = f"http://127.0.0.1:{server.server_port}/"
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as home:
        # With this it stays open, in real time.
        command = chromium(home, "--remote-debugging-port=0", "--window-size=390,844", url)
        browser = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            loads = [reports.get(timeout=60) for _ in range(LOADS)]
        finally:
            browser.terminate()
            browser.wait(20)
    server.shutdown()
    told, times = loads[0], [float(load["ms"]) for load in loads]
    assert told["nodes"] == str(NODES) and told["markup"] == "0", told
    assert "annulus replace 7" in told["text"] and "<i>space" in told["text"], told["text"]
    assert told["code"] == "journal,annulus replace 7" and "; then wait" in told["text"], told
    assert "1 % 401 µs" in told["cells"], told["cells"]
    assert "4,096" in told["cells"] and "p50 970 µs" in told["text"], told["text"]
    assert (told["banner"], told["moved"], told["overflow"]) == ("degraded", "0.75", "false"), told
    assert "reads/s 719k" in told["text"] and int(told["times"]) >= 2, told
    assert "<i>key</i>\\u{a}" in told["text"] and "0xff00" in told["text"], told["text"]
    assert "It is the disk. Run iostat." in told["text"], told["text"]
    assert told["heat"] == "false,true", "the heat map has requests of 10 us and none of 10 s"
    assert statistics.median(times) < DRAWN_MS_MAX, f"drawn in {times} ms"
    return times


def main():
    program = str(pathlib.Path(sys.argv[1]).resolve())
    with tempfile.TemporaryDirectory() as dir:
        page = check_node(program, dir)
    milliseconds = check_large(page)
    print(f"ok the console; {NODES} nodes and {NAMESPACES} namespaces are drawn in {milliseconds} ms")


if __name__ == "__main__":
    main()
