#!/bin/bash
# Installs MinIO from conda-forge into OGEE_MINIO, or ~/.cache/ogee-minio, unless it is there.
# moto lists versions wrongly, so the tests of versions, locks and restricted users need it.
#
#   minio.sh              install it
#   minio.sh COMMAND...   run the command with a new server; see s3-servers.sh
set -euo pipefail

prefix=${OGEE_MINIO:-$HOME/.cache/ogee-minio}
if [ $# -gt 0 ]; then
    [ -e "$prefix/complete" ] || { echo "minio.sh: MinIO is missing; run: make deps" >&2; exit 1; }
    exec "$(dirname "$0")/s3-servers.sh" run "$prefix" minio "$@"
fi
[ ! -e "$prefix/complete" ] || exit 0
if ! installer=$(command -v micromamba || command -v mamba || command -v conda); then
    echo "minio.sh: without micromamba, mamba or conda, the tests that need MinIO are skipped" >&2
    exit 0
fi
"$installer" create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge \
    minio-server=2025.01.20.14.49.07 minio-client=2025.08.13.08.35.41
touch "$prefix/complete"
