"""The pytest plugin of all rigs: it isolates their tests, and provides the shared fixtures.

A test and its fixtures run in a sandbox, in a scratch folder, and only the reports come back to
pytest. Tests that share a sandbox share its fixtures. After a failure the next test gets a new
sandbox, because the state of the old one is unknown.
"""

import contextlib
import dataclasses
import fcntl
import logging
import os
import random
import re
import shutil
import signal
import sys
import tempfile
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol

from suites.table import SUITES

from . import Failure
from .commands import capture
from .logs import log_check
from .namespaces import make_lan
from .rig import Rig
from .sandbox import Sandbox
from .waiting import say, start_watchdog, stop_watchdog

LOGS = Path(os.environ.get("OGEE_CACHE", Path.home() / ".cache/ogee-vm"), "logs").absolute()
SCRATCH = os.environ.get("OGEE_TEST_DIR", "/var/tmp")
# For folders without a description.
UNIT_TESTS = Rig("scripts", isolation=None, needs_binary=False)


def rig_of(item):
    rig = getattr(sys.modules.get(item.module.__package__), "RIG", UNIT_TESTS)
    for mark in reversed(list(item.iter_markers("rig"))):
        rig = dataclasses.replace(rig, **mark.kwargs)
    return rig


def sandbox_name(item):
    """Consecutive tests with the same name share a sandbox. It also names the folder of logs."""
    if item is None or not (isolation := rig_of(item).isolation):
        return None
    parts = [item.path.parent.name, item.path.stem, item.name]
    name = "-".join(parts[:("package", "module", "test").index(isolation) + 1])
    return re.sub(r"[^\w-]+", "-", name.replace("test_", "")).strip("-")


def pytest_addoption(parser):
    parser.addoption("--suite", help="run only the tests of this suite")
    parser.addoption("--seed", type=int, default=random.randrange(10**6),
                     help="repeats the random choices of an earlier run")
    parser.addoption("--hold", action="store_true",
                     help="after a failure, keep the hosts running until Ctrl-C")


def pytest_configure(config):
    # Tests run in another folder.
    for name in ("OGEE_BIN", "OGEE_IMAGE", "PACKAGE", "DIST", "HYPERVISOR"):
        if os.environ.get(name):
            os.environ[name] = os.path.abspath(os.environ[name])
    config.pluginmanager.register(Isolation(config), "isolation")


def pytest_collection_modifyitems(config, items):
    """Selects the tests of --suite, after checking that every test belongs to some suite."""
    steps = {suite.name: f"{suite.steps}" for suite in SUITES}
    for item in items:
        folder = f"testing/{item.path.parent.name}"
        suites = rig_of(item).suites.split()
        if not suites or not all(folder in steps.get(suite, "") for suite in suites):
            raise pytest.UsageError(f"{item.nodeid} would never run: in suites/table.py, the "
                                    f"suites {suites} must exist and run pytest on {folder}")
        if rig_of(item).isolation and os.geteuid() != 0:
            item.add_marker(pytest.mark.skip(reason="needs root"))
    if wanted := config.getoption("suite"):
        others = [item for item in items if wanted not in rig_of(item).suites.split()]
        config.hook.pytest_deselected(items=others)
        items[:] = [item for item in items if item not in others]
    # They go last, because they must wait until all other workers are idle.
    items.sort(key=lambda item: rig_of(item).alone)


class Isolation:
    """Runs each test in its sandbox. With pytest-xdist, every worker has an instance."""

    def __init__(self, config):
        self.config, self.sandbox, self.logs = config, None, None
        self.resources = contextlib.ExitStack()
        self.is_inside, self.used_names = False, []

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item, nextitem):
        if not sandbox_name(item) or os.geteuid() != 0:
            return None
        hook, place = item.ihook, {"nodeid": item.nodeid, "location": item.location}
        hook.pytest_runtest_logstart(**place)
        is_last = sandbox_name(nextitem) != sandbox_name(item)
        try:
            if not self.sandbox:
                self.open(item)
            answer = self.sandbox.ask((item.nodeid, None if is_last else nextitem.nodeid))
            reports = [hook.pytest_report_from_serializable(config=self.config, data=data)
                       for data in answer]
        except Failure as failure:
            reports = [pytest.TestReport(keywords={}, outcome="failed", longrepr=str(failure),
                                         when="call", **place)]
        except KeyboardInterrupt:
            self.close(interrupt=True)
            raise
        for report in reports:
            if report.failed and self.logs:
                report.sections.append(("logs", f"The commands and logs are in {self.logs}"))
            hook.pytest_runtest_logreport(report=report)
        # pytest remembers a fixture that has failed, so the other tests then fail at once.
        if is_last or any(report.failed and report.when != "setup" for report in reports):
            self.close()
        hook.pytest_runtest_logfinish(**place)
        return True

    def pytest_sessionfinish(self):
        self.close()

    def open(self, item):
        rig, name = rig_of(item), sandbox_name(item)
        self.logs = None
        if rig.needs_binary and not os.access(os.environ.get("OGEE_BIN", ""), os.X_OK):
            raise Failure("OGEE_BIN must name the program to test; the make targets set it")
        if os.environ.get("PYTEST_XDIST_WORKER"):
            self.take_turn(item, rig.alone)
        sharing = [it for it in item.session.items if sandbox_name(it) == name]
        for download in dict.fromkeys(f for it in sharing for f in rig_of(it).downloads):
            try:
                download(self.config)
            except (AssertionError, OSError) as error:
                raise Failure(f"cannot prepare the test: {error}") from error
        # Each worker has a sandbox of its own for the tests that share one.
        if rig.isolation != "test" and (worker := os.environ.get("PYTEST_XDIST_WORKER")):
            name += f"-{worker}"
        # The sandbox that replaces a failed one must not overwrite its logs.
        self.used_names.append(name)
        self.logs = LOGS / (name + f"-{self.used_names.count(name)}").removesuffix("-1")
        shutil.rmtree(self.logs, ignore_errors=True)
        self.logs.mkdir(parents=True)
        scratch = tempfile.TemporaryDirectory(prefix="ogee-", dir=SCRATCH)
        self.sandbox = Sandbox(self.resources.enter_context(scratch), rig.own_network,
                               lambda connection: self.serve(connection, item.session, rig))

    def take_turn(self, item, alone):
        """Tests hold a shared lock on their folder, or an exclusive one if they must be alone."""
        lock = os.open(item.path.parent, os.O_RDONLY)
        self.resources.callback(os.close, lock)
        fcntl.flock(lock, fcntl.LOCK_EX if alone else fcntl.LOCK_SH)

    def close(self, interrupt=False):
        if self.sandbox:
            self.sandbox.close(interrupt)
        self.sandbox = None
        self.resources.close()

    def serve(self, connection, session, rig):
        """Runs in the sandbox, until pytest closes the connection."""
        self.is_inside = True
        items = {item.nodeid: item for item in session.items}
        serialize = self.config.hook.pytest_report_to_serializable
        logging.basicConfig(filename=self.logs / "commands.log", level=logging.INFO,
                            format="%(asctime)s [%(threadName)s] %(message).3000s")
        log_check.start(rig.logs, rig.strict_logs, rig.warnings)
        if rig.own_network:
            make_lan()
        try:
            with contextlib.suppress(EOFError):
                while True:
                    name, following = connection.recv()
                    logging.info("==== %s", name)
                    reports = runtestprotocol(items[name], log=False, nextitem=items.get(following))
                    connection.send([serialize(config=self.config, report=it) for it in reports])
        finally:
            # After a failure or Ctrl-C, the shared fixtures are still set up.
            try:
                session._setupstate.teardown_exact(None)
            finally:
                for file in log_check.files():
                    shutil.copy(file, self.logs / str(file).replace("/", "-"))

    def pytest_runtest_setup(self, item):
        if self.is_inside and rig_of(item).watchdog:
            start_watchdog()

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_makereport(self, call):
        report = (yield).get_result()
        if not self.is_inside:
            return
        if report.failed or call.when == "teardown":
            stop_watchdog()
        if report.failed and call.when != "teardown":
            tails = log_check.files() and capture(["tail", "-n", 12, *log_check.files()]).stdout
            report.sections.append(("ends of the logs", tails or ""))
            if self.config.getoption("hold"):
                print(f"{report.longreprtext}\nThe hosts stay up in {Path.cwd()} until Ctrl-C.",
                      flush=True)
                while True:
                    signal.pause()


@pytest.fixture(autouse=True)
def checked_logs():
    """A panic or an unexpected warning in a daemon's log fails the test."""
    yield
    log_check.check()


@pytest.fixture(scope="session")
def logs_folder(pytestconfig):
    """A folder for evidence, which remains after the test."""
    return pytestconfig.pluginmanager.get_plugin("isolation").logs


@pytest.fixture(scope="session")
def package():
    """The path of the Debian package under test."""
    path = os.environ.get("PACKAGE", "")
    assert os.path.isfile(path), "PACKAGE must name a Debian package; `make test-all` sets it"
    return path


@pytest.fixture
def seed(request):
    """The seed of the test's random choices."""
    say(f"--seed {request.config.getoption('seed')}")
    return request.config.getoption("seed")
