#!/bin/sh
# Runs a test as root, with the caller's tools and settings: scripts/as-root.sh COMMAND...
#
# Even `sudo -E` drops PATH and TMPDIR. HOME becomes root's: root's files in the caller's home would
# break the next `make demo`, and the caller's Chromium.
[ "$(id -u)" != 0 ] || exec "$@"
exec sudo -E -H env PATH="$PATH" TMPDIR="${TMPDIR:-/var/tmp}" \
    OGEE_MINIO="${OGEE_MINIO:-$HOME/.cache/ogee-minio}" \
    OGEE_MOTO="${OGEE_MOTO:-$HOME/.cache/ogee-moto}" \
    OGEE_PLAYWRIGHT="${OGEE_PLAYWRIGHT:-$HOME/.cache/ogee-playwright}" "$@"
