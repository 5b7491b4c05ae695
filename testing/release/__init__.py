"""The files of a release, in the folder that DIST names."""

from harness.rig import Rig

RIG = Rig("release", isolation="package", needs_binary=False)
