"""The layout of the source: its size, the earlier import paths, and libraries' private names."""

import ast
import importlib
import re
from pathlib import Path

import pytest

import thinwire
from thinwire import _compat

SOURCE = Path(thinwire.__file__).parent
#: Parsing only these statements saves seconds. ruff gives each of them lines of its own.
FROM_IMPORT = re.compile(r"^ *(from [\w.]+ import (?:\((?s:.*?)^ *\)|.*))", re.MULTILINE)


def test_the_top_level_stays_small():
    entries = {path.name for path in SOURCE.iterdir()} - {"py.typed", "__pycache__"}
    assert len(entries) <= 26


@pytest.mark.parametrize(("earlier", "present"), _compat._MOVED.items())
def test_an_earlier_path_gives_the_present_module(earlier, present):
    assert importlib.import_module(earlier) is importlib.import_module(present)


def test_a_module_in_a_moved_package_is_not_run_twice():
    earlier = importlib.import_module("thinwire.network.sealed.key")
    assert earlier is importlib.import_module("thinwire.network.tls.key")
    assert earlier.__name__ == "thinwire.network.tls.key"


def test_private_names_of_libraries_are_imported_in_the_files_of_internals_only():
    found = []
    for path in SOURCE.rglob("*.py"):
        for statement in FROM_IMPORT.findall(path.read_text(encoding="utf-8")):
            (node,) = ast.parse(statement).body
            if node.module.startswith(("thinwire", "__")):
                continue
            names = [*node.module.split("."), *(alias.name for alias in node.names)]
            if any(name.startswith("_") for name in names):
                found.append(path.name)
    assert {*found} == {"_torch_internals.py"}
