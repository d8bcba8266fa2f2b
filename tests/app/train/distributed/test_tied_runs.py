"""Runs of tied models, in which the last stage owns the embedding."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from tests.app import pooled_runs as runs
from tests.app.pooled_runs import Ending, assert_equal_runs, run
from tests.app.tasks.pretrained import test_seq2seq
from tests.app.train.distributed.test_pretrained import SHORT, as_a_whole, losses, summary_of
from tests.distributed.pool import Pool
from tests.models import saved, todays
from thinwire.app.runs.checkpoint import checkpoint_part

pytestmark = pytest.mark.long

RAW = ["--forward=raw", "--backward=raw"]
EMBEDDING = "model.embed_tokens.weight"


def llama(folder: Path, *words: str) -> list[str]:
    model = saved.save(folder / "model", tie_word_embeddings=True, num_hidden_layers=4)
    data = saved.chats(folder / "a.jsonl")
    return [f"--model.path={model}", f"--data.path={data}", *SHORT, "--train.steps=4", *words]


def train(pool: Pool, folder: Path, words: list[str], ranks: int, **more: Any) -> str:
    """Return what a run has shown."""
    outcome = pool.run(run, words, str(folder), world_size=ranks, **more)[0]
    assert outcome.how in ("complete", "stopped")
    return str(outcome.shown)


def sent_bytes(folder: Path) -> dict[str, int]:
    return {kind["kind"]: kind["sent_bytes"] for kind in summary_of(folder)["traffic"]["kinds"]}


def ranks_with(folder: Path, name: str) -> list[int]:
    """Return the ranks whose last checkpoint has a tensor."""
    return [
        rank
        for rank, path in checkpoint_part.rank_folders(folder).items()
        if name in [*checkpoint_part.iter_shards(path)][-1].manifest["weights"]["names"]
    ]


def assert_equals_one_process(pool: Pool, folder: Path, words: list[str], ranks: int) -> None:
    train(pool, folder / "one", words, 1)
    train(pool, folder / "run", words, ranks)
    assert losses(folder / "run") == pytest.approx(losses(folder / "one"), abs=1e-4)
    found, expected = (summary_of(folder / name) for name in ("run", "one"))
    assert found["val_loss"] == pytest.approx(expected["val_loss"], abs=1e-4)


@pytest.mark.parametrize(
    ("ranks", "more", "owners"),
    [
        (3, ["--train.weight-decay=0.5", "--train.recompute"], [2]),
        (4, ["--parallel.data=2", "--gradients=raw"], [1, 3]),
    ],
)
def test_the_losses_are_those_of_transformers(
    ranks: int, more: list[str], owners: list[int], pool: Pool, tmp_path: Path
) -> None:
    words = llama(tmp_path, *RAW, "--parallel.shards=shuffled")
    train(pool, tmp_path / "run", [*words, *more], ranks)
    expected, _ = as_a_whole([*words, *(word for word in more if "--train." in word)], 4)
    assert losses(tmp_path / "run") == pytest.approx(expected, abs=1e-4)
    assert ranks_with(tmp_path / "run", EMBEDDING) == owners


def test_a_run_resumes_to_the_bit_with_other_stages_and_with_the_whole_gradient(
    pool: Pool, tmp_path: Path
) -> None:
    words = llama(tmp_path)
    whole, cut = tmp_path / "whole", tmp_path / "cut"
    train(pool, whole, words, 2)
    train(pool, cut, words, 2, ending=Ending(stop_at=2))
    stored = runs.saved(cut)
    for ranks, more in ((1, []), (3, []), (2, ["--plan.tied=ef(int4)"])):
        loaded = pool.run(runs.loaded, [f"--nproc={ranks}", *more], str(cut), world_size=ranks)
        assert {name: x for entries, _ in loaded for name, x in entries.items()} == stored
        assert all(
            entries.get(EMBEDDING, stored[EMBEDDING]) == stored[EMBEDDING] for entries, _ in loaded
        )
    train(pool, cut, [], 2, resumed=True)
    assert_equal_runs(whole, cut)


def test_a_named_exchange_sums_the_whole_gradient(pool: Pool, tmp_path: Path) -> None:
    words = llama(tmp_path, "--plan.tied=ef(int4)", "--pipeline.stages=2")
    train(pool, tmp_path / "run", words, 2)
    assert "tied rows" not in sent_bytes(tmp_path / "run")
    assert ranks_with(tmp_path / "run", EMBEDDING) == [0, 1]


@pytest.mark.parametrize(
    "words",
    [
        ["--forward=off", "--backward=off", "--pipeline.schedule=1F1B"],
        ["--forward=auto", "--backward=auto"],
        ["--train.precision=fp16"],
    ],
    ids=" ".join,
)
def test_rows_are_sent_beside_any_links(words: list[str], pool: Pool, tmp_path: Path) -> None:
    gpt = [*runs.TINY, f"--data.path={runs.text_in(tmp_path)}", "--model.tied", "--train.steps=3"]
    train(pool, tmp_path / "run", [*gpt, *words], 2)
    assert "tied rows" in sent_bytes(tmp_path / "run")


def test_examples_are_answered_with_the_trained_rows(pool: Pool, tmp_path: Path) -> None:
    words = llama(tmp_path, *RAW, "--train.examples=2", "--train.lr=0.1", "--model.context=32")
    assert_equals_one_process(pool, tmp_path, words, 2)
    found, expected = (summary_of(tmp_path / name)["examples"] for name in ("run", "one"))
    assert found == expected != []


@pytest.mark.parametrize(
    ("word", "sends_rows"), [("--lora.modules-to-save=lm_head", True), ("--lora.tokens=5,7", False)]
)
def test_a_tied_head_is_trained_beside_adapters(
    word: str, sends_rows: bool, pool: Pool, tmp_path: Path
) -> None:
    assert_equals_one_process(pool, tmp_path, llama(tmp_path, *RAW, "--lora.rank=2", word), 2)
    assert ("tied rows" in sent_bytes(tmp_path / "run")) == sends_rows


def test_gemma_scales_the_rows_that_it_borrows(pool: Pool, tmp_path: Path) -> None:
    model = todays.save("gemma4", tmp_path / "model", tie_word_embeddings=True)
    data = todays.write_chats(tmp_path / "a.jsonl", longest=40)
    words = [f"--model.path={model}", f"--data.path={data}", *SHORT, *RAW, "--train.steps=3"]
    assert_equals_one_process(pool, tmp_path, [*words, "--model.context=64"], 2)
    assert "tied rows" in sent_bytes(tmp_path / "run")


@pytest.mark.parametrize("changes", [{}, {"tie_word_embeddings": False}])
def test_an_encoder_and_its_decoder_both_borrow_rows(
    changes: dict[str, Any], pool: Pool, tmp_path: Path
) -> None:
    model = test_seq2seq.model(tmp_path / "model", "T5ForConditionalGeneration", **changes)
    data = test_seq2seq.questions(tmp_path / "a.jsonl")
    words = [f"--model.path={model}", f"--data.path={data}", *SHORT, *RAW, "--train.steps=3"]
    assert_equals_one_process(pool, tmp_path, words, 4)
    assert len(ranks_with(tmp_path / "run", "shared.weight")) == 1


def run_with_mixed_rows(rank: int, world_size: int, words: list[str], folder: str) -> str:
    """Train a model that adds the mean of all rows to each embedding; return what is shown."""

    def add_mean(layer: Any, inputs: Any, rows: torch.Tensor) -> Any:
        is_table = isinstance(layer, torch.nn.Embedding)
        return rows + layer.weight.mean(0) if is_table else rows

    with torch.nn.modules.module.register_module_forward_hook(add_mean):
        return run(rank, world_size, words, folder).shown


def test_a_model_that_uses_all_rows_sums_the_whole_gradient_and_says_so(
    pool: Pool, tmp_path: Path
) -> None:
    folder = tmp_path / "run"
    shown, _ = pool.run(run_with_mixed_rows, llama(tmp_path), str(folder), world_size=2)
    assert shown.count("since stage 0 uses other rows than those of its tokens") == 1
    assert ranks_with(folder, EMBEDDING) == [0, 1]
