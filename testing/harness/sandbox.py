"""Forks a process into new namespaces, so that no process or mount of a test outlives it.

    the caller
      the keeper      creates the namespaces; has a session of its own
        process 1     reaps orphans; its exit kills everything else in the namespaces
          the worker  answers the caller's requests

Ctrl-C reaches only the caller, which passes it on to the worker alone. That matters because some
rigs must be shut down in order: a process that waits for a dead FUSE disk cannot be killed.
"""

import ctypes
import multiprocessing
import os
import signal
import sys
import traceback

from . import Failure
from .commands import run

CLONE_NEWNS, CLONE_NEWUTS, CLONE_NEWPID, CLONE_NEWNET = 0x20000, 0x4000000, 0x20000000, 0x40000000
PR_SET_PDEATHSIG = 1
# How long an interrupted worker may take to clean up.
GRACE_SECONDS = 300
libc = ctypes.CDLL(None, use_errno=True)


def fork(work, *arguments):
    """Returns the id of a child that exits when its work is done."""
    sys.stdout.flush()
    sys.stderr.flush()
    if child := os.fork():
        return child
    try:
        work(*arguments)
    except KeyboardInterrupt:
        pass
    except BaseException:
        traceback.print_exc(file=sys.__stderr__)
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(0)


def supervise(child):
    """Waits for a child. Passes on the first SIGINT, and kills the child if that does not help."""
    def interrupt(*_):
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        os.kill(child, signal.SIGINT)
        signal.alarm(GRACE_SECONDS)

    signal.signal(signal.SIGALRM, lambda *_: os.kill(child, signal.SIGKILL))
    signal.signal(signal.SIGINT, interrupt)
    while os.wait()[0] != child:
        continue


class Sandbox:
    """Calls serve(connection) in the new namespaces, with `folder` as its current directory."""

    def __init__(self, folder, own_network, serve):
        self.connection, theirs = multiprocessing.Pipe()

        def keeper():
            self.connection.close()
            os.setsid()
            # Daemons would inherit it if pytest was started with SIGINT ignored.
            signal.signal(signal.SIGINT, signal.default_int_handler)
            libc.prctl(PR_SET_PDEATHSIG, signal.SIGINT)
            flags = CLONE_NEWNS | CLONE_NEWUTS | CLONE_NEWPID | CLONE_NEWNET * own_network
            if libc.unshare(flags) != 0:
                raise OSError(ctypes.get_errno(), "cannot create namespaces")
            supervise(fork(first_process))

        def first_process():
            libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
            run("mount --make-rprivate /; mount -t proc -o nosuid,nodev,noexec proc /proc")
            os.chdir(folder)
            os.umask(0o022)
            supervise(fork(serve, theirs))

        self.keeper = fork(keeper)
        theirs.close()

    def ask(self, request):
        try:
            self.connection.send(request)
            return self.connection.recv()
        except (EOFError, OSError):
            raise Failure("the test's process has exited without an answer") from None

    def close(self, interrupt=False):
        """Returns when all its processes have exited."""
        if interrupt:
            os.kill(self.keeper, signal.SIGINT)
        else:
            self.connection.close()
        os.waitpid(self.keeper, 0)
        self.connection.close()
