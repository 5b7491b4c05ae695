#!/bin/bash
# Runs a command with Kubernetes, Nomad and Ogee's image at hand:  platforms.sh TOOLS COMMAND...
# It unpacks them into the folder TOOLS, so that no service is installed. Needs Debian and
# micromamba, and uses sudo when not root. OGEE_IMAGE may name the image of a release. Otherwise the
# script packs one from the folder of OGEE_BIN.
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
        "$(dirname "$OGEE_BIN")" "$tools/dist" image
    OGEE_IMAGE=$(echo "$tools"/dist/*-image-*.tar)
fi
OGEE_IMAGE=$OGEE_IMAGE PATH=$tools/conda/bin:$tools/usr/bin:$tools/usr/sbin:$PATH exec "${@:2}"
