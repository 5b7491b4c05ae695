#!/bin/bash
# Installs Playwright, which drives Chromium in the console's test, into a virtual environment of
# its own (OGEE_PLAYWRIGHT, or ~/.cache/ogee-playwright). Does nothing when this version is there.
set -euo pipefail

version=1.66.1
venv=${OGEE_PLAYWRIGHT:-$HOME/.cache/ogee-playwright}
compgen -G "$venv/lib/*/site-packages/playwright-$version.dist-info" >/dev/null && exit 0
# The test imports it into the system's Python, so its compiled modules must fit that.
/usr/bin/python3 -c 'import venv, ensurepip' 2>/dev/null ||
    { echo "playwright.sh: python3-venv is missing; run: make deps" >&2; exit 1; }
/usr/bin/python3 -m venv "$venv"
"$venv/bin/pip" install --quiet --disable-pip-version-check "playwright==$version"
