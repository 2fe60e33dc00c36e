#!/usr/bin/env python3
"""collect.py DIRECTORY SOURCE_URL: copies the pages of the manual into the layout of mdBook. docs/README.md is their table of contents."""

import os
import re
import shutil
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
CONTENTS = DOCS / "README.md"
DECISIONS = DOCS / "decisions/README.md"
LINK = re.compile(r"\[([^]]*)\]\(([^)\s]+)\)")
# Code comes first, so that a link in it stays as it is.
CODE_OR_TARGET = re.compile(r"(?s)```.*?```|`[^`\n]*`|\]\((?![a-z]+:)([^)\s#]+)([^)\s]*)\)")


def in_book(file: Path) -> Path:
    """The place of a file of the repository in the book."""
    path = file.relative_to(DOCS if file.is_relative_to(DOCS) else ROOT)
    return path.with_name("index.md") if path.name == "README.md" else path


def table_of_contents() -> tuple[str, list[Path]]:
    """SUMMARY.md, and the pages in it."""
    lines = ["[Contents](index.md)"]
    pages = [CONTENTS]

    def add(indent: str, title: str, page: Path) -> None:
        lines.append(f"{indent}- [{title}]({in_book(page)})")
        pages.append(page)

    for line in CONTENTS.read_text().splitlines():
        if line.startswith("## "):
            lines.append(f"\n{line[1:]}\n")
        elif line.startswith("- ") and (link := LINK.match(line, 2)):
            add("", link[1], (DOCS / link[2]).resolve())

            if pages[-1] == DECISIONS:
                for title, name in LINK.findall(DECISIONS.read_text()):
                    if name[0].isdigit():
                        add("  ", title, DECISIONS.with_name(name))
    return "\n".join(lines) + "\n", pages


def with_book_links(page: Path, included: set[Path], source_url: str) -> str:
    def replace(match: re.Match[str]) -> str:
        if match[1] is None:
            return match[0]

        target = (page.parent / match[1]).resolve()
        for file in (target, target / "README.md"):
            if file in included:
                return f"]({os.path.relpath(in_book(file), in_book(page).parent)}{match[2]})"
        return f"]({source_url}/{target.relative_to(ROOT)}{match[2]})"

    return CODE_OR_TARGET.sub(replace, page.read_text())


def main(directory: str, source_url: str) -> None:
    summary, pages = table_of_contents()
    if unlisted := set(DOCS.rglob("*.md")) - set(pages):
        sys.exit(f"docs/README.md does not list {', '.join(sorted(str(page.relative_to(DOCS)) for page in unlisted))}")

    book = Path(directory)
    shutil.copytree(DOCS / "images", book / "images")
    (book / "SUMMARY.md").write_text(summary)

    included = {*pages, *DOCS.glob("images/*")}
    for page in pages:
        copy = book / in_book(page)
        copy.parent.mkdir(exist_ok=True, parents=True)
        copy.write_text(with_book_links(page, included, source_url.rstrip("/")))


if __name__ == "__main__":
    main(*sys.argv[1:])
