"""A hook of MkDocs: the README is the site's first page, and linked files outside docs/ come along.

The pages thus keep links that work in the repository.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

_ROOT = Path(__file__).resolve().parents[1]
_LINK = re.compile(r"(?<=\]\()(?!https?:|#)[^)#\s]+")


def _uri(path: Path) -> str:
    """Return a file's place in the site; code and data become text, which browsers show."""
    if path == _ROOT / "README.md":
        return "index.md"
    if path.is_relative_to(_ROOT / "docs"):
        return path.relative_to(_ROOT / "docs").as_posix()
    is_shown = path.suffix in (".md", ".png", ".svg", ".json", ".txt")
    return f"repository/{path.relative_to(_ROOT).as_posix()}{'' if is_shown else '.txt'}"


def on_files(files: Files, config: MkDocsConfig) -> Files:
    waiting = [_ROOT / "README.md", *(_ROOT / "docs").rglob("*.md")]
    for path in waiting:
        if path.is_file() and files.get_file_from_path(_uri(path)) is None:
            files.append(File.generated(config, _uri(path), abs_src_path=str(path)))
        if path.suffix == ".md" and path.is_file():
            links = _LINK.findall(path.read_text(encoding="utf-8"))
            waiting += {(path.parent / link).resolve() for link in links} - {*waiting}
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    source, folder = Path(page.file.abs_src_path).parent, Path(page.file.src_uri).parent

    def moved(link: re.Match[str]) -> str:
        if not (target := (source / link[0]).resolve()).is_file():
            return link[0]  # code, or a broken link that MkDocs reports
        return Path(os.path.relpath(_uri(target), folder)).as_posix()

    return _LINK.sub(moved, markdown)
