"""Check that a leading underscore means that no other file uses the name: part of ``make lint``.

ruff's SLF001 finds ``other._member``. This script finds what ruff can't: imports of a private name
within the package, private members that a subclass in another file shares, and private files.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[1]
#: Tests are left out, since they may look inside and replace what they can't run.
_FOLDERS = ("src", "benchmarks", "examples", "scripts")
#: The manual tells subclasses of ``Codec`` and ``Transport`` to implement these public hooks.
_HOOKS = {"_encode_rows", "_decode_rows", "_encode_all", "_decode_all", "_send"}
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.startswith("__") and name not in _HOOKS


def may_have_underscore(stem: str) -> bool:
    """Return whether a file is one of the few whose names begin with an underscore."""
    return stem.endswith("_internals")


def list_imports(tree: ast.Module) -> Iterator[tuple[str, ast.alias]]:
    """Yield the module and the name of each import from this project."""
    for node in ast.walk(tree):
        if not isinstance(node, ast.ImportFrom) or node.module is None:
            continue
        if node.module.partition(".")[0] in ("thinwire", *_FOLDERS):
            yield from ((node.module, alias) for alias in node.names)


def list_members(cls: ast.ClassDef) -> set[str]:
    """Return the private names that a class defines, or uses on ``self`` and ``cls``."""
    names = {node.name for node in cls.body if isinstance(node, _FUNCTIONS)}
    for node in cls.body:
        if isinstance(node, ast.Assign):
            names.update(map(ast.unparse, node.targets))
        elif isinstance(node, ast.AnnAssign):
            names.add(ast.unparse(node.target))
    for node in ast.walk(cls):
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) in ("self", "cls"):
            names.add(node.attr)
    return set(filter(is_private, names))


def find_class(
    trees: dict[str, ast.Module], module: str, name: str
) -> tuple[str, ast.ClassDef] | None:
    """Follow imports to the module and the definition of the class that ``module`` calls ``name``.

    Returns None for the class of a library.
    """
    if module not in trees:
        return None
    for node in trees[module].body:
        if isinstance(node, ast.ClassDef) and node.name == name:
            return module, node
    first, _, rest = name.partition(".")
    for source, alias in list_imports(trees[module]):
        if (alias.asname or alias.name) == first:
            if rest:
                return find_class(trees, f"{source}.{alias.name}", rest)
            return find_class(trees, source, alias.name)
    return None


def list_bases(
    trees: dict[str, ast.Module], module: str, cls: ast.ClassDef
) -> Iterator[tuple[str, ast.ClassDef]]:
    """Yield the direct and indirect bases of a class that this project defines."""
    for expression in cls.bases:
        base = find_class(trees, module, ast.unparse(expression).partition("[")[0])
        if base is not None and base[1] is not cls:
            yield base
            yield from list_bases(trees, *base)


def find_faults(root: Path) -> Iterator[str]:
    """Yield a line for each place below ``root`` that breaks the rule."""
    paths = {}
    for folder in _FOLDERS:
        for path in sorted((root / folder).rglob("*.py")):
            dotted = ".".join(path.relative_to(root).with_suffix("").parts)
            paths[dotted.removeprefix("src.").removesuffix(".__init__")] = path
    trees = {module: ast.parse(path.read_bytes()) for module, path in paths.items()}
    for module, path in paths.items():
        file = path.relative_to(root)
        if is_private(path.stem) and not may_have_underscore(path.stem):
            yield f"{file}: the name of a file has no leading underscore"
        for source, alias in list_imports(trees[module]):
            if is_private(alias.name) and not may_have_underscore(alias.name):
                yield f"{file}:{alias.lineno}: {alias.name} is private to {source}"
        classes = [node for node in ast.walk(trees[module]) if isinstance(node, ast.ClassDef)]
        for cls in classes:
            for source, base in list_bases(trees, module, cls):
                if source != module:
                    for name in sorted(list_members(cls) & list_members(base)):
                        yield f"{file}:{cls.lineno}: {base.name}.{name} is private to {source}"


if __name__ == "__main__":
    faults = list(find_faults(ROOT))
    if faults:
        sys.exit("\n".join([*faults, "Drop the underscore of a name that another file needs."]))
