#!/bin/bash
# Cargo compiles our crates through this script (.cargo/config.toml). It turns optimisation off for
# test programs, which a profile cannot do. Optimising them takes far longer than it saves: they
# mostly wait, and the libraries that they call stay optimised. The simulation computes all the
# time. It has no test harness, so it keeps its level.
[[ " $* " != *" --test "* ]] || set -- "${@/#opt-level=*/opt-level=0}"
exec "$@"
