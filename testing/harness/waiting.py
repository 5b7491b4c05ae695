"""Waits for conditions, reports progress, and turns a hang into an error."""

import contextlib
import os
import signal
import socket
import sys
import time
import traceback

from . import TIMEOUT_SECONDS, Failure

WATCHDOG_SECONDS = 180  # As in common/test-support/src/wait.rs.
BEGAN = time.monotonic()
awaited = []  # What the running calls of wait_for() wait for, outermost first.


def start_watchdog():
    """Ends a test that makes no progress, wherever it hangs."""
    signal.signal(signal.SIGALRM, on_watchdog)
    feed_watchdog()


def stop_watchdog():
    signal.alarm(0)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)


def on_watchdog(*_):
    # Not a Failure, which some callers catch in order to try again.
    sys.exit(f"no progress for {WATCHDOG_SECONDS} s; waiting for {awaited} in:\n"
             + "".join(traceback.format_stack(limit=6)))


def feed_watchdog():
    """Every step of a test is progress, but polling is not."""
    if not awaited and signal.getsignal(signal.SIGALRM) is on_watchdog:
        signal.alarm(WATCHDOG_SECONDS)


def say(text):
    feed_watchdog()
    print(f"{time.monotonic() - BEGAN:4.0f} s: {text}", flush=True)


def cpu_seconds():
    """Of this process and of the commands that it has run."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def pause_after(waited, cost):
    """The seconds until the next poll, if the last one took `cost` seconds of CPU.

    A cheap poll notices a quick event at once. A costly one gets about 5 % of a core.
    """
    return max(0.02, min(waited / 10, 0.5), min(20 * cost, 1))


def wait_for(what, poll, pause=None, timeout=TIMEOUT_SECONDS):
    """Returns the first true result of poll(). `pause` fixes the seconds between two polls."""
    feed_watchdog()
    awaited.append(what)
    began = time.monotonic()
    try:
        while True:
            cpu_before = cpu_seconds()
            if found := poll():
                return found
            waited = time.monotonic() - began
            if waited > timeout:
                raise Failure(f"waited {timeout} s for {what}")
            time.sleep(pause or pause_after(waited, cpu_seconds() - cpu_before))
    finally:
        awaited.remove(what)
        feed_watchdog()


def eventually(step, timeout=120):
    """Repeats a step until it raises no Failure. After the timeout, its last Failure counts."""
    def works():
        with contextlib.suppress(Failure):
            step()
            return True
        return False

    try:
        wait_for("a step to succeed", works, timeout=timeout)
    except Failure:
        step()


def listens(address):
    """Whether this (host, port) accepts a TCP connection within a second."""
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex(address) == 0
