"""Records the results of suites, and decides whether a result still applies to the checkout.

A result carries a fingerprint of the suite's inputs: every file in the commit, except the documents
that its tests do not read and the Python rigs that it does not use. It is current only while that
fingerprint is unchanged, and only if no input had uncommitted changes, during the run or now.
"""

import hashlib
import json
import re
import subprocess
from dataclasses import asdict, dataclass
from fnmatch import fnmatch

DOCUMENTS = ["*.md", "docs/*.png", "docs/bench/*", "docs/book.toml"]
# A rig is a Python package below `testing` whose __init__.py matches this.
DEFINES_RIG = r"(?m)^RIG = "
PASSED, PARTIAL, FAILED, SKIPPED = "passed", "partial", "failed", "skipped"


@dataclass
class Result:
    suite: str
    commit: str
    # None if the run did not test committed code.
    fingerprint: str
    outcome: str
    reason: str
    date: str
    seconds: int


def rig_imports(root):
    """Maps the name of each rig to the top-level names that its files import."""
    def imports(folder):
        code = "\n".join(file.read_text() for file in folder.rglob("*.py"))
        return set(re.findall(r"(?m)^\s*(?:from|import) (\w+)", code))

    return {init.parent.name: imports(init.parent) for init in root.glob("testing/*/__init__.py")
            if re.search(DEFINES_RIG, init.read_text())}


def unused_rigs(suite, imports):
    """The rigs that a suite's row in the table neither names nor reaches through imports."""
    used = set(re.findall(r"testing/(\w+)", f"{suite.steps} {suite.install} {suite.reads}"))
    while more := {name for rig in used for name in imports.get(rig, ())} - used:
        used |= more
    return imports.keys() - used


class Checkout:
    """The state of a work tree at one moment. Without git, as in a tarball, it has no commit."""

    def __init__(self, root):
        def git(words):
            command = ["git", "--no-optional-locks", *words.split()]
            return subprocess.run(command, cwd=root, capture_output=True, text=True, check=True)

        try:
            self.commit = git("rev-parse --short=8 HEAD").stdout.strip()
            self.files = git("ls-tree -rz HEAD").stdout.split("\0")[:-1]
            changes = git("status --porcelain -z --no-renames --untracked-files=all").stdout
            self.changed = [line[3:] for line in changes.split("\0")[:-1]]
        except (OSError, subprocess.CalledProcessError):
            self.commit, self.files, self.changed = "none", [], []
        self.rig_imports = rig_imports(root)

    def fingerprint(self, suite):
        """None if one of the suite's inputs has uncommitted changes."""
        unused = [*DOCUMENTS, *(f"testing/{rig}/*" for rig in unused_rigs(suite, self.rig_imports))]

        def is_input(path):
            def matches(patterns):
                return any(fnmatch(path, pattern) for pattern in patterns)

            return not matches(unused) or matches(suite.reads.split())

        if not self.files or any(map(is_input, self.changed)):
            return None
        inputs = [line for line in self.files if is_input(line.split("\t", 1)[1])]
        return hashlib.sha256("\0".join(inputs).encode()).hexdigest()[:16]


class Results:
    """A file with one line of JSON for each run. Several checkouts can share it."""

    def __init__(self, path):
        self.path, self.all = path, []
        for line in path.read_text().splitlines() if path.exists() else []:
            try:
                self.all.append(Result(**json.loads(line)))
            except (TypeError, ValueError):
                # A torn line only means that its suite runs again.
                continue

    def add(self, result):
        self.all.append(result)
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a") as file:
            # The line break comes first, so that this line survives a torn one before it.
            file.write(f"\n{json.dumps(asdict(result))}")

    def latest(self, suite, checkout):
        """The last result for this code, or else the last for any code; and which of the two."""
        fingerprint = checkout.fingerprint(suite)
        of_suite = [result for result in self.all if result.suite == suite.name]
        current = [it for it in of_suite if fingerprint and it.fingerprint == fingerprint]
        # A machine that cannot run the suite any more has not disproved an earlier run.
        current = [it for it in current if it.outcome != SKIPPED] or current
        return (current or of_suite or [None])[-1], bool(current)

    def has_passed(self, suite, checkout):
        result, is_current = self.latest(suite, checkout)
        return is_current and result.outcome == PASSED

    def table(self, suites, checkout):
        rows = [f"{'suite':17}{'make':13}{'result':20}{'commit':10}{'date':12}minutes"]
        for suite in suites:
            result, is_current = self.latest(suite, checkout)
            row = f"{suite.name:17}{suite.tier:13}"
            if result is None:
                rows.append(f"{row}never run")
                continue
            age = "outdated" if result.fingerprint else "dirty"
            outcome = result.outcome if is_current else f"{age} ({result.outcome})"
            rows.append(f"{row}{outcome:20}{result.commit:10}{result.date:12}"
                        f"{result.seconds / 60:7.1f}  {result.reason}".rstrip())
        passed = sum(self.has_passed(suite, checkout) for suite in suites)
        code = f"commit {checkout.commit}" + " with uncommitted changes" * bool(checkout.changed)
        return "\n".join([*rows, "", f"{passed} of {len(suites)} suites have passed on {code}."])
