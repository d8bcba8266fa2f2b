"""The defaults of ``thinwire finetune`` are those of docs/guides/fine-tuning.md."""

from __future__ import annotations

import dataclasses
import functools
import json
from pathlib import Path
from typing import Any

import pytest

from tests.app.planning import recipes, test_arrangements
from tests.models import saved
from thinwire.app.cli.finetune_line import make_recipe
from thinwire.app.config import by_name
from thinwire.app.config.choices import Arrangement, Recipe
from thinwire.app.config.given import Given
from thinwire.app.config.requests import ArrangeRequest
from thinwire.app.jobs.arrange import _find_best
from thinwire.app.planning.arrange.candidates import Constraints
from thinwire.app.planning.arrange.fitting import SizedRun
from thinwire.app.planning.arrange.search import Search
from thinwire.app.planning.resolve.preset import _choose_result, _choose_steps


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> str:
    return saved.save(tmp_path_factory.mktemp("model"), max_position_embeddings=8192)


def defaults(model: str, data: str | Path, given: dict[str, Any] | None = None) -> dict[str, Any]:
    paths = {"model.path": model, "data.path": str(data), "out": "run", "device": "cpu"}
    recipe = make_recipe(Given(paths | (given or {}), arrange="auto"), None, 1)
    return {**recipe.others, **recipe.settings}


def of_steps(samples: int, given: dict[str, Any]) -> dict[str, Any]:
    """Return the defaults that follow from the number of samples, without writing so many."""
    recipe = Recipe(samples=samples).defer_to(given)
    return _choose_steps(by_name.build(given), Given(given), recipe, 1)[0].settings


@pytest.fixture(scope="module")
def of_chats(model: str, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return defaults(model, saved.chats(tmp_path_factory.mktemp("data") / "a.jsonl", 24))


def test_an_adapter_of_rank_16_on_all_linear_layers_is_exported(of_chats) -> None:
    lora = of_chats["lora.rank"], of_chats["lora.alpha"], of_chats["lora.targets"]
    assert lora == (16, 32, "all-linear")
    assert Path(of_chats["export_to"]) == Path("run/adapter")


def test_each_chat_is_a_sample_whose_answers_count(of_chats) -> None:
    assert (of_chats["data.loss"], of_chats["data.pack"]) == ("assistant", False)


def test_at_least_three_samples_are_held_out(of_chats) -> None:
    assert of_chats["data.validation"] == 3 / 24


def test_full_fine_tuning_exports_all_weights(model: str, tmp_path: Path) -> None:
    values = defaults(model, saved.chats(tmp_path / "a.jsonl", 8), {"lora.rank": None})
    assert "lora.alpha" not in values
    assert Path(values["export_to"]) == Path("run/export")


@pytest.mark.parametrize(("words", "least", "most"), [(300, 300, 400), (5000, 4096, 4096)])
def test_the_context_holds_the_longest_chat_up_to_4096_tokens(
    model: str, tmp_path: Path, words: int, least: int, most: int
) -> None:
    path = saved.chats(tmp_path / "a.jsonl", 110)
    chat = [{"role": "user", "content": "one"}, {"role": "assistant", "content": "red " * words}]
    with Path(path).open("a") as file:
        print(json.dumps({"messages": chat}), file=file)
    assert least <= defaults(model, path)["model.context"] <= most


def test_one_huge_chat_among_few_does_not_set_the_context(model: str, tmp_path: Path) -> None:
    path = saved.chats(tmp_path / "a.jsonl", 60)
    chat = [{"role": "user", "content": "one"}, {"role": "assistant", "content": "red " * 20_000}]
    with Path(path).open("a") as file:
        print(json.dumps({"messages": chat}), file=file)
    assert defaults(model, path)["model.context"] == 4096


def test_plain_texts_are_packed_and_their_amount_decides_the_steps(model, tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text((json.dumps({"text": "red " * 425}) + "\n") * 50)
    values = defaults(model, tmp_path / "a.jsonl")
    assert (values["data.loss"], values["data.pack"], values["model.context"]) == ("all", True, 128)
    # Of 166 samples 9 are held out, which leaves too few for 60 steps of 8 in three epochs.
    assert (values["data.validation"], values["train.batch"]) == (0.05, 4)


@pytest.mark.parametrize(
    ("samples", "epochs"),
    [(10_000, 1), (9_999, 2), (3_000, 2), (2_999, 3), (80, 3), (40, 6), (28, 9), (8, 10)],
)
def test_fewer_samples_get_more_epochs(samples: int, epochs: int) -> None:
    assert of_steps(samples, {})["train.epochs"] == epochs


@pytest.mark.parametrize(("samples", "batch"), [(320, 16), (319, 8), (160, 8), (159, 4), (3, 3)])
def test_the_batch_is_the_largest_that_gives_60_steps(samples: int, batch: int) -> None:
    assert of_steps(samples, {})["train.batch"] == batch


@pytest.mark.parametrize(
    ("given", "batch"),
    [
        ({"train.epochs": 1}, 4),
        ({"train.samples": 200}, 8),
        ({"train.quick": True}, 8),
        ({"pipeline.microbatches": 32}, 32),
        ({"parallel.data": 20}, 20),
    ],
)
def test_the_batch_suits_the_given_options(given: dict[str, Any], batch: int) -> None:
    assert of_steps(400, given)["train.batch"] == batch


@pytest.fixture(scope="module")
def deep_run(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """The settings of a model of eight blocks, with 1,000 chats to train on."""
    folder = tmp_path_factory.mktemp("deep")
    model = saved.save(folder / "model", num_hidden_layers=8)
    chats = saved.chats(folder / "a.jsonl", 1000)
    return {"model.path": model, "data.path": chats, "out": "run", "data.validation": 0}


@pytest.mark.long_except("given0-*")
@pytest.mark.parametrize(
    ("given", "nodes", "batch", "lr"),
    [
        ({}, 4, 32, 2.8e-4),
        ({}, 2, 16, None),
        ({"nproc": 8, "train.epochs": 4}, 1, 64, 4e-4),
        ({"nproc": 8}, 1, 48, 3.5e-4),  # 3,000 visits are too few for 60 steps of 56.
        ({"nproc": 4, "train.lr": 1e-3}, 1, 32, None),
        ({"parallel.data": 2}, 4, 32, 2.8e-4),
        ({"parallel.data": 4}, 4, 16, None),
        ({"pipeline.microbatches": 4}, 4, 16, None),
    ],
)
def test_a_deep_pipeline_takes_eight_samples_a_stage(given, nodes, batch, lr, deep_run) -> None:
    recipe = recipes.choose(deep_run | given, "none", nodes)
    assert (recipe.batch, recipe.lr) == (batch, lr or given.get("train.lr", 2e-4))
    assert any(line.startswith("batch:") for line in recipe.reasons) == (batch > 16)


@pytest.mark.parametrize(("replicas", "batch"), [(1, 32), (4, 16)])
def test_an_arrangement_has_the_batch_of_the_stages_that_it_chooses(replicas, batch) -> None:
    sites = test_arrangements.network(*[test_arrangements.FAST] * 4)
    work = dataclasses.replace(test_arrangements.WORK, batch=32)
    fixed = Constraints(replicas=replicas)
    build_search = functools.partial(Search, sites=sites, plans=[("raw", "raw")], fixed=fixed)
    recipe = Recipe(batch=32, lr=2e-4, samples=1000)
    request = ArrangeRequest(Given(), recipe, Arrangement())
    best = _find_best(build_search, SizedRun(None, work, None, recipe), request)[0].best
    assert (len(best.layout.order), sum(best.shares)) == (4, batch)


def test_gradient_accumulation_needs_more_epochs_for_60_steps() -> None:
    assert of_steps(400, {"train.batch": 10, "train.accumulate": 4})["train.epochs"] == 6


@pytest.mark.parametrize(
    ("held_out", "given", "chosen"),
    [
        (0, {}, []),
        (49, {}, ["train.save_best"]),
        (50, {}, ["train.load_best_model_at_end"]),
        (3, {"train.load_best_model_at_end": True}, ["train.load_best_model_at_end"]),
        (50, {"train.load_best_model_at_end": False}, ["train.save_best"]),
    ],
)
def test_validation_chooses_the_result_only_with_enough_samples(held_out, given, chosen) -> None:
    assert _choose_result(held_out, Given(given), Recipe()).settings == dict.fromkeys(chosen, True)


def test_a_validation_file_counts_for_the_context_and_the_result(model, tmp_path) -> None:
    held = saved.chats(tmp_path / "held.jsonl", 60)
    turns = [{"role": "user", "content": "a " * 900}, {"role": "assistant", "content": "b"}]
    with open(held, "a") as file:  # noqa: PTH123
        print(json.dumps({"messages": turns}), file=file)
    values = defaults(model, saved.chats(tmp_path / "a.jsonl", 80), {"data.validation": str(held)})
    assert values["model.context"] > 900
    assert values["train.load_best_model_at_end"]


def test_only_a_run_of_few_long_epochs_is_validated_four_times_in_each() -> None:
    assert of_steps(16_000, {})["train.eval_steps"] == 250
    assert "train.eval_steps" not in of_steps(2_000, {})
