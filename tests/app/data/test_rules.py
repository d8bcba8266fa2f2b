"""The switches of ``data.rules``."""

from __future__ import annotations

import ast
import dataclasses
from pathlib import Path

from thinwire.app.data import rules


def compares_rules(node: ast.AST) -> bool:
    if isinstance(node, ast.Compare):
        operands = [node.left, *node.comparators]
    elif isinstance(node, ast.Call) and getattr(node.func, "id", None) in ("min", "max"):
        operands = node.args
    else:
        return False
    names = [ast.unparse(one) for one in operands if not isinstance(one, ast.Constant)]
    return any(name.lower().removesuffix("']").split(".")[-1] == "rules" for name in names)


def test_no_other_source_file_compares_the_number() -> None:
    own = Path(rules.__file__)
    found = set()
    for file in own.parents[2].rglob("*.py"):
        source = file.read_text(encoding="utf-8")
        if "rules" in source.lower() and any(map(compares_rules, ast.walk(ast.parse(source)))):
            found.add(file)
    assert found == {own}, "add a switch to data/rules.py instead"


def test_the_first_rules_have_no_switch_on_and_a_new_run_has_all() -> None:
    assert not any(dataclasses.astuple(rules.switches(1)))
    assert all(dataclasses.astuple(rules.switches(rules.RULES)))
