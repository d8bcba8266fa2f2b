"""Texts that are longer than a sample, and runs that hold nothing out."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

from tests.app.tasks.pretrained.test_texts import given, training
from tests.models import saved
from thinwire.app.config.config import ConfigError
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.registry import task_of
from thinwire.app.train.build import _check_samples

CONTEXT = 8
ALL = ("--data.validation=0", f"--model.context={CONTEXT}")


@pytest.fixture(scope="module")
def causal(tmp_path_factory: pytest.TempPathFactory) -> str:
    return saved.save(tmp_path_factory.mktemp("causal"))


@pytest.fixture
def texts(tmp_path: Path) -> tuple[str, list[list[int]]]:
    """A file with texts of 2 to 21 words, and their tokens."""
    own = saved.tokenizer()
    words = [word for word in sorted(own.get_vocab()) if word.isalpha()]
    rows = [" ".join(words[(n + i) % len(words)] for i in range(n)) for n in range(2, 22)]
    (tmp_path / "a.jsonl").write_text("\n".join(json.dumps({"text": row}) for row in rows))
    ids = [[t for t in row if t != own.eos_token_id] for row in own(rows)["input_ids"]]
    return str(tmp_path / "a.jsonl"), [[*row, own.eos_token_id] for row in ids]


def learned(causal: str, data: str, *words: str) -> list[int]:
    samples = training(*given(causal, data, *ALL, "--data.pack=false", *words))
    target = samples.get_batch(torch.arange(len(samples))).target
    return target[target != IGNORED].tolist()


@pytest.mark.parametrize(
    ("words", "kept"),
    [
        ((), lambda ids: ids),
        (("--data.long-texts=truncate",), lambda ids: ids[:CONTEXT]),  # as TRL's max_length
        (("--data.long-texts=split",), lambda ids: ids),
        (("--data.long-texts=drop",), lambda ids: ids * (len(ids) <= CONTEXT)),
    ],
)
def test_each_token_that_is_kept_is_learned_once(causal, texts, words, kept) -> None:
    data, ids = texts
    assert learned(causal, data, *words) == [token for row in ids for token in kept(row)[1:]]


@pytest.mark.parametrize("how", ["truncate", "split", "drop"])
def test_long_texts_are_counted_with_packing_too(causal, texts, how) -> None:
    data, ids = texts
    _, found = given(causal, data, *ALL, f"--data.long-texts={how}")
    most = CONTEXT + (how == "split")  # the last token of a sample is only a target
    long = sum(len(row) > most for row in ids)
    sizes = {"truncate": [min(len(row), most) for row in ids], "split": [*map(len, ids)]}
    sizes["drop"] = [len(row) for row in ids if len(row) <= most]
    assert found.train.tokens.starts.diff().tolist() == sizes[how]
    assert f"{long} texts {'cut' if how == 'truncate' else 'of more'}" in (
        found.description + found.notes[0]
    )


def test_a_text_that_is_dropped_is_not_held_out(causal, texts) -> None:
    for seed in range(3):
        words = (ALL[1], "--data.pack=false", "--data.long-texts=drop", f"--data.seed={seed}")
        assert len(given(causal, texts[0], *words)[1].validation.tokens) == 1


def test_conversations_that_are_cut_before_their_answers_are_refused(causal, tmp_path) -> None:
    words = ("--model.context=2", "--data.pack=false", "--data.loss=assistant")
    with pytest.raises(ConfigError, match=r"nothing to train on.*another --model\.context"):
        given(causal, saved.chats(tmp_path / "chats.jsonl"), *words)


@pytest.mark.parametrize("pack", ["true", "false"])
def test_nothing_is_held_out_and_stopping_early_is_refused(causal, tmp_path, pack) -> None:
    data = saved.chats(tmp_path / "chats.jsonl")
    words = ("--data.validation=0", f"--data.pack={pack}", "--train.early-stopping-patience=1")
    config, found = given(causal, data, "--model.context=32", *words)
    samples = task_of(config).build_splits(config, found)
    assert len(found.train.tokens) == len(Path(data).read_text().splitlines())
    assert len(samples.validation) == 0
    with pytest.raises(ConfigError, match="needs a validation loss, but nothing is held out"):
        _check_samples(config, found, samples, is_trained=True)
