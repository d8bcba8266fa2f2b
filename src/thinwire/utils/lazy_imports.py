"""Lets a package list the names that it imports on first use only once, for type checkers."""

from __future__ import annotations

import ast
from pathlib import Path


def read_homes(file: str) -> dict[str, str]:
    """Return the module of each name that the first ``if TYPE_CHECKING:`` of a file imports."""
    statements = ast.parse(Path(file).read_bytes()).body
    block = next(node for node in statements if isinstance(node, ast.If))
    imports = (node for node in block.body if isinstance(node, ast.ImportFrom))
    return {alias.name: str(node.module) for node in imports for alias in node.names}
