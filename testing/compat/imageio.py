"""Sends an image through ovirt-imageio's daemon to an NBD server, and reads it back.

It runs in the chroot, for the row `nbd-imageio` of the suite `compat`: imageio.py NBD-URI IMAGE
"""

import http.client
import json
import os
import random
import socket
import subprocess
import sys
import tempfile
import time

CONFIG = """\
[daemon]
systemd_enable = false
drop_privileges = false
run_dir = {0}
[tls]
enable = false
[remote]
host = 127.0.0.1
port = 0
[local]
socket = {0}/local
[control]
socket = {0}/control
[handlers]
keys = stderr
[logger_root]
level = WARNING
handlers = stderr
"""


class Connection(http.client.HTTPConnection):
    """HTTP over a UNIX socket."""

    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.connect(self.host)


def request(connection, method, first, length, body=None):
    """One request for a range of the image."""
    last = first + length - 1
    headers = {"Range": f"bytes={first}-{last}"}
    if method == "PUT":
        headers = {"Content-Range": f"bytes {first}-{last}/*"}
    connection.request(method, "/images/disk", body=body, headers=headers)
    answer = connection.getresponse()
    content = answer.read()
    if answer.status not in (200, 206):
        sys.exit(f"{method} of {length} bytes at {first}: {answer.status} {content.decode()}")
    return content


def transfer(path, image):
    """Uploads in pieces of odd lengths, as from a stream, and downloads in others."""
    connection, numbers, at = Connection(path), random.Random(7), 0
    while at < len(image):
        piece = image[at : at + numbers.randrange(1, 5 * 2**20)]
        request(connection, "PUT", at, len(piece), piece)
        at += len(piece)
    for _ in range(100):
        first = numbers.randrange(len(image) - 2**20)
        length = numbers.randrange(1, 2**20)
        if request(connection, "GET", first, length) != image[first : first + length]:
            sys.exit(f"other bytes come back at {first}")
    if request(connection, "GET", 0, len(image)) != image:
        sys.exit("other bytes come back")


def main():
    uri, path = sys.argv[1:]
    with open(path, "rb") as file:
        image = file.read()
    export, server = uri.removeprefix("nbd+unix:///").split("?socket=")
    ticket = {
        "uuid": "disk", "size": len(image), "timeout": 3000, "sparse": True,
        "url": f"nbd:unix:{server}:exportname={export}", "ops": ["read", "write"],
    }
    with tempfile.TemporaryDirectory() as home:
        os.mkdir(f"{home}/conf.d")
        with open(f"{home}/conf.d/daemon.conf", "w", encoding="utf-8") as file:
            file.write(CONFIG.format(home))
        with open(f"{home}/ticket", "w", encoding="utf-8") as file:
            json.dump(ticket, file)
        program = os.path.join(os.path.dirname(sys.executable), "ovirt-imageio")
        daemon = subprocess.Popen([sys.executable, program, "-c", home, "-t", f"{home}/ticket"])
        try:
            while not os.path.exists(f"{home}/control"):
                if daemon.poll() is not None:
                    sys.exit("ovirt-imageio ended")
                time.sleep(0.05)
            transfer(f"{home}/local", image)
        finally:
            daemon.terminate()
            daemon.wait()
    print("imageio ok")


if __name__ == "__main__":
    main()
