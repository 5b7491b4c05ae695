"""Scenarios with several hosts, each in a network namespace. OGEE_BIN must have test hooks."""

from harness.rig import Rig

RIG = Rig("operations", watchdog=True, strict_logs=True)
