"""Tests the runner of suites with made-up suites, in a repository of its own."""

import os
import subprocess

import pytest

import main
from results import Checkout, Results
from table import BENCHMARKS, LONG, RULES, SUITES, Nextest, Suite


class Project:
    def __init__(self, folder):
        self.root, self.log, self.file = folder / "repo", folder / "ran", folder / "results"
        self.root.mkdir()
        self.log.touch()
        self.shell("git init -q; mkdir docs")
        self.commit("touch code.rs docs/a.md docs/b.md")

    def shell(self, line):
        env = {"PATH": os.environ["PATH"]}
        subprocess.run(["sh", "-ec", line], cwd=self.root, env=env, check=True)

    def commit(self, line):
        self.shell(f"{line}; git add -A; git -c user.name=a -c user.email=a@example commit -qm m")

    def suite(self, name, line="true", **more):
        return Suite(name, LONG, "", [f"echo {name} >>{self.log}; {line}"], **more)

    def run(self, *suites, may_skip=True, **variables):
        """Returns whether all was well, and the names of the suites that ran."""
        self.log.write_text("")
        runner = main.Runner({"PATH": os.environ["PATH"], **variables})
        is_well = main.run_suites(suites, runner, Results(self.file), True, may_skip)
        return is_well, self.log.read_text().split()

    def has_passed(self, suite):
        return Results(self.file).has_passed(suite, Checkout(self.root))

    def table(self, suite):
        return Results(self.file).table([suite], Checkout(self.root))


@pytest.fixture
def project(tmp_path, monkeypatch):
    project = Project(tmp_path)
    monkeypatch.setattr(main, "ROOT", project.root)
    return project


def test_a_second_run_repeats_only_what_has_not_passed(project):
    suites = project.suite("bad", "false"), project.suite("good")
    assert project.run(*suites) == (False, ["bad", "good"])
    assert project.run(*suites) == (False, ["bad"])


def test_a_commit_outdates_a_result_unless_it_changes_only_unread_documents(project):
    suite = project.suite("a", reads="docs/a.md")
    project.run(suite)
    project.commit("echo x >docs/b.md")
    assert project.has_passed(suite)
    for path in "docs/a.md", "code.rs":
        project.commit(f"echo x >{path}")
        assert not project.has_passed(suite) and "outdated (passed)" in project.table(suite)
        assert project.run(suite) == (True, ["a"])


def test_a_change_to_a_rig_outdates_only_the_suites_that_use_it(project):
    project.commit("""mkdir testing; cd testing; mkdir a b c harness; touch harness/__init__.py
        for rig in a b c; do echo 'RIG = 1' >$rig/__init__.py; done
        echo 'from b import x' >a/test.py; echo 'import c' >b/x.py; cd ..""")
    suites = [project.suite(rig, f"true testing/{rig}") for rig in "abc"] + [project.suite("rust")]
    project.run(*suites)
    for folder, outdated in ("a", "a"), ("b", "a b"), ("c", "a b c"), ("harness", "a b c rust"):
        project.commit(f"echo x >testing/{folder}/data")
        assert project.run(*suites) == (True, outdated.split())


@pytest.mark.parametrize("edit", ["echo x >code.rs", "touch new.rs", "git mv code.rs code.md"])
def test_uncommitted_code_has_no_current_result(project, edit):
    before, during = project.suite("before"), project.suite("during")
    project.run(before)
    project.shell(edit)
    project.run(during)
    assert not project.has_passed(before) and not project.has_passed(during)
    project.shell("git reset -q --hard; git clean -qf")
    assert project.has_passed(before) and "dirty (passed)" in project.table(during)


def test_an_edit_during_the_run_corrupts_its_result(project):
    suite = project.suite("a", "echo x >code.rs")
    project.run(suite)
    project.shell("git reset -q --hard")
    assert not project.has_passed(suite)


def test_a_later_failure_replaces_a_pass(project):
    project.run(project.suite("a"))
    suite = project.suite("a", "false")
    main.run_suites([suite], main.Runner(dict(PATH=os.environ["PATH"])), Results(project.file),
                    resume=False, may_skip=True)
    assert not project.has_passed(suite)


@pytest.mark.parametrize("variable", ["ARGS", "OGEE_BIN", "OGEE_POWER_CUTS", "PACKAGE"])
def test_a_changed_run_is_not_recorded(project, variable):
    suite = project.suite("a")
    assert project.run(suite, **{variable: "1"}) == (True, ["a"])
    assert "never run" in project.table(suite)


def test_a_suite_that_cannot_run_is_recorded_with_the_reason(project, monkeypatch):
    monkeypatch.delenv("HYPERVISOR", raising=False)
    suite = project.suite("a", needs="hypervisor")
    assert project.run(suite) == (True, [])
    assert "skipped" in project.table(suite) and "HYPERVISOR=" in project.table(suite)
    assert not project.has_passed(suite)
    assert project.run(suite, may_skip=False) == (False, [])


def test_a_torn_line_does_not_hide_later_results(project):
    project.file.write_text('{"suite": "a", "com')
    suite = project.suite("a")
    project.run(suite)
    assert project.has_passed(suite)


def test_the_suites_partition_the_system_tests():
    named = [(rule.program, rule.pattern.replace(".*", "x"), True) for rule in RULES]
    tests = [*named, ("sim", "not_ignored", False), ("sim", "new", True), ("new", "new", False)]
    with_rust = [suite.name for suite in SUITES if any(isinstance(s, Nextest) for s in suite.steps)]
    selected = {name: main.select(name, tests) for name in with_rust}
    assert sorted(sum(selected.values(), [])) == sorted(tests)
    assert selected["system"] == tests[-2:]
    with pytest.raises(main.Failed, match="no test matches"):
        main.select("system", tests[:1] + tests[2:])


def test_a_filter_expression_narrows_a_suite():
    tests = [("vm", "a", True)]
    assert main.nextest_arguments(tests, "crash::") == ["-Ebinary(=vm) & test(=a)", "crash::"]
    narrowed = main.nextest_arguments(tests, "-E 'test(b) | test(c)' --no-capture")
    assert narrowed == ["-Ebinary(=vm) & test(=a) & (test(b) | test(c))", "--no-capture"]


@pytest.mark.parametrize("suite", SUITES + BENCHMARKS, ids=lambda suite: suite.name)
def test_every_step_is_valid_shell(suite):
    fields = main.Fields(suite, "")
    lines = [step.format_map(fields) for step in suite.steps if isinstance(step, str)]
    subprocess.run(["bash", "-n"], input="\n".join([suite.install, *lines]), text=True, check=True)
    for need in set(suite.needs.split()) - {"root"}:
        main.obstacle(need)
