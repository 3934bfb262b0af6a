"""An mdBook preprocessor that adds the files outside docs/ that the manual links to.

Pages use relative links, which work in the repository. The book contains only docs/, so each linked file becomes a
chapter: Markdown files under repository/, and other files as listings under source/. A dead link fails the build.
"""

import json
import posixpath
import re
import sys
from pathlib import Path
from typing import Any

LINK = re.compile(r"\]\(([^()\s#:]+)(#[^()\s]*)?\)")
CODE_BLOCK = re.compile(r"(^```.*?^```)", re.MULTILINE | re.DOTALL)


def is_chapter(file: str) -> bool:
    """Returns true for the manual's own files. The internals are outside its table of contents."""
    return file.startswith("docs/") and not file.startswith("docs/internals/")


def path_in_book(file: str) -> str:
    """Maps a path in the repository to a path in the book."""
    if is_chapter(file):
        return file.removeprefix("docs/")
    return f"repository/{file}" if file.endswith(".md") else f"source/{file}.md"


def relink(file: str, text: str, linked: list[str]) -> str:
    """Points the links of a Markdown file into the book, and appends new targets outside docs/ to `linked`."""

    def replace(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(file), link[1]))
        if target.startswith("../") or not Path(target).exists():
            sys.exit(f"{file}: dead link to {link[1]}")
        if not is_chapter(target) and target not in linked:
            linked.append(target)
        relative = posixpath.relpath(path_in_book(target), posixpath.dirname(path_in_book(file)) or ".")
        return f"]({relative}{link[2] or ''})"

    parts = CODE_BLOCK.split(text)
    parts[::2] = [LINK.sub(replace, prose) for prose in parts[::2]]
    return "".join(parts)


def listing(file: str) -> str:
    """Shows a file, or the names in a directory, as a code block."""
    path = Path(file)
    text = "\n".join(sorted(entry.name for entry in path.iterdir())) if path.is_dir() else path.read_text("utf-8")
    fence = "`" * max([3] + [len(run) + 1 for run in re.findall("`+", text)])
    return f"# `{file}`\n\n{fence}{path.suffix[1:] or 'text'}\n{text.rstrip()}\n{fence}\n"


def chapter(name: str, number: list[int], path: str | None, content: str, children: list[Any]) -> dict[str, Any]:
    """Creates a chapter. The sidebar hides its number, but derives the nesting from it."""
    return {
        "Chapter": {
            "name": name,
            "content": content,
            "number": number,
            "sub_items": children,
            "path": path,
            "source_path": path,
            "parent_names": [],
        }
    }


def relink_chapters(items: list[Any], linked: list[str]) -> None:
    for item in items:
        if isinstance(item, dict) and (page := item.get("Chapter")):
            page["content"] = relink(f"docs/{page['path']}", page["content"], linked)
            relink_chapters(page["sub_items"], linked)


def main() -> None:
    # mdBook first asks whether a renderer is supported.
    if sys.argv[1:2] == ["supports"]:
        return
    _, book = json.load(sys.stdin.buffer)
    linked: list[str] = []
    relink_chapters(book["items"], linked)
    documents, sources = {}, {}
    # The list grows during the loop, because linked documents have links of their own.
    for file in linked:
        if file.endswith(".md"):
            documents[file] = relink(file, Path(file).read_text("utf-8"), linked)
        else:
            sources[file] = listing(file)
    book["items"].append({"PartTitle": "Repository"})
    for number, (title, pages) in enumerate([("Documents", documents), ("Source files", sources)], len(book["items"])):
        children = [
            chapter(file, [number, index], path_in_book(file), pages[file], [])
            for index, file in enumerate(sorted(pages), 1)
        ]
        book["items"].append(chapter(title, [number], None, "", children))
    json.dump(book, sys.stdout)


if __name__ == "__main__":
    main()
