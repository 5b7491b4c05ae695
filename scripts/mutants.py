#!/usr/bin/env python3
"""Mutation testing: changes the code in small ways, and reports the changes that no test notices.

cargo-mutants lists the mutants. Instead of one build for each, all of them are compiled into one
copy of the source tree, where an environment variable selects the active one. A mutant then runs
only the unit and component tests that call its function. An interrupted run resumes.
docs/internals/mutation-testing.md has the details.
"""
import argparse
import collections
import concurrent.futures
import contextlib
import hashlib
import json
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

VERSION = "27.1.0"
ROOT = Path(__file__).resolve().parent.parent
STATE = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve() / "mutants"
TREE = STATE / "tree"

# The code that deletes, fences or authorises, by package.
SCOPE = {
    "ogee-mds-machine": [
        "server/mds/machine/src/{mirrors,nvme,pool_moves}/*",
        "server/mds/machine/src/access/{accounting,quotas,tenants}.rs",
    ],
    "ogee-mds-planners": ["server/mds/planners/src/failover.rs"],
    "ogee-mds": ["server/mds/src/access/scope.rs"],
    "ogee-replication": ["replication/src/copy/*"],
    "ogee-snapclone": ["snapclone/src/maintenance/{verdict,gc}.rs", "snapclone/src/retention.rs"],
    "ogee-chunkserver": ["server/chunkserver/src/store/layers.rs"],
}
# Packages whose code is also tested by other packages. Their own tests run first.
ALSO_TESTED_BY = {
    "ogee-mds-machine": ["ogee-mds-planners", "ogee-mds"],
    "ogee-mds-planners": ["ogee-mds"],
}
# Tests that `make test` runs although they are ignored, by program and name.
NOT_IGNORED = re.compile("/sim-|s3::|minio")

# Goes at the start of a function. Every call of the function is also recorded in MUTANTS_REACHED.
SWITCH = """/*mutant {id}*/ if {{
    static IS_ACTIVE: ::std::sync::LazyLock<bool> = ::std::sync::LazyLock::new(|| {{
        if let Ok(folder) = ::std::env::var("MUTANTS_REACHED") {{
            let _ = ::std::fs::write(folder + "/{id}", "");
        }}
        ::std::env::var("MUTANT").is_ok_and(|id| id == "{id}")
    }});
    *IS_ACTIVE
}} {{ return {{{body}}}; }} /*end {id}*/"""


def digest(*parts):
    return hashlib.sha256("\0".join(map(str, parts)).encode()).hexdigest()[:16]


def git(*args):
    return subprocess.check_output(["git", *args], cwd=ROOT, text=True)


def cargo_mutants():
    """The pinned version of cargo-mutants, which is installed on first use."""
    root = STATE / f"cargo-mutants-{VERSION}"
    if not (root / "bin/cargo-mutants").exists():
        install = ["cargo", "install", "--locked", "--debug", f"cargo-mutants@{VERSION}"]
        subprocess.run([*install, "--root", root, "--target-dir", root / "build"], check=True)
        shutil.rmtree(root / "build")
    return root / "bin/cargo-mutants"


def list_mutants(sources, diff):
    """All mutants in SCOPE, or in the lines that differ from the revision `diff`."""
    if diff:
        patch = git("diff", "--merge-base", diff)
        (STATE / "changes.diff").write_text(patch)
        filters, inputs = ["--workspace", "--in-diff", STATE / "changes.diff"], [patch]
    else:
        filters = [f"--package={package}" for package in SCOPE]
        filters += [f"--file={glob}" for globs in SCOPE.values() for glob in globs]
        folders = tuple(re.split("[{*]", glob)[0] for globs in SCOPE.values() for glob in globs)
        inputs = [text for name, text in sources.items() if name.startswith(folders)]
    cache = STATE / f"list-{digest(VERSION, *filters, *inputs)}.json"
    if not cache.exists():
        command = [cargo_mutants(), "mutants", "--list", "--json", *filters]
        cache.write_bytes(subprocess.check_output(command, cwd=ROOT) or b"[]")
    mutants = []
    for mutant in json.loads(cache.read_text()):
        # cargo-mutants cannot see that the MDS's `Step` is a Result, and guesses constructors.
        if mutant["replacement"].startswith("Step::from("):
            for key in "name", "replacement":
                mutant[key] = mutant[key].replace("Step::from(", "Ok(")
        if not mutant["replacement"].startswith("Step::"):
            mutants.append(mutant | {"id": digest(mutant["name"])})
    return mutants


def offset(text, position):
    lines = text.split("\n")[: position["line"] - 1]
    return sum(map(len, lines)) + len(lines) + position["column"] - 1


def switch(text, mutant):
    """Where in `text` to insert the mutant's switch, and its code. None if it cannot have one."""
    function = mutant["function"]
    if not function or "impl " in function["return_type"]:
        return None
    start, end = (offset(text, function["span"][side]) for side in ("start", "end"))
    signature = re.compile(r"^ *([\w()]+ )*fn ", re.M).search(text, text.rfind("\n", 0, start) + 1)
    if "const " in signature[0]:
        return None
    # A pattern among the arguments may have braces too.
    depth, body = 0, signature.end()
    while depth or text[body] != "{":
        depth += {"(": 1, ")": -1}.get(text[body], 0)
        body += 1
    first, last = (offset(text, mutant["span"][side]) for side in ("start", "end"))
    mutated = f"{text[body + 1:first]} {mutant['replacement']} {text[last:end - 1]}"
    return body + 1, SWITCH.format(id=mutant["id"], body=mutated)


def write_tree(sources, mutants):
    """Updates the copy of the sources. Files that stay the same are not compiled again."""
    for name, content in sources.items():
        if own := [mutant for mutant in mutants if mutant["file"] == name]:
            text = content.decode()
            for at, code in sorted((switch(text, mutant) for mutant in own), reverse=True):
                text = text[:at] + code + text[at:]
            content = text.encode()
        path = TREE / name
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, path)
        if path.read_bytes() != content:
            path.write_bytes(content)


def blamed(diagnostic):
    """The ids of the mutants in whose code a compiler error lies."""
    spans = [span for span in diagnostic["spans"] if span["is_primary"]]
    for span in spans:
        while span["expansion"]:
            span = span["expansion"]["span"]
        before = (TREE / span["file_name"]).read_bytes()[: span["byte_start"]]
        marks = re.findall(rb"/\*(mutant|end) (\w+)\*/", before)
        if marks and marks[-1][0] == b"mutant":
            yield marks[-1][1].decode()


def build(package):
    """Returns the programs of a package's unit and component tests, and the unviable mutants."""
    command = ["cargo", "build", "--locked", "--profile=test", "--tests", "--keep-going"]
    command += ["--quiet", "--message-format=json", "--package", package]
    env = os.environ | {"CARGO_TARGET_DIR": STATE / "target", "CARGO_PROFILE_TEST_DEBUG": "false"}
    done = subprocess.run(command, cwd=TREE, env=env, capture_output=True, text=True)
    programs, errors = [], []
    for line in map(json.loads, done.stdout.splitlines()):
        if line["reason"] == "compiler-message" and line["message"]["level"] == "error":
            errors.append(line["message"])
        elif line.get("executable") and line["profile"]["test"]:
            target, folder = line["target"], Path(line["manifest_path"]).parent
            if target["kind"] != ["test"] or target["name"] in ("it", "sim"):
                programs.append((target["kind"] == ["test"], line["executable"], folder))
    unviable = {mutant for error in errors for mutant in blamed(error)}
    if done.returncode and not unviable:
        sys.exit("".join(error["rendered"] for error in errors) + done.stderr)
    return [program[1:] for program in sorted(programs)], unviable


def run_test(program, test, cpu_seconds, **variables):
    """Returns "passed", "caught" or "timeout", and the CPU time that the test took."""
    executable, folder = program
    with tempfile.TemporaryDirectory() as scratch:
        env = os.environ | variables | {
            "CARGO_MANIFEST_DIR": folder,
            "TMPDIR": scratch,
            "RUST_BACKTRACE": "0",
            "PROPTEST_CASES": "32",
            "PROPTEST_RNG_SEED": "1",
            "PROPTEST_MAX_SHRINK_ITERS": "0",
            "PROPTEST_DISABLE_FAILURE_PERSISTENCE": "1",
        }
        quiet = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.DEVNULL)
        command = [executable, "--exact", test]
        command += ["--include-ignored"] if NOT_IGNORED.search(f"{executable} {test}") else []
        child = subprocess.Popen(command, cwd=folder, env=env, process_group=0, **quiet)
        # A limit on CPU time does not depend on the machine's load. The timer ends a deadlock.
        resource.prlimit(child.pid, resource.RLIMIT_CPU, (cpu_seconds, cpu_seconds))
        timer = threading.Timer(60 + 10 * cpu_seconds, os.kill, [child.pid, signal.SIGKILL])
        timer.start()
        _, status, usage = os.wait4(child.pid, 0)
        timer.cancel()
        child.returncode = os.waitstatus_to_exitcode(status)
        # A test that was killed leaves its servers behind.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
    outcome = {0: "passed", -signal.SIGKILL: "timeout"}.get(child.returncode, "caught")
    return outcome, usage.ru_utime + usage.ru_stime


def measure(program, args, pool):
    """Runs each test without a mutant. Returns its time, name and mutants, the fastest first."""

    def one(test):
        with tempfile.TemporaryDirectory() as reached:
            outcome, seconds = run_test(program, test, args.slowest, MUTANTS_REACHED=reached)
            if outcome != "passed":
                why = "is too slow" if outcome == "timeout" else "fails without a mutant"
                print(f"left out: {test} {why}")
            return seconds, test, os.listdir(reached) if outcome == "passed" else []

    cache = STATE / f"tests-{digest(program, os.stat(program[0]).st_mtime_ns, args.slowest)}.json"
    known = json.loads(cache.read_text()) if cache.exists() else {}
    listing = subprocess.check_output([program[0], "--list", "--format=terse"], text=True)
    tests = [test for test in re.findall(r"^(.*): test$", listing, re.M) if args.tests.search(test)]
    for seconds, test, reached in pool.map(one, [test for test in tests if test not in known]):
        known[test] = seconds, test, reached
        cache.write_text(json.dumps(known))
    return sorted(tuple(known[test]) for test in tests)


class Results:
    """The outcome of each mutant by its name, kept on disk."""

    def __init__(self, sources, args):
        self.path = STATE / "results.json"
        self.all = json.loads(self.path.read_text()) if self.path.exists() else {}
        # A mutant that has survived gets another run once the code or the tests have changed.
        code = (text for name, text in sources.items() if name.endswith(".rs"))
        self.version = digest(args.tests.pattern, args.slowest, *code)

    def of(self, mutant):
        return self.all.get(mutant["name"], {"outcome": "missed", "survived": []})

    def is_alive(self, mutant):
        return self.of(mutant)["outcome"] == "missed"

    def has_survived(self, mutant, package):
        return f"{package} {self.version}" in self.of(mutant)["survived"]

    def record(self, mutant, **changes):
        self.all[mutant["name"]] = self.of(mutant) | changes
        draft = self.path.with_suffix(".new")
        draft.write_text(json.dumps(self.all, indent=1))
        draft.replace(self.path)


def test_packages(mutant, args):
    return args.package or [mutant["package"], *ALSO_TESTED_BY.get(mutant["package"], [])]


def test_with(package, sample, sources, results, args):
    """Runs the tests of one package against the mutants that they have not yet seen."""

    def pending():
        alive = [m for m in sample if results.is_alive(m) and args.only.search(m["name"])]
        alive = [mutant for mutant in alive if package in test_packages(mutant, args)]
        return [mutant for mutant in alive if not results.has_survived(mutant, package)]

    programs, unviable = [], True
    while unviable and pending():
        print(f"{package}: building the tests for {len(pending())} mutants")
        # Caught mutants stay in the tree, because removing them would need another build.
        write_tree(sources, [m for m in sample if results.of(m)["outcome"] != "unviable"])
        programs, unviable = build(package)
        for mutant in (mutant for mutant in sample if mutant["id"] in unviable):
            results.record(mutant, outcome="unviable")

    def attack(program, tests, mutant):
        for seconds, test, reached in tests:
            if mutant["id"] in reached:
                outcome, _ = run_test(program, test, round(3 + 4 * seconds), MUTANT=mutant["id"])
                if outcome != "passed":
                    return mutant, outcome, test
        return mutant, "missed", None

    with concurrent.futures.ThreadPoolExecutor(args.jobs) as pool:
        for program in programs:
            tests = measure(program, args, pool) if pending() else []
            for mutant, outcome, test in pool.map(lambda m: attack(program, tests, m), pending()):
                results.record(mutant, outcome=outcome, test=test)
                print(f"{outcome:8} {mutant['name']}")
    for mutant in pending():
        survived = [*results.of(mutant)["survived"], f"{package} {results.version}"]
        results.record(mutant, survived=survived)


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    add = parser.add_argument
    add("--seed", type=int, default=1, help="chooses the sample")
    add("--count", type=int, default=280, help="size of the sample, with unviable mutants")
    add("--diff", metavar="REVISION", help="test the lines changed since then instead")
    add("--only", type=re.compile, default="", help="regular expression for the mutants to run")
    add("--tests", type=re.compile, default="", help="regular expression for the tests to run")
    add("--package", action="append", help="run this package's tests instead, such as ogee-sim")
    add("--slowest", type=int, default=10, help="leave out tests that need more CPU seconds")
    add("--jobs", type=int, default=os.cpu_count(), help="tests to run at a time")
    args = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    STATE.mkdir(parents=True, exist_ok=True)

    names = git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    sources = {n: (ROOT / n).read_bytes() for n in sorted(names) if (ROOT / n).is_file()}
    mutants = list_mutants(sources, args.diff)
    usable = [m for m in mutants if switch(sources[m["file"]].decode(), m)]
    print(f"{len(usable)} mutants, and {len(mutants) - len(usable)} that cannot have a switch")
    sample = sorted(usable, key=lambda mutant: digest(args.seed, mutant["name"]))[: args.count]
    sample.sort(key=lambda mutant: mutant["name"])

    results = Results(sources, args)
    packages = {package for mutant in sample for package in test_packages(mutant, args)}
    for package in [*SCOPE, *sorted(packages - SCOPE.keys())]:
        test_with(package, sample, sources, results, args)

    counts = collections.Counter(results.of(mutant)["outcome"] for mutant in sample)
    print("\nMutants that no test has noticed:")
    print("\n".join(m["name"] for m in sample if results.is_alive(m)) or "none")
    print(", ".join(f"{counts[it]} {it}" for it in ("caught", "timeout", "missed", "unviable")))
    return 1 if counts["missed"] else 0


if __name__ == "__main__":
    sys.exit(main())
