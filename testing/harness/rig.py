"""Describes how the tests of a folder are run. harness/plugin.py acts on the description."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Rig:
    """A folder's __init__.py calls its description RIG. `pytest.mark.rig` overrides fields."""

    # The names of the suites in suites/table.py that run these tests, separated by spaces.
    suites: str
    # Which tests share a set of namespaces, and with it their fixtures: each "test" has its own, or
    # those of a "module" or a "package" share one. With None, tests run in pytest's own process.
    isolation: str = "test"
    # With its own network, a test has the bridge `lan` and cannot reach the internet.
    own_network: bool = True
    # Functions that fill caches. They are called beforehand, while the internet can be reached.
    downloads: tuple = ()
    # Whether the tests run the program in OGEE_BIN, rather than one from a package.
    needs_binary: bool = True
    # Whether a test fails after three minutes without progress; see waiting.py.
    watchdog: bool = False
    # Whether no other test may run at the same time.
    alone: bool = False
    # Patterns of the daemons' logs in the scratch folder. They are searched for panics, and saved.
    logs: str = "*.log"
    # Whether a warning in those logs is a failure until the test calls begin_faults().
    strict_logs: bool = False
    # Parts of the warnings that the test provokes before its faults begin.
    warnings: tuple = ()
