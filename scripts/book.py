#!/usr/bin/env python3
"""Builds the guide with mdBook: scripts/book.py FOLDER. `make book` calls it.

The guide links to documents and examples all over the repository. So the book keeps the layout of
the repository, and takes in every file that the guide leads to. Those documents become an appendix.
At the end, every link and anchor of the HTML is checked.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parents[1]
GUIDE = Path("docs/guide")
SUMMARY = GUIDE / "SUMMARY.md"


def local_links(page, pattern, text):
    """Yields the file and the anchor of each link that does not lead to the web."""
    for url in map(urlsplit, re.findall(pattern, text)):
        if not url.scheme:
            file = os.path.normpath(page.parent / unquote(url.path or page.name))
            yield Path(file), unquote(url.fragment)


def reachable_files():
    found = [SUMMARY]
    for page in found:
        if page.suffix != ".md":
            continue
        prose = re.sub(r"(?s)(`+).*?\1", "", (ROOT / page).read_text())
        for file, _ in local_links(page, r"\]\(([^)]+)\)", prose):
            if not (ROOT / file).is_file():
                sys.exit(f"book: {page} links to {file}, which is not a file; correct the link")
            if file not in found:
                found.append(file)
    return found


def gather(source):
    """Copies the book's files into `source`, and writes its table of contents."""
    summary = (ROOT / SUMMARY).read_text().replace("](", f"]({GUIDE}/") + "\n# Appendix\n\n"
    for file in sorted(reachable_files(), key=lambda file: (file.parent, file.name)):
        (source / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / file, source / file)
        if file.suffix == ".md" and f"]({file})" not in summary:
            title = re.search(r"(?m)^# (.*)", (ROOT / file).read_text())
            summary += f"- [{title[1] if title else file}]({file})\n"
    (source / "SUMMARY.md").write_text(summary)


def broken_links(book):
    pages = {page: page.read_text() for page in book.rglob("*.html")}
    for page, html in pages.items():
        for file, anchor in local_links(page, r'<(?:a|img)\b[^>]* (?:href|src)="([^"]*)"', html):
            if not file.is_file() or (anchor and f'id="{anchor}"' not in pages.get(file, "")):
                yield f"book: {page} has a broken link to {file}#{anchor}"


def main():
    if len(sys.argv) != 2:
        sys.exit("book: name one folder, or run: make book")
    if not shutil.which("mdbook"):
        sys.exit("book: mdbook is missing; run: cargo install --locked mdbook")
    # mdBook empties its destination, so that is never the caller's folder itself.
    book = Path(sys.argv[1]).resolve() / "book"
    with tempfile.TemporaryDirectory() as work:
        shutil.copy(ROOT / "docs/book.toml", work)
        gather(Path(work) / "src")
        if subprocess.run(["mdbook", "build", work, "--dest-dir", book]).returncode:
            sys.exit(1)
    # mdBook copies the first page here, where its relative links would lead nowhere.
    index = book / "index.html"
    index.write_text(f'<meta http-equiv="refresh" content="0; url={GUIDE}/README.html">\n')
    if broken := list(broken_links(book)):
        sys.exit("\n".join(broken))
    print(index)


if __name__ == "__main__":
    main()
