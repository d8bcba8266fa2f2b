"""The Python of the manual, as files that can be run: its blocks, and the plugins it links to."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from types import ModuleType

from thinwire.app.config import plugins

ROOT = Path(__file__).parents[1]
DOCS = ROOT / "docs"
PLUGINS = ROOT / "examples" / "plugins"


def blocks(document: str, language: str = "python") -> list[str]:
    """The blocks of a document in a language, in order."""
    (page,) = DOCS.rglob(document) if "/" not in document else [DOCS / document]
    text = page.read_text(encoding="utf-8")
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.S | re.M)


def block(document: str, name: str) -> str:
    """The Python that registers ``name``: a block of the document, or an example beside it."""
    example = PLUGINS / f"{name}.py"
    if example.exists():
        return example.read_text(encoding="utf-8")
    (code,) = [code for code in blocks(document) if re.search(rf'register_\w+\("{name}"\)', code)]
    return code


def loaded(name: str, folder: Path) -> ModuleType:
    """The plugin that registers ``name``, loaded from a file in ``folder``."""
    path = folder / f"{name}.py"
    path.write_text(block("plugins.md", name), encoding="utf-8")
    assert plugins.load(path) == [name]
    return next(m for m in sys.modules.values() if getattr(m, "__file__", None) == str(path))
