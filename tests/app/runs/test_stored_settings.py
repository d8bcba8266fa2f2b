"""The settings with which a stored run is resumed, evaluated or asked for text."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from thinwire.app.config import by_name, spelling
from thinwire.app.config.config import ConfigError
from thinwire.app.planning.resolve.resuming import load_to_resume
from thinwire.app.runs.inference_settings import load_to_evaluate, load_to_generate

REPLICAS = {"nproc": 4, "parallel.data": 2, "parallel.sync_every": 5, "pipeline.stages": 2}
CUT = {"nproc": 2, "pipeline.stages": 2, "pipeline.cuts": "1"}


def stored(folder: Path, values: dict[str, Any]) -> Path:
    (folder / "config.toml").write_text(spelling.to_toml(by_name.build(values)))
    return folder


def test_text_is_generated_by_one_replica_with_a_process_for_each_stage(tmp_path: Path) -> None:
    config = load_to_generate(stored(tmp_path, REPLICAS), {})
    assert (config.processes, config.num_stages, config.parallel.data) == (2, 2, 1)
    assert config.parallel.sync_every is None


def test_text_is_generated_in_as_many_stages_as_processes_are_given(tmp_path: Path) -> None:
    config = load_to_generate(stored(tmp_path, CUT), {"nproc": 3})
    assert (config.num_stages, config.pipeline.cuts) == (3, None)


@pytest.mark.parametrize("read", [load_to_evaluate, load_to_generate])
def test_the_codecs_that_a_run_chose_itself_are_used_again(tmp_path: Path, read) -> None:
    plan = {"forward": "int4", "backward": "bf16", "edges": None}
    (tmp_path / "run.json").write_text(json.dumps({"plan": plan}))
    found = read(stored(tmp_path, CUT | {"plan.auto": "forward backward"}), {}).plan
    assert (found.forward, found.backward, found.auto) == ("int4", "bf16", "")


def test_other_data_is_evaluated_with_the_classes_of_the_trained_model(tmp_path: Path) -> None:
    (tmp_path / "model").mkdir()
    (tmp_path / "model/config.json").write_text(json.dumps({"id2label": {"1": "a", "0": "b"}}))
    run = {"model.kind": "classifier", "model.path": "a/model", "data.path": "old.csv"}
    assert load_to_evaluate(stored(tmp_path, run), {"data.path": "new.csv"}).data.classes == (
        "b",
        "a",
    )


def test_a_resumed_run_with_one_replica_has_no_local_steps(tmp_path: Path) -> None:
    config = load_to_resume(stored(tmp_path, REPLICAS), {"parallel.data": 1}, None)
    assert config.parallel.sync_every is None


@pytest.mark.parametrize("given", [{"nproc": 3}, {"pipeline.stages": 4}, {"parallel.pipeline": 3}])
def test_a_resumed_run_with_other_stages_forgets_its_cuts(tmp_path: Path, given) -> None:
    assert load_to_resume(stored(tmp_path, CUT), {}, None).pipeline.cuts is not None
    assert load_to_resume(tmp_path, given, None).pipeline.cuts is None


def test_a_resumed_run_refuses_another_chat_template(tmp_path: Path) -> None:
    (tmp_path / "new.jinja").write_text("{% for m in messages %}{{ m.content }}{% endfor %}")
    run = {"model.kind": "causal-lm", "model.path": "a/model", "data.path": "a.jsonl"}
    with pytest.raises(ConfigError, match="not the template of the run"):
        load_to_resume(
            stored(tmp_path, run), {"data.chat_template": str(tmp_path / "new.jinja")}, None
        )
