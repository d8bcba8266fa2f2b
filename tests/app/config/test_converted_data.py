"""The data sets in files of axolotl, TRL and the alignment handbook keep their meanings."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from thinwire.app.config import foreign

AXOLOTL = {"base_model": "a/model"}
TRL = {"model_name_or_path": "a/model"}
CHATS = {"path": "a/set", "type": "chat_template"}


@pytest.fixture
def converted(tmp_path: Path):
    def convert(content: dict[str, Any]) -> dict[str, Any]:
        (tmp_path / "a.yml").write_text(yaml.safe_dump(content, sort_keys=False))
        return foreign.convert(tmp_path / "a.yml")[0]

    return convert


def test_a_number_of_validation_rows_is_not_trained_on(converted) -> None:
    values = converted(AXOLOTL | {"datasets": [CHATS], "val_set_size": 50})
    assert values["data.path"] == "a/set#train[:-50]"
    assert values["data.validation"] == "a/set#train[-50:]"


def test_the_fields_of_a_custom_prompt_become_columns_with_the_answer_last(converted) -> None:
    fields = {"field_instruction": "ask", "field_input": "about", "field_output": "say"}
    values = converted(AXOLOTL | {"datasets": [{"path": "a/set", "type": fields}]})
    assert (values["data.text"], values["data.loss"]) == ("ask,about,say", "assistant")


def test_all_tokens_of_a_pretraining_data_set_count(converted) -> None:
    values = converted(AXOLOTL | {"pretraining_dataset": "a/set", "max_steps": 5})
    assert values["data.path"] == "a/set#train"
    assert (values["data.loss"], values["data.long_texts"]) == ("all", "split")


@pytest.mark.parametrize(("strategy", "held_out"), [("steps", "a/one#test,a/two#test"), ("no", 0)])
def test_a_mixer_takes_a_share_of_each_training_split(converted, strategy, held_out) -> None:
    mixer = {"a/one": 1.0, "a/two": 0.25}
    values = converted(TRL | {"dataset_mixer": mixer, "eval_strategy": strategy})
    assert values["data.path"] == "a/one#train,a/two#train[:25%]"
    assert values["data.validation"] == held_out


def test_a_data_set_of_weight_zero_is_left_out_of_a_mixture(converted) -> None:
    mixture = {"datasets": [{"id": "a/one", "weight": 0}, {"id": "a/two", "config": "en"}]}
    assert converted(TRL | {"dataset_mixture": mixture})["data.path"] == "a/two/en#train"


def test_fractions_become_the_shares_of_a_mix(converted) -> None:
    sets = [{"path": "a/one", "fraction": 0.75}, {"path": "a/two", "fraction": 0.25}]
    values = converted(TRL | {"datasets": sets})
    pairs = [entry.rpartition(":") for entry in values["data.mix"]]
    shares = {path: float(share) for path, _, share in pairs}
    assert shares == {"a/one#train": 0.75, "a/two#train": 0.25}
    assert "data.path" not in values


def test_trl_trains_on_its_text_field_and_validates_on_its_test_split(converted) -> None:
    options = {"dataset_name": "a/set", "dataset_text_field": "body", "eval_strategy": "epoch"}
    values = converted(TRL | options | {"dataset_test_split": "dev"})
    assert (values["data.text"], values["data.validation"]) == ("body", "a/set#dev")
