"""The layout of the source: circles of imports, and libraries' private names."""

import ast
import graphlib
import re
from pathlib import Path

import grimp

import thinwire

SOURCE = Path(thinwire.__file__).parent
#: Parsing only these statements saves seconds. ruff gives each of them lines of its own.
FROM_IMPORT = re.compile(r"^ *(from [\w.]+ import (?:\((?s:.*?)^ *\)|.*))", re.MULTILINE)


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
    assert {*found} == {"_torch_internals.py", "fsdp_internals.py"}


def test_the_tasks_import_each_other_in_no_circle_and_their_interface_knows_none_of_them():
    # Unlike the linter's, this graph has the imports under TYPE_CHECKING.
    graph = grimp.build_graph("thinwire", cache_dir=None)
    tasks = "thinwire.app.tasks"
    imports = {
        module: graph.find_modules_directly_imported_by(module)
        for module in graph.find_descendants(tasks)
    }
    graphlib.TopologicalSorter(imports).prepare()  # Its error names the files of a circle.
    for package in ("gpt", "pretrained", "vision"):
        assert not graph.find_shortest_chains(f"{tasks}.base", f"{tasks}.{package}")
