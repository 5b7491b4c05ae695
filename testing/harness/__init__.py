"""What all Python tests share. It needs only the standard library.

    commands    runs a command to its end
    waiting     waits for a condition, and turns a hang into an error
    daemons     runs a process in the background, with a log
    namespaces  isolates a test from the machine, and gives it a network
    faults      drops packets, hangs disks and starves processes
    debian      installs Debian into a folder
    linux       boots an emulated machine with one of Debian's kernels
    s3          starts MinIO with a locked bucket, and talks to it
    cli         runs `ogee`
    cluster     starts a cluster of plain processes
    containers  boots hosts as containers, under systemd

Each folder of tests has a symbolic link to this package, so that its scripts run from any
directory, and under sudo, without PYTHONPATH.
"""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
KIB, MIB = 1 << 10, 1 << 20
# For a command or a wait. It only turns a hang into an error.
TIMEOUT_SECONDS = 300


class Failure(Exception):
    """A command, a daemon or a wait has failed. The text says why."""
