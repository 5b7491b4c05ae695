"""Runs the Debian package as a small fleet, under users and faults: docs/internals/soak.md."""

import doctest
import logging
import os
import random
import shutil
import threading
import time
import traceback
from collections import Counter
from functools import partial
from pathlib import Path

import pytest

from harness import Failure
from libvirt import hosts
from soak import checks, faults, guests, record, users
from soak.fleet import POOLS, TENANTS, Fleet

MACHINES = {"vms": guests.Vms, "nvme": guests.NvmeHost}
PARTS = ["aged_mds", "faults", "upgrade", "tenants", *MACHINES]
STEPS = [step.__name__ for kind in [users.Tenant, *MACHINES.values()] for step in kind.STEPS]
FAULTS = [fault.name for fault in faults.ALL]
FREE_GB = 15
# Saved after a failure.
EVIDENCE = ["status", "disk ls", "admin copysets", "cluster moves", "task ls",
            "mirror status", "policy ls", "volume ls --recursive", "trash ls", "events -n 1000"]


def say(text):
    """With the time of day, as in the hosts' journals."""
    line = f"{time.strftime('%H:%M:%S')} {text}"
    logging.info("==== %s", text)
    print(f"{line}\n", end="", flush=True)
    with open("steps.log", "a") as log:
        print(line, file=log)


class Soak:
    """Each activity is a thread. The first failure in any of them ends the run."""

    def __init__(self, args, package, logs):
        self.package, self.logs = package, logs
        self.args, self.fleet = args, Fleet(args.slowness, self.command_failed)
        self.aged, self.tenants, self.machines = [], [], {}
        self.status = checks.StatusWatch(self.fleet, self.volumes)
        self.recorder = record.Recorder(self.fleet, logs / "samples.csv")
        self.ended, self.failures = threading.Event(), []
        self.steps_over, self.io_over = threading.Event(), threading.Event()
        # For each load, how often it has gone on. For each step and fault, how often it has passed.
        self.progress, self.passed = {}, Counter()
        # What each thread does, and the faults of the moment.
        self.doing, self.faults = {}, []
        # How many episodes began when every drive of the compressed pool had compressed pages.
        self.compressed_episodes = 0

    def rng(self, name):
        return random.Random(f"{self.args.seed} {name}")

    def has(self, name):
        return name not in self.args.without

    def volumes(self):
        return [*self.aged, *(it for tenant in self.tenants for it in tenant.volumes)]

    def begin(self, what):
        name = threading.current_thread().name
        self.doing[name] = what
        say(f"{name}: {what}")

    def spawn(self, name, work, *arguments):
        def guarded():
            try:
                work(*arguments)
                self.doing.pop(name, None)
            except Exception as error:
                logging.exception("failed")
                self.failures.append(self.explain(name, error))
                self.ended.set()
                # Whoever waits for this thread must not continue.
                threading.Event().wait()

        thread = threading.Thread(target=guarded, name=name, daemon=True)
        thread.start()
        return thread

    def repeat(self, name, pause, over, work):
        def loop():
            while not over.is_set() and not self.ended.is_set():
                work()
                if name in self.progress:
                    self.progress[name] += 1
                over.wait(pause)

        return self.spawn(name, loop)

    def command_failed(self, text):
        if not self.args.keep_going:
            raise Failure(text)
        self.failures.append(f"FAILED: {text.strip()}")
        say(self.failures[-1])
        time.sleep(10)

    def explain(self, name, error):
        frames = traceback.extract_tb(error.__traceback__)[1:]
        asked, status = self.status.latest
        age = f"{time.monotonic() - asked:.0f} s ago"
        return "\n  ".join([
            f"FAILED in {name}: {type(error).__name__}: {str(error).strip()}",
            f"at {' '.join(f'{Path(it.filename).name}:{it.lineno}' for it in frames)}",
            *(f"{who}: {what}" for who, what in list(self.doing.items())),
            *(f"status {age}: {it['kind']}: {it['text']}" for it in status["problems"]),
            f"load {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores; --seed {self.args.seed}"])

    def set_up(self):
        fleet = self.fleet
        self.begin("install the package on six hosts")
        fleet.start(self.package)
        if self.has("aged_mds"):
            self.begin("fill the log of the MDS")
            users.age_mds(fleet)
        for name, kind in MACHINES.items():
            if self.has(name):
                self.begin(f"boot {name}")
                self.machines[name] = kind(fleet, self.rng(name))
        fleet.guests = self.machines.get("vms")
        if self.has("tenants"):
            self.tenants = [users.Tenant(fleet, name, self.rng(name)) for name in TENANTS]
        users.protect(fleet)
        self.repeat("waits", 1, self.ended, self.status.check_waits)
        self.begin(f"fill the pools to {self.args.fill} %, and age them")
        self.aged = [users.filling_volume(fleet, pool, self.args.fill) for pool in POOLS]
        for thread in [self.spawn(it.name, users.age, it) for it in self.aged]:
            thread.join()

    def steps(self, name, kinds):
        """Yields steps from a shuffled deck, so that each kind comes soon."""
        rng, kinds = self.rng(f"steps of {name}"), [it for it in kinds if self.has(it.__name__)]
        while kinds:
            for step in rng.sample(kinds, len(kinds)):
                if self.ended.is_set() or (self.steps_over.is_set() and not self.args.once):
                    return
                self.begin(step.__name__)
                yield step
                self.passed[step.__name__] += 1
                self.doing[name] = f"after {step.__name__}"
            if self.args.once:
                return

    def run_tenant(self, tenant):
        # With --once, the two share the deck.
        kinds = tenant.STEPS[self.tenants.index(tenant)::2] if self.args.once else tenant.STEPS
        for step in self.steps(tenant.name, kinds):
            tenant.take(step)
            self.steps_over.wait(tenant.rng.uniform(0, 5))

    def run_machine(self, name):
        def watch(seconds):
            end = time.monotonic() + seconds
            while time.monotonic() < end and not self.steps_over.wait(3):
                machine.check()
                self.progress[name] += 1

        machine, rng = self.machines[name], self.rng(f"pauses of {name}")
        for step in self.steps(name, machine.STEPS):
            step(machine)
            watch(rng.uniform(5, 90))
        watch(float("inf"))

    def wait_for_io(self):
        """Each load must begin and end some work."""
        for name, before in list(self.progress.items()):
            goal = before + (2 if name in MACHINES else 30)
            self.fleet.within(180, f"{name} to continue", lambda: self.progress[name] >= goal)

    def run_fault(self, kind, victim, rng):
        time.sleep(rng.uniform(0, 10))
        self.begin(f"hits {victim.name}")
        self.faults.append(kind)
        with kind.lasting(self.fleet, victim.part, rng):
            end = time.monotonic() + (0 if self.args.once else rng.uniform(10, 40))
            if kind.problems:
                self.status.wait_to_name(kind.problems, victim.name)
            self.wait_for_io()
            time.sleep(max(0, end - time.monotonic()))
            if self.ended.is_set():
                # With --hold, the fleet stays as it was at the failure.
                threading.Event().wait()
            self.begin(f"ends on {victim.name}")
        self.faults.remove(kind)
        self.passed[kind.name] += 1

    def run_episodes(self):
        """The upgrade comes early, because growth is judged from the second quarter on."""
        rng, kinds = self.rng("faults"), [it for it in faults.ALL if self.has(it.name)]
        kinds = [it for it in kinds if self.has("faults") and it.victims(self.fleet)]
        deck, began = rng.sample(kinds, len(kinds)), time.monotonic()
        seconds, upgrades = 0 if self.args.once else 60 * self.args.minutes, self.has("upgrade")
        while not self.ended.is_set():
            self.recorder.write(self.recorder.space())
            elapsed = time.monotonic() - began
            if upgrades and elapsed >= seconds / 20:
                self.begin("rolling upgrade")
                upgrades, work = False, [("upgrade", faults.upgrade, self.fleet)]
            elif elapsed >= seconds and not (self.args.once and deck):
                return
            else:
                if not self.args.once:
                    # What has not fitted into an episode stays on top.
                    deck += [it for it in rng.sample(kinds, len(kinds)) if it not in deck]
                work = [(kind.name, self.run_fault, kind, victim, self.rng(rng.random()))
                        for kind, victim in faults.draw(self.fleet, deck, rng)]
                if work and checks.is_pool_compressed(self.fleet):
                    self.compressed_episodes += 1
            if names := ", ".join(it[0] for it in work):
                with self.fleet.disturbed():
                    for thread in [self.spawn(*it) for it in work]:
                        thread.join()
                    self.begin(f"await the repairs after {names}")
                    self.status.wait_until_repaired()
                say(f"all is repaired in minute {(time.monotonic() - began) / 60:.0f}")
                self.doing["soak"] = f"the episode before had {names}"
            time.sleep(0 if self.args.once else 15)

    def run_loads(self):
        def probe(volume):
            self.recorder.latencies.append(volume.do_io())

        self.begin("run the loads")
        self.recorder.began = time.monotonic()
        ios = {f"IO of {it.name}": partial(probe, it) for it in self.aged}
        ios |= {f"IO of {it.name}": it.do_io for it in self.tenants}
        self.progress = dict.fromkeys([*ios, *self.machines], 0)
        pause = 0.05 * self.args.slowness
        io = [self.repeat(name, pause, self.io_over, work) for name, work in ios.items()]
        self.repeat("status", 3, self.ended, self.status.poll)
        self.repeat("samples", 10, self.io_over, lambda: self.recorder.sample(len(self.faults)))
        steps = [self.spawn(it.name, self.run_tenant, it) for it in self.tenants]
        steps += [self.spawn(name, self.run_machine, name) for name in self.machines]
        steps.append(self.repeat("admin", 193, self.steps_over, lambda: users.tidy_up(self.fleet)))
        self.run_episodes()
        for over, threads in (self.steps_over, steps), (self.io_over, io):
            over.set()
            for thread in threads:
                thread.join()

    def finish(self):
        self.begin("check all data")
        for machine in self.machines.values():
            say(machine.finish())
        checks.wait_for_compression(self.fleet)
        for tenant in self.tenants:
            tenant.audit()
            tenant.read_secondary()
        for volume in self.volumes():
            volume.check()
            volume.check_that_damage_is_noticed()
            volume.detach()
        self.status.wait_until_repaired()
        checks.scrub(self.fleet)
        self.begin("delete everything")
        checks.delete_everything(self.fleet)
        checks.check_journals(self.fleet)

    def story(self):
        self.set_up()
        self.run_loads()
        self.finish()
        self.ended.set()

    def save_evidence(self):
        shell = getattr(self.fleet, "admin", None)
        with open(self.logs / "cluster.txt", "w") as file:
            for line in EVIDENCE if shell else []:
                done = shell.host.attempt(f"timeout 10 ogee {shell.options} {line}")
                print(f"$ ogee {line}\n{done.stdout}{done.stderr}", file=file)

    def verdict(self):
        """Prints what has run, and fails the test if anything went wrong."""
        counts = {**self.passed, **self.progress, "repeated commands": self.fleet.repeated_commands,
                  "backups of unreachable VMs": len(self.fleet.excused_tasks),
                  "episodes with compressed pages": self.compressed_episodes}
        say(", ".join(f"{name} {count:,}" for name, count in sorted(counts.items())))
        growing = os.path.exists(self.recorder.path) and record.report(
            self.recorder.path, self.logs / "soak.svg")
        missing = [it for it in STEPS + FAULTS if not self.passed[it]]
        is_long = self.args.minutes >= record.JUDGED_FROM_MINUTES and not self.args.once
        if self.failures:
            pytest.fail("\n".join(self.failures if self.args.keep_going else self.failures[:1]),
                        pytrace=False)
        assert not (is_long and growing), f"still growing: {', '.join(growing)}"
        if is_long and self.has("faults"):
            assert self.compressed_episodes, "no fault has met compressed pages"
        say(("passed" if is_long else "passed, but too short to judge growth")
            + (f"; never ran: {', '.join(missing)}" if missing else ""))

    def run(self, story):
        self.spawn("soak", story)
        try:
            self.ended.wait()
        except KeyboardInterrupt:
            self.failures.append(self.explain("soak", InterruptedError("stopped on request")))
            self.ended.set()
        if self.failures:
            self.save_evidence()
        self.verdict()


@pytest.fixture
def soak(pytestconfig, package, logs_folder):
    names = PARTS + STEPS + FAULTS
    assert set(pytestconfig.option.without) <= set(names), f"--without takes: {', '.join(names)}"
    free = shutil.disk_usage(".").free
    assert free >= FREE_GB * 10**9, f"it needs {FREE_GB} GB; name a folder with OGEE_TEST_DIR"
    (logs_folder / "on").write_text(hosts.ENTER.format(folder=Path.cwd()))
    (logs_folder / "on").chmod(0o755)
    say(f"--seed {pytestconfig.option.seed}; for a shell on a host, run {logs_folder}/on node1")
    soak = Soak(pytestconfig.option, package, logs_folder)
    yield soak
    soak.fleet.stop(logs_folder)


def test_the_examples_of_growth_are_judged_correctly():
    results = doctest.testmod(record)
    assert results.attempted and not results.failed


def test_control_a_failure_in_any_thread_fails_the_run(pytestconfig, logs_folder):
    """The run itself ends with another control, which changes a byte of each volume."""
    def fail():
        raise Failure("planted")

    soak = Soak(pytestconfig.option, None, logs_folder)
    with pytest.raises(pytest.fail.Exception, match="FAILED in load: Failure: planted"):
        soak.run(lambda: soak.spawn("load", fail).join())


@pytest.mark.rig(downloads=[guests.download])
def test_the_fleet_survives_its_users_and_faults(soak):
    soak.run(soak.story)
