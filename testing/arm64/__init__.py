"""Ogee for arm64, cross-compiled and emulated on an x86-64 host, which also runs OGEE_BIN.

    toolchain   compiles Ogee in a chroot
    emulators   runs the result, as a single process or in a whole machine

The host orders memory accesses more strictly than arm64 does, so a missing memory barrier cannot
make these tests fail.
"""

from harness.rig import Rig

from .toolchain import build_ogee

RIG = Rig("arm64", downloads=(build_ogee,))
