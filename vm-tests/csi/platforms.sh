#!/bin/bash
# `make test-all ONLY=csi`:  platforms.sh TOOLS OGEE
# Unpacks Kubernetes and Nomad into the folder TOOLS, so that no service is installed, and runs
# their tests. Needs Debian and micromamba, and uses sudo when not root.
# OGEE_IMAGE may name the image of a release. Otherwise this packs one from the folder of OGEE.
set -euo pipefail
tools=$(realpath -m "$1")
if [ ! -e "$tools/complete-with-helm" ]; then
    command -v micromamba >/dev/null || { echo "micromamba is missing; install it" >&2; exit 1; }
    micromamba create --quiet --yes --prefix "$tools/conda" --channel conda-forge \
        --override-channels kubernetes-server=1.34.3 kubernetes-client=1.34.3 nomad=1.11.3 \
        kubernetes-helm=4.2.0
    (cd "$tools" && apt-get download -qq etcd-server containerd runc)
    for package in "$tools"/*.deb; do dpkg -x "$package" "$tools"; done
    touch "$tools/complete-with-helm"
fi
as_root=()
[ "$(id -u)" = 0 ] || as_root=(sudo -E)
if [ -z "${OGEE_IMAGE:-}" ]; then
    "${as_root[@]}" rm -rf "$tools/dist"
    "${as_root[@]}" env PATH="$PATH" TRIAL=1 "$(dirname "$0")/../../scripts/pack.sh" \
        "$(dirname "$2")" "$tools/dist" image
    OGEE_IMAGE=$(echo "$tools"/dist/*-image-*.tar)
fi
run() {
    "${as_root[@]}" env PATH="$tools/conda/bin:$tools/usr/bin:$tools/usr/sbin:$PATH" \
        "$(dirname "$0")/$1.py" "${@:2}"
}
for test in contract nomad enrollment; do run $test "$2"; done
for test in image kubernetes; do run $test "$2" "$(realpath "$OGEE_IMAGE")"; done
