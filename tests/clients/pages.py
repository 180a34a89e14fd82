"""Runs the Python and JavaScript examples of manual pages and checks their output.

Usage: pages.py ANNULUS PAGE[,PAGE...]...

Each argument gets a new node with the namespaces that its pages create, and each code block runs as a separate program.
A Python example states its output in a comment after each `print`. For an example without such comments, the
preceding text must contain "prints `OUTPUT`".
"""

import re
import shlex
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

INTERPRETERS = {
    "python": [sys.executable, "-W", "error", "-c"],
    "js": ["node", "--input-type=module", "--eval"],
}


@contextmanager
def start_node(annulus):
    """Yields the fields of the node's ready line."""
    with tempfile.TemporaryDirectory() as directory:
        command = [annulus, "serve", "--data-dir", directory, "--shards", "2", "--memory", "512MiB"]
        command += ["--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0", "--redis-listen", "127.0.0.1:0"]
        command += ["--admin-listen", "off", "--log-level", "error", "--spin", "0s"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as node:
            try:
                ready = node.stdout.readline()
                assert ready.startswith("annulus ready"), "the node did not start"
                yield dict(re.findall(r"(\w+)=(\S+)", ready))
            finally:
                node.kill()


def stated_output(program, preceding_text):
    comments = re.findall(r"^ *print\(.*\) +# (.*)$", program, re.MULTILINE)
    return comments or re.findall(r"prints `([^`]*)`", preceding_text)[-1:]


def check_page(annulus, addresses, path):
    page = Path(path).read_text(encoding="utf-8")
    blocks = list(re.finditer(r"^```(python|js)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL))
    assert blocks, f"{path} contains no examples"
    # A command with an address is meant for another cluster.
    for line in re.findall(r"^annulus (ns create (?!.*--addr).*)$", page, re.MULTILINE):
        command = [annulus, *shlex.split(line, comments=True), "--addr", addresses["client"]]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    ports = {"7301": addresses["client"].split(":")[1], "6379": addresses["redis"].split(":")[1]}
    for number, block in enumerate(blocks, 1):
        language, program = block.groups()
        name = f"example {number} of {Path(path).name}"
        expected = stated_output(program, page[: block.start()])
        assert expected, f"{name} states no output"
        program = re.sub(r"\b(7301|6379)\b", lambda port: ports[port[0]], program)
        printed = subprocess.check_output([*INTERPRETERS[language], program], text=True, timeout=20)
        assert printed.splitlines() == expected, f"{name} printed {printed!r} instead of {expected}"
        print("ok", name)


if __name__ == "__main__":
    for page_paths in sys.argv[2:]:
        with start_node(sys.argv[1]) as node_addresses:
            for page_path in page_paths.split(","):
                check_page(sys.argv[1], node_addresses, page_path)
