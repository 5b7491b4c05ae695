#!/bin/bash
# `make test-csi`:  platforms.sh TOOLS OGEE
# Unpacks Kubernetes and Nomad into the folder TOOLS, so that no service is installed, and runs
# their tests. Needs Debian and micromamba, and uses sudo when not root.
set -euo pipefail
tools=$(realpath -m "$1")
if [ ! -e "$tools/complete" ]; then
    command -v micromamba >/dev/null || { echo "micromamba is missing; install it" >&2; exit 1; }
    micromamba create --quiet --yes --prefix "$tools/conda" --channel conda-forge \
        --override-channels kubernetes-server=1.34.3 kubernetes-client=1.34.3 nomad=1.11.3
    (cd "$tools" && apt-get download -qq etcd-server containerd runc)
    for package in "$tools"/*.deb; do dpkg -x "$package" "$tools"; done
    touch "$tools/complete"
fi
as_root=()
[ "$(id -u)" = 0 ] || as_root=(sudo -E)
for test in contract nomad kubernetes; do
    "${as_root[@]}" env PATH="$tools/conda/bin:$tools/usr/bin:$tools/usr/sbin:$PATH" \
        "$(dirname "$0")/$test.py" "$2"
done
