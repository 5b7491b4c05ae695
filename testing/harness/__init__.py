"""What all Python tests and benchmarks share. Only plugin.py needs pytest.

    plugin      the pytest plugin: isolates tests, checks their logs, and provides fixtures
    rig         describes how the tests of a folder are run
    sandbox     forks a test into namespaces of its own
    logs        finds panics and unexpected warnings in the daemons' logs
    writer      the verifying writer for hosts; verify.c is the one for guests
    commands    runs a command to its end
    waiting     waits for a condition, and turns a hang into an error
    daemons     runs a process in the background, with a log
    namespaces  gives a test a network of hosts, and isolates a benchmark
    faults      drops packets, hangs disks and starves processes
    debian      installs Debian into a folder
    linux       boots an emulated machine with one of Debian's kernels
    s3          starts MinIO with a locked bucket, and talks to it
    receivers   runs a webhook and a mail server for notifications
    cli         runs `ogee`
    cluster     starts a cluster of plain processes
    lan         starts such a cluster on hosts with network namespaces, and its guests
    containers  boots hosts as containers, under systemd
"""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
KIB, MIB = 1 << 10, 1 << 20
# For a command or a wait. It only turns a hang into an error.
TIMEOUT_SECONDS = 300


class Failure(Exception):
    """A command, a daemon or a wait has failed. The text says why."""
