#!/usr/bin/env python3
"""Lists the code of others in a release: sbom.py SBOM NOTICES

SBOM gets a CycloneDX file, and NOTICES the licence texts that must accompany the program.
`cargo tree` chooses the crates, because `cargo metadata` adds the features of tests.
"""

import json
import re
import subprocess
import sys
import tomllib
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LICENCE_FILE = re.compile(r"licen[cs]e|copying|copyright|notice", re.IGNORECASE)


def cargo(line):
    return subprocess.check_output(["cargo", "--locked", *line.split()], cwd=ROOT, text=True)


def component(kind, name, version, licence):
    return {"type": "library", "name": name, "version": version,
            "purl": f"pkg:{kind}/{name}@{version.replace('+', '%2B')}",
            "licenses": [{"expression": re.sub(" */ *", " OR ", licence)}]}


def crates():
    """Yields each linked crate with its licence texts, also those of C code that it bundles."""
    tree = cargo("tree -p ogee-cli -p ogee-c -p ogee-python -e normal,no-proc-macro --prefix none")
    linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
    locked = tomllib.loads((ROOT / "Cargo.lock").read_text())["package"]
    sums = {(crate["name"], crate["version"]): crate.get("checksum") for crate in locked}
    metadata = json.loads(cargo("metadata --format-version 1 --filter-platform host-tuple"))
    for crate in metadata["packages"]:
        key = crate["name"], crate["version"]
        if key in linked and crate["source"]:
            files = sorted(Path(crate["manifest_path"]).parent.rglob("*"))
            texts = [file.read_text(errors="replace") for file in files
                     if LICENCE_FILE.match(file.name) and file.suffix != ".rs" and file.is_file()]
            hashes = {"hashes": [{"alg": "SHA-256", "content": sums[key]}]}
            yield component("cargo", *key, crate["license"]) | hashes, texts


def console_libraries():
    """Yields the rows of the table in console/vendor. Each file begins with its licence."""
    folder = ROOT / "console/vendor"
    table = (folder / "README.md").read_text()
    for file in sorted(folder.glob("*.js")):
        row = re.search(rf"\| `{file.name}` \| (\S+) (\S+) \| (\S+) \|", table)
        yield component("npm", *row.groups()), [file.read_text().split("*/")[0].lstrip("/*!")]


def main(sbom, notices):
    found = [*crates(), *console_libraries()]
    ours = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]
    ogee = component("generic", "ogee", ours["version"], ours["license"]) | {"type": "application"}
    Path(sbom).write_text(json.dumps({
        "bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1,
        "metadata": {"component": ogee}, "components": [part for part, _ in found]}, indent=1))

    users = defaultdict(set)
    with open(notices, "w", encoding="utf-8") as out:
        print("Ogee contains these libraries. The licence files of their sources follow.\n", file=out)
        for part, texts in found:
            print(part["name"], part["version"], part["licenses"][0]["expression"], file=out)
            for text in texts:
                users[text.strip()].add(part["name"])
        for text, names in users.items():
            print(f"\n==== {', '.join(sorted(names))}\n\n{text}", file=out)


if __name__ == "__main__":
    main(*sys.argv[1:])
