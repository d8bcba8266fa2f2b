"""The page of JSON keys agrees with the top-level keys that the commands write.

The commands run once, on the built-in GPT. A key that only other models, options or commands give
must at least be spelled in the code that builds its record.
"""

from __future__ import annotations

import ast
import fnmatch
import importlib
import inspect
import json
from typing import Any

import pytest

from scripts.json_keys import RECORDS, read_entries
from tests import forks

pytestmark = pytest.mark.long

Outputs = dict[str, list[dict[str, Any]]]

TINY = "--quick --model.dim=32 --model.context=32 --link.rate=1gbit --link.latency=0"
#: The commands by the names of their records. ``run`` is the folder of a complete run.
COMMANDS = {
    "inspect": "inspect run",
    "eval": "eval run text.txt",
    "report": "report run",
    "data": "data text.txt",
    "plan": f"plan {TINY}",
    "doctor": f"doctor {TINY}",
    "convert": "convert sft.yaml",
    "selftest": "selftest",
    "check": "check --spec bf16",
    "bench_codecs": "bench codecs --sizes 64k --codecs int4 --rounds 1",
}
#: These name the unit in which a batch is counted.
TASKS = [
    "app.tasks.vision.task",
    "app.tasks.pretrained.task",
    "app.tasks.pretrained.preferences.task",
]
#: The modules that add keys to a record, beside those that have its docstrings.
OTHER_WRITERS = {
    "summary": ["app.train.conclusion", "app.tasks.batches", *TASKS],
    "link": ["app.train.report.traffic", "data_parallel.averager"],
    "metrics": ["app.tasks.pretrained.preferences.loss", "pipeline.pipeline", *TASKS],
    "times": ["app.train.report.journal"],
    "plan": ["app.cli.plan_finetune"],
    "chat": ["app.generate.generate"],
    "failure": ["app.launch.local.supervisor"],
    "pipeline_row": ["app.tools.bench.pipeline.runs", "app.tools.bench.link_command"],
}


@pytest.fixture(scope="module")
def outputs(tmp_path_factory: pytest.TempPathFactory) -> Outputs:
    """Run the commands, and return the JSON objects that they write, by the names of records."""
    folder = tmp_path_factory.mktemp("json")
    (folder / "text.txt").write_text("Some words of a text, again and again.\n" * 40)
    (folder / "sft.yaml").write_text("model_name_or_path: a/b\ndataset_name: c/d\nuse_peft: true\n")

    def run_command(line: str, code: int = 0) -> Any:
        return json.loads(forks.done(*line.split(), "--json", cwd=folder, code=code).stdout)

    def read_file(name: str) -> Any:
        return json.loads((folder / name).read_text())

    def read_lines(name: str) -> list[Any]:
        return [json.loads(line) for line in (folder / name).read_text().splitlines()]

    run_command(f"train {TINY} --steps=2 --forward=delta(int4) --compare --out=compared")
    (folder / "compared/compressed").rename(folder / "run")
    printed = {name: [run_command(line)] for name, line in COMMANDS.items()}
    summary = read_file("run/summary.json")
    return printed | {
        "summary": [summary],
        "link": summary["links"] + summary["control"],
        "cache": summary["references"],
        "metrics": read_lines("run/metrics.jsonl"),
        "times": read_lines("run/times.jsonl"),
        "scores": read_lines("run/scores.jsonl"),
        "comparison": [read_file("compared/comparison.json")],
        "run": [read_file("run/run.json")],
        "manifest": [read_file("run/rank-0/step-00000002/manifest.json")["manifest"]],
        "failure": [run_command("train --steps=none-such", code=2)],
    }


def list_documented_keys(name: str) -> list[str]:
    return [key for entry in read_entries(RECORDS[name]) for key in entry.keys]


def list_spelled_keys(name: str) -> set[str]:
    """Return the strings, fields and keyword arguments in the modules that build a record."""
    modules = [source.partition(":")[0] for source in RECORDS[name].sources]
    spelled = set()
    for module in modules + OTHER_WRITERS.get(name, []):
        source = inspect.getsource(importlib.import_module(f"thinwire.{module}"))
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                spelled.add(node.value)
            elif isinstance(node, ast.AnnAssign):
                spelled.add(ast.unparse(node.target))
            elif isinstance(node, ast.keyword) and node.arg:
                spelled.add(node.arg)
    return spelled


def test_every_written_key_is_on_the_page(outputs: Outputs) -> None:
    missing = []
    for name, objects in outputs.items():
        assert objects, name
        keys = set().union(*objects)
        for pattern in list_documented_keys(name):
            keys -= set(fnmatch.filter(keys, pattern))
        missing += [f"{name}: {key}" for key in sorted(keys)]
    assert missing == [], "describe these keys in the docstrings that scripts/json_keys.py names"


def test_every_key_on_the_page_is_written(outputs: Outputs) -> None:
    unwritten = []
    for name in RECORDS:
        keys = list_spelled_keys(name).union(*outputs.get(name, []))
        for pattern in list_documented_keys(name):
            prefix = pattern.removesuffix("_*")  # The code joins it with the name of a metric.
            if prefix not in keys and not fnmatch.filter(keys, pattern):
                unwritten.append(f"{name}: {pattern}")
    assert unwritten == []
