"""Runs moto on a free port, prints the port, and exits when standard input closes."""

import logging
import os
import sys
import threading

from moto.server import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import make_server

moto = DomainDispatcherApplication(create_backend_app)
conditional = threading.Lock()


def serve(request, respond):
    if "HTTP_IF_NONE_MATCH" not in request:
        return moto(request, respond)
    # S3 checks and writes atomically. moto does not, so two of its threads could both win.
    with conditional:
        return moto(request, respond)


logging.getLogger("werkzeug").setLevel(logging.ERROR)
server = make_server("127.0.0.1", 0, serve, threaded=True)
threading.Thread(target=server.serve_forever).start()
try:
    print(server.port, flush=True)
    sys.stdin.read()
finally:
    os._exit(0)
