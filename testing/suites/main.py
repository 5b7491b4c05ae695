#!/usr/bin/env python3
"""Runs the suites of table.py for the Makefile, which also provides the environment.

    main.py test | test-system    runs the suites of that tier
    main.py test-all              runs every suite that has not passed on this code yet
    main.py bench                 runs a benchmark
    main.py status                prints the recorded results
    main.py list                  describes the suites and benchmarks

ONLY selects suites by name, ARGS goes to their test runner, and AGAIN=1 repeats suites that have
passed. A run that differs from the standard one, through ARGS or a variable, is not recorded.
"""

import argparse
import functools
import glob
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from xml.etree import ElementTree

from results import FAILED, PARTIAL, PASSED, SKIPPED, Checkout, Result, Results
from table import BENCH, BENCHMARKS, LONG, QUICK, RULES, SUITES, SYSTEM, SYSTEM_PACKAGES, Nextest

ROOT = Path(__file__).resolve().parents[2]
CACHE = Path.home() / ".cache"
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
RESULTS = Path(os.environ.get("OGEE_TEST_RESULTS", CACHE / "ogee-test-results.jsonl"))
# These describe the machine. Any other variable of ours may change what a suite tests.
HARMLESS = re.compile("OGEE_(CACHE|TEST_DIR|TEST_RESULTS|KVM|MINIO|MOTO|PLAYWRIGHT|ROCKSDB_CACHE"
                      "|FUZZ_TARGET)")
DEFAULT_SUITE = "system"
SLOWEST = 5


class Skipped(Exception):
    """This machine cannot run the suite."""


class Failed(Exception):
    """A step of the suite has failed."""


def suite_of(program, name, is_ignored):
    """The suite of a system test, and the rule that says so, if any."""
    for rule in RULES:
        matches = re.fullmatch(rule.pattern, name) or (rule.or_not_ignored and not is_ignored)
        if rule.program == program and matches:
            return rule.suite, rule
    return DEFAULT_SUITE, None


def select(suite, tests):
    """Picks a suite's tests from the (program, name, is_ignored) of the programs that it uses."""
    assigned = {test: suite_of(*test) for test in tests}
    used = {rule for _, rule in assigned.values()}
    # The default suite sees every program, so it can check every rule.
    for rule in RULES:
        if rule not in used and suite in (rule.suite, DEFAULT_SUITE):
            raise Failed(f"no test matches {rule}; correct testing/suites/table.py")
    return [test for test, (owner, _) in assigned.items() if owner == suite]


def nextest_arguments(tests, user_args):
    """The arguments that make nextest run these tests, narrowed down by the user's ARGS.

    nextest runs the union of all filter expressions. The user's expression is therefore added to
    each of ours, because by itself it would widen the selection instead of narrowing it.
    """
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("-E", "--filterset", action="append", default=[])
    chosen, others = parser.parse_known_args(shlex.split(user_args))
    narrowed = f" & ({' | '.join(chosen.filterset)})" if chosen.filterset else ""
    return [f"-Ebinary(={program}) & test(={name}){narrowed}" for program, name, _ in tests] + others


@functools.cache
def test_programs():
    """The names of the integration test programs: those of unit tests, and of system tests."""
    metadata = subprocess.check_output("cargo metadata --no-deps --format-version 1".split(),
                                       cwd=ROOT)
    unit, system = set(), set()
    for package in json.loads(metadata)["packages"]:
        names = {target["name"] for target in package["targets"] if target["kind"] == ["test"]}
        (system if package["name"] in SYSTEM_PACKAGES else unit).update(names)
    if unit & system:
        raise Failed(f"cargo selects programs by name, so rename one of the two {unit & system}")
    # The suite `documents` runs tidy, so that editing a document does not outdate all unit tests.
    return unit - {"tidy"}, system


def as_options(programs):
    return " ".join(f"--test {name}" for name in sorted(programs))


def has_minio():
    return Path(os.environ.get("OGEE_MINIO", CACHE / "ogee-minio"), "complete").exists()


def obstacle(need):
    """Why this machine does not meet one of a suite's needs, or None."""
    is_met, advice = {
        "root": (lambda: os.geteuid() == 0 or subprocess.call("sudo true", shell=True) == 0,
                 "needs root or sudo"),
        "micromamba": (lambda: shutil.which("micromamba"), "needs micromamba"),
        "minio": (has_minio, "needs MinIO, which is installed with micromamba"),
        "postgresql": (lambda: glob.glob("/usr/lib/postgresql/*/bin/initdb"),
                       "needs the package postgresql"),
        "hypervisor": (lambda: os.access(os.environ.get("HYPERVISOR", ""), os.X_OK),
                       "needs HYPERVISOR=/path/to/firecracker"),
        "debian-12": (lambda: "=bookworm" in Path("/etc/os-release").read_text(),
                      "a release is built on Debian 12; elsewhere, name its files with DIST="),
    }[need]
    return None if is_met() else advice


class Fields:
    """The values of the fields in a step, which table.py lists. Each is computed on demand."""

    all = "--locked --workspace"
    # docs/adr/0009-build-profiles.md
    dev = f"{all} --profile dev"
    cargo = f"scripts/with-rocksdb.sh {os.environ.get('ROCKSDB', 'conda')} cargo"
    target = shlex.quote(str(TARGET))

    def __init__(self, suite, args):
        self.suite, self.args = suite, args
        self.is_elevated = "root" in suite.needs.split() and os.geteuid() != 0
        self.sudo = shlex.quote(str(ROOT / "scripts/as-root.sh")) if self.is_elevated else ""
        self.args_or = ArgsOr(args)

    def __getitem__(self, name):
        return getattr(self, name)

    @property
    def as_root(self):
        if not self.is_elevated:
            return ""
        version = subprocess.check_output(["rustc", "-vV"], text=True)
        triple = re.search("host: (.*)", version)[1].upper().replace("-", "_")
        # nextest runs tests in the background, where sudo cannot ask for a password.
        return f"sudo true && CARGO_TARGET_{triple}_RUNNER={self.sudo}"

    @property
    def python(self):
        # Only the system's Python sees Debian's packages. sudo would drop PYTHONPATH.
        path = shlex.quote(str(ROOT / "testing"))
        return f"{self.sudo} env PYTHONPATH={path} /usr/bin/python3 -B"

    @property
    def pytest(self):
        return f"{self.python} -m pytest --suite={self.suite.name}"

    @property
    def unit_programs(self):
        return as_options(test_programs()[0])

    @property
    def skip_minio(self):
        return "" if has_minio() else "-- --skip minio"

    @property
    def deselect_minio(self):
        return "" if has_minio() else "-k 'not minio'"


class ArgsOr:
    """Makes the field {args_or:DEFAULT} the user's ARGS, or else the default."""

    def __init__(self, args):
        self.args = args

    def __format__(self, default):
        return self.args or default


class Runner:
    """Runs suites one after the other, and builds what they share only once."""

    def __init__(self, environment):
        self.args = environment.get("ARGS", "")
        self.dist = Path(environment.get("DIST") or TARGET / "dist").absolute()
        self.given = environment
        # Whatever makes this run differ from the standard one.
        self.overrides = sorted(name for name, value in environment.items() if value and (
            name in ("ARGS", "DIST", "PACKAGE")
            or (name.startswith("OGEE_") and not HARMLESS.fullmatch(name))))
        self.built = set()
        self.is_interrupted = False

    def shell(self, line, env, words=(), **options):
        """Runs a line with `words` as its arguments. Returns its output, if that is captured."""
        done = subprocess.run(["bash", "-c", line, "bash", *words], cwd=ROOT, env=env, **options)
        if self.is_interrupted:
            sys.exit(130)
        if done.returncode != 0:
            raise Failed(f"exit code {done.returncode}")
        return done.stdout

    def prepare(self, suite):
        """Installs and builds what the suite needs. Returns the environment of its steps."""
        # A nested make must not inherit the selection.
        env = {name: value for name, value in self.given.items()
               if name not in ("ONLY", "ARGS", "AGAIN", "MAKEFLAGS", "MAKELEVEL")}
        needs, build = suite.needs.split(), suite.build
        provided_by = {"release": ["DIST", "PACKAGE"], "compilers": []}.get(build, ["OGEE_BIN"])
        # The Rust system tests are compiled in any case, by `compilers` and their own steps.
        if build and any(env.get(name) for name in provided_by):
            is_rust = any(isinstance(step, Nextest) or "{cargo}" in step for step in suite.steps)
            build = "compilers" if is_rust else ""
        if build == "release":
            needs.append("debian-12")

        def check(needs):
            if reason := next(filter(None, map(obstacle, needs)), None):
                raise Skipped(reason)

        check(need for need in needs if need != "minio")
        try:
            self.shell(suite.install, env)
        except Failed:
            raise Skipped(f"could not install its tools with: {suite.install}") from None
        check(need for need in needs if need == "minio")
        if build and build not in self.built:
            self.shell(f"make -s {build}", env)
            self.built.add(build)

        for name in ("OGEE_BIN", "PACKAGE"):
            if env.get(name):
                env[name] = os.path.abspath(env[name])
        if build in ("programs", "libraries", "build"):
            env["OGEE_BIN"] = str(TARGET / ("release" if build == "build" else "debug") / "ogee")
            env.setdefault("BENCH_BUILD", f"{Checkout(ROOT).commit}, make {build}")
        env["DIST"] = str(self.dist)
        if suite.build == "release" and not env.get("PACKAGE"):
            architecture = subprocess.check_output(["dpkg", "--print-architecture"], text=True)
            pattern = f"ogee_*_{architecture.strip()}.deb"
            packages = list(self.dist.glob(pattern))
            if len(packages) != 1:
                raise Failed(f"expected one {pattern} in {self.dist}, found {len(packages)}")
            env["PACKAGE"] = str(packages[0])
        return env

    def nextest(self, step, fields, env):
        suite = fields.suite.name
        programs = {rule.program for rule in RULES if rule.suite == suite}
        scope = (f"{fields.all} --cargo-profile dev --profile system --run-ignored all "
                 + as_options(test_programs()[1] if suite == DEFAULT_SUITE else programs))
        listing = self.shell(f"{fields.cargo} nextest list {scope} --message-format json", env,
                             stdout=subprocess.PIPE)
        tests = [(program["binary-name"], name, test["ignored"])
                 for program in json.loads(listing)["rust-suites"].values()
                 for name, test in program["testcases"].items()]
        arguments = nextest_arguments(select(suite, tests), fields.args)
        skip = fields.skip_minio if fields.suite.wants_minio else ""
        self.shell(f'{fields.as_root} {fields.cargo} nextest run {scope} {step.options} "$@" '
                   f"{skip}", env, arguments)

    def run(self, suite):
        """Returns the outcome and its reason."""
        try:
            env = self.prepare(suite)
            fields = Fields(suite, self.args)
            for step in suite.steps:
                if isinstance(step, Nextest):
                    self.nextest(step, fields, env)
                else:
                    line = step.format_map(fields).strip()
                    print(f"$ {line}", flush=True)
                    self.shell(line, env)
        except Skipped as reason:
            return SKIPPED, str(reason)
        except Failed as reason:
            return FAILED, str(reason)
        if suite.wants_minio and not has_minio():
            return PARTIAL, "passed without the tests that need MinIO (install micromamba)"
        return PASSED, ""


def slowest_tests(since):
    """Lines about the slowest tests in the reports that nextest has written since that time."""
    reports = [path for path in ROOT.glob("target/nextest/*/junit.xml")
               if path.stat().st_mtime >= since]
    tests = [test for path in reports for test in ElementTree.parse(path).iter("testcase")]
    tests.sort(key=lambda test: -float(test.get("time")))
    return [f"{float(test.get('time')):24.0f} s  {test.get('classname')} {test.get('name')}"
            for test in tests[:SLOWEST]]


def run_suites(suites, runner, results, resume, may_skip):
    """Runs them all, even after a failure, and prints a summary. Returns whether all is well."""
    summary, is_well = [], True
    for suite in suites:
        before = Checkout(ROOT)
        if resume and not runner.overrides and results.has_passed(suite, before):
            summary.append(f"{suite.name:17}has already passed on this code; AGAIN=1 repeats it")
            continue
        print(f"\n==== {suite.name}: {suite.about}", flush=True)
        began = time.time()
        outcome, reason = runner.run(suite)
        seconds = round(time.time() - began)
        summary.append(f"{suite.name:17}{outcome:8}{seconds / 60:6.1f} min  {reason}".rstrip())
        summary += slowest_tests(began)
        print(f"==== {suite.name}: {outcome} {reason}", flush=True)
        is_well &= outcome != FAILED and (outcome != SKIPPED or may_skip)
        if suite.tier != BENCH and not runner.overrides:
            # A suite can run for hours, and the files may have been edited meanwhile.
            fingerprint = before.fingerprint(suite)
            if fingerprint != Checkout(ROOT).fingerprint(suite):
                fingerprint = None
            results.add(Result(suite.name, before.commit, fingerprint, outcome, reason,
                               time.strftime("%Y-%m-%d"), seconds))
    if runner.overrides and suites[0].tier != BENCH:
        summary.append(f"The results are not recorded, because of {', '.join(runner.overrides)}.")
    print("", *summary, sep="\n")
    return is_well


def chosen(command, only):
    offered = {BENCH: BENCHMARKS, LONG: SUITES}.get(command)
    offered = {suite.name: suite for suite in offered or SUITES if offered or suite.tier == command}
    names = only.replace(",", " ").split() or (["ceph"] if command == BENCH else offered)
    for name in names:
        if name not in offered:
            sys.exit(f"make {command} has no suite {name!r}. ONLY takes: {' '.join(offered)}\n"
                     "To select single tests of a suite, add ARGS=NAME.")
    return [offered[name] for name in names]


def describe():
    titles = {QUICK: "Suites of `make test`", SYSTEM: "Suites of `make test-system`",
              LONG: "Suites that only `make test-all` runs", BENCH: "Benchmarks of `make bench`"}
    for tier, title in titles.items():
        print(f"\n{title}:")
        for suite in SUITES + BENCHMARKS:
            if suite.tier == tier:
                print(f"  {suite.name:17}{suite.about}{' (root)' * ('root' in suite.needs)}")


def main(command):
    if command == "list":
        return describe()
    results, only = Results(RESULTS), os.environ.get("ONLY", "")
    if command == "status":
        return print(results.table(chosen(LONG, only), Checkout(ROOT)))
    suites, runner = chosen(command, only), Runner(dict(os.environ))
    if runner.args and len(suites) > 1:
        return "ARGS belongs to one suite; name it with ONLY="
    # Ctrl-C also reaches the running step, and we must wait until that has cleaned up.
    signal.signal(signal.SIGINT, lambda *_: setattr(runner, "is_interrupted", True))
    resume = command == LONG and not os.environ.get("AGAIN")
    # A suite that was asked for by name or tier must run, or CI would pass without it.
    return 0 if run_suites(suites, runner, results, resume, command == LONG and not only) else 1


if __name__ == "__main__":
    if sys.argv[1:] not in ([name] for name in (QUICK, SYSTEM, LONG, BENCH, "status", "list")):
        sys.exit(__doc__)
    sys.exit(main(sys.argv[1]))
