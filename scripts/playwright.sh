#!/bin/bash
# Installs Playwright, which drives Chromium in the console's tests, into a virtual environment of
# its own (OGEE_PLAYWRIGHT, or ~/.cache/ogee-playwright). axe-core, which checks the accessibility
# of the pages, goes there too. Does nothing when these versions are there.
set -euo pipefail

version=1.66.1
axe_version=4.14.2
venv=${OGEE_PLAYWRIGHT:-$HOME/.cache/ogee-playwright}
if ! grep -qsF "axe v$axe_version" "$venv/axe.min.js"; then
    mkdir -p "$venv"
    archive=$(cd "$venv" && npm pack --silent "axe-core@$axe_version")
    tar -xzf "$venv/$archive" -C "$venv" --strip-components=1 package/axe.min.js
    rm "$venv/$archive"
fi
compgen -G "$venv/lib/*/site-packages/playwright-$version.dist-info" >/dev/null && exit 0
# The test imports it into the system's Python, so its compiled modules must fit that.
/usr/bin/python3 -c 'import venv, ensurepip' 2>/dev/null ||
    { echo "playwright.sh: python3-venv is missing; run: make deps" >&2; exit 1; }
/usr/bin/python3 -m venv "$venv"
"$venv/bin/pip" install --quiet --disable-pip-version-check "playwright==$version"
