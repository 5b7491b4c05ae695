"""Each module gets a secure cluster that has the tenant `k8s`."""

import contextlib
import os
import sys

import pytest

from csi.nodes import HERE, Node
from harness import ROOT
from harness.cli import binary, ogee, use_binary
from harness.cluster import dev_up
from harness.commands import run


@pytest.fixture(scope="module", autouse=True)
def cluster():
    folder = os.getcwd()
    sys.path.append(folder)
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            del os.environ[name]
    os.environ.update(HOME=folder, PATH=f"{folder}/bin:{os.environ['PATH']}:/usr/sbin")
    run(f"""mkdir bin logs
        '{ROOT}/scripts/copy-program.sh' '{binary()}' bin
        cp '{HERE}/node-init' bin
        mount -t tmpfs -o size=6G guests /dev/shm
        protoc -I '{ROOT}/integrations/csi' --python_out . csi.proto
        cc -O2 -shared -fPIC -Wl,-z,now -o xstate.so '{ROOT}/vm-tests/scripts/uml-xstate.c'""")
    # A build may replace the original while the test runs.
    use_binary("bin/ogee")
    dev_up("ogee-dev", "--chunkservers", 3, "--mds-nodes", 1)
    ogee("tenant create k8s --size 20G")
    yield
    for node in Node.booted:
        with contextlib.suppress(OSError, ValueError):
            node.attempt("tail -n 200 /run/ogee/nbd/*.log /var/log/pods/*/*/*.log "
                         f">/run/logs/{node.name}-inside.log")
