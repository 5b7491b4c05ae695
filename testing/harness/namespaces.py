"""Gives a test a network of hosts, and isolates a benchmark from the machine. Needs root.

A script starts itself again in namespaces of its own. There it may use fixed addresses and ports,
and no process or mount outlives it. Host number N is called nodeN, and has the address 10.0.0.N.
"""

import fcntl
import os
import signal
import subprocess
import sys
import tempfile

from .commands import run

ISOLATED_VARIABLE = "HARNESS_ISOLATED"
SUBNET = "10.0.0"
# The address of the test itself.
OWN_IP = f"{SUBNET}.254"


def is_isolated():
    return ISOLATED_VARIABLE in os.environ


def run_isolated(*arguments, cwd=None, reap=False):
    """Runs this script again in new namespaces, with more arguments. Returns its exit code.

    With `reap`, a shell is the first process, and collects the orphans that end.
    Everything inside is killed when this process exits.
    """
    command = ["setpriv", "--pdeathsig", "KILL", "unshare", "--kill-child"]
    command += ["--pid", "--fork", "--mount-proc", "--uts", "--net"]
    command += ["sh", "-c", '"$@"; exit $?', "sh"] if reap else []
    command += [sys.executable, "-B", os.path.abspath(sys.argv[0]), *sys.argv[1:], *arguments]
    return subprocess.run(command, cwd=cwd, env=os.environ | {ISOLATED_VARIABLE: "1"}).returncode


def isolate_in_scratch_folder(reap=False):
    """Returns only in the isolated script, whose current folder is new and goes with it."""
    if is_isolated():
        return
    parent = os.environ.get("OGEE_TEST_DIR", "/var/tmp")
    interrupt_on(signal.SIGTERM)
    with tempfile.TemporaryDirectory(prefix="ogee-", dir=parent) as folder:
        sys.exit(run_isolated(cwd=folder, reap=reap))


def interrupt_on(*signals):
    """Treats these signals like Ctrl-C, so that `finally` blocks run."""
    for number in signals:
        signal.signal(number, signal.default_int_handler)


def try_lock(folder):
    """Creates a folder, and locks it until this process ends. False if another run has it."""
    folder.mkdir(parents=True, exist_ok=True)
    try:
        fcntl.flock(os.open(folder, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def make_lan():
    """Makes the bridge `lan`. Without a fixed MAC address, it would take that of a port."""
    run(f"""mkdir -p /run/netns; mount -t tmpfs none /run/netns; ip link set lo up
        ip link add lan up address 02:00:00:00:00:fe type bridge
        ip address add {OWN_IP}/24 dev lan""")


def add_host(number, prefix_bits=24):
    """Makes a host's network namespace. The other end of its `eth0` has the host's name."""
    name = f"node{number}"
    run(f"""ip netns add {name}
        ip link add {name} up type veth peer name eth0 netns {name}
        ip -n {name} address add {SUBNET}.{number}/{prefix_bits} dev eth0
        ip -n {name} link set lo up; ip -n {name} link set eth0 up""")


def on_host(number):
    """The words before a command that runs in a host's network."""
    return ["nsenter", f"--net=/run/netns/node{number}"]
