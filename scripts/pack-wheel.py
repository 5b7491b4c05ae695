#!/usr/bin/python3
"""Makes a wheel of finished files: pack-wheel.py PROJECT VERSION TAG FOLDER OUT LICENCE...

PROJECT has the pyproject.toml. Its own backend would compile the native module a second time.
"""

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

source, version, tag, folder, out, *licences = sys.argv[1:]
project = tomllib.loads(Path(source, "pyproject.toml").read_text())["project"]
fields = {"name": "Name", "description": "Summary", "license": "License",
          "requires-python": "Requires-Python"}
if unknown := project.keys() - fields.keys() - {"dynamic"}:
    sys.exit(f"pack-wheel: {source}/pyproject.toml has keys that this script must learn: {unknown}")

info = Path(folder, f"{project['name'].replace('-', '_')}-{version}.dist-info")
info.mkdir()
lines = "".join(f"{field}: {project[key]}\n" for key, field in fields.items())
(info / "METADATA").write_text(f"Metadata-Version: 2.1\nVersion: {version}\n{lines}")
is_pure = "true" if tag.endswith("-any") else "false"
(info / "WHEEL").write_text(
    f"Wheel-Version: 1.0\nGenerator: ogee\nRoot-Is-Purelib: {is_pure}\nTag: {tag}\n")
for licence in licences:
    shutil.copy(licence, info)
subprocess.run([sys.executable, "-m", "wheel", "pack", "--dest-dir", out, folder],
               check=True, stdout=subprocess.DEVNULL)
