"""Other people's programs on Ogee volumes, from three Debian releases."""

from harness.rig import Rig

# A chroot installs the packages of a row when the row first needs them, so it needs the internet.
RIG = Rig("compat", isolation="package", own_network=False,
          logs="*.log cluster/**/*.log")
