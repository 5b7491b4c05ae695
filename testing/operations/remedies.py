"""Follows the advice of `ogee status`, as an operator would who knows nothing else.

    with problem("maintenance", at=host.enter) as remedy:
        remedy.run("ogee host maintenance end HOST", HOST="node1")

The block begins when status reports the kind, and ends when status no longer does. A test fails if
the advice stops naming a command that it runs, if the command fails, or if the problem stays.
docs/internals/remedy-tests.md lists the test of each kind.
"""

import contextlib
import json
import re
import shlex

from harness import Failure
from harness.cli import binary
from harness.commands import capture
from harness.waiting import feed_watchdog, say, wait_for

PLACEHOLDER = re.compile(r"\b[A-Z]{2,}(?:-[A-Z]+)*\b")


class Chosen(str):
    """A value that status cannot know, such as a new name or the address of a new host."""


def problems(at):
    """The problems in `ogee status --json`, or None while the MDS does not answer."""
    done = capture([*at, binary(), "status", "--json"])
    return json.loads(done.stdout)["problems"] if done.returncode == 0 else None


def has_word(text, word):
    return re.search(rf"(?<![\w-]){re.escape(word)}(?![\w-])", text)


class Remedy:
    """What status prints about one kind of problem, and what its commands have printed since."""

    def __init__(self, reported, at):
        self.kind, self.at = reported[0]["kind"], at
        self.text = "\n".join(problem["text"] for problem in reported)
        self.advice = reported[0]["remedy"]
        self.outputs = ""

    def require(self, condition, what):
        if not condition:
            raise Failure(f"{self.kind}: {what} in:\n{self.text}\n{self.advice}\n{self.outputs}")

    def says(self, words):
        """Checks the advice for a step that is no command, before the test takes that step."""
        self.require(words in self.advice, f"no advice {words!r}")

    def run(self, command, *operands, on=None, exit_code=0, **values):
        """Runs a command that the remedy has in backticks, and returns its output.

        `on` is the words before a command on another host. `values` fill the placeholders, with _
        for - in their names, and `operands` are appended. Each of them is `Chosen`, or was printed
        by status or by an earlier command. With `exit_code=None`, the command may fail.
        """
        self.require(command in self.advice.split("`")[1::2], f"no command `{command}`")

        def quoted(value):
            is_known = isinstance(value, Chosen) or has_word(self.text + self.outputs, str(value))
            self.require(is_known, f"no value {value!r} for `{command}`")
            return shlex.quote(str(value))

        line = PLACEHOLDER.sub(lambda name: quoted(values[name[0].replace("-", "_")]), command)
        return self.execute(" ".join([line, *map(quoted, operands)]), on, exit_code)

    def run_printed(self, command, on=None, exit_code=0):
        """Runs a complete command that the problem's own line or an earlier command has printed."""
        self.require(has_word(self.text + self.outputs, command), f"no command {command!r}")
        return self.execute(command, on, exit_code)

    def execute(self, line, on, exit_code):
        feed_watchdog()
        program, *arguments = shlex.split(line)
        program = binary() if program == "ogee" else program
        done = capture([*(self.at if on is None else on), program, *arguments])
        output = done.stdout + done.stderr
        self.outputs += f"\n{output}"
        self.require(exit_code in (None, done.returncode), f"exit code {done.returncode}: {line}")
        return output


@contextlib.contextmanager
def problem(kind, *words, at=()):
    """Waits until status reports `kind` with all `words`, and yields its Remedy.

    After the block, waits until status reports no problem of that kind. `at` is the words before a
    command on the host where the operator works; by default that is this process's cluster.
    """
    def of_kind():
        found = problems(at)
        return found and [problem for problem in found if problem["kind"] == kind]

    def reported():
        found = of_kind() or []
        text = "\n".join(problem["text"] for problem in found)
        return all(word in text for word in words) and found

    remedy = Remedy(wait_for(f"the problem {kind} with {words}", reported), at)
    say(f"{kind}: {remedy.text}")
    yield remedy
    wait_for(f"the end of the problem {kind}", lambda: of_kind() == [])
    say(f"{kind} has ended")


def wait_for_no_problems(at=()):
    """A remedy must not replace one problem with another. On a busy machine a disk may be slow."""
    def is_clean():
        found = problems(at)
        return found is not None and all(problem["kind"] == "disk-slow" for problem in found)

    wait_for("a status without problems", is_clean)
