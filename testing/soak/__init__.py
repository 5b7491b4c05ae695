"""The Debian package as a small fleet, under users and faults: docs/internals/soak.md."""

from harness.rig import Rig

# The daemons log to the hosts' journals, which checks.py reads.
RIG = Rig("soak", needs_binary=False)
