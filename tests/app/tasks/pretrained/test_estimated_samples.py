"""The frozen samples of large data, whose tokens are made when a step needs them."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.app.tasks.pretrained.test_chats import said
from tests.app.train_line import read_arguments
from tests.models import saved
from thinwire.app.data import large
from thinwire.app.planning.resolve.consistency import complete_config
from thinwire.app.tasks.batches import Samples
from thinwire.app.tasks.pretrained import sample_file
from thinwire.app.tasks.pretrained.texts import Texts
from thinwire.app.tasks.registry import task_of

WORDS = ["the", "red", "house", "is", "warm", "and", "a", "small", "dog", "sees", "blue", "cars"]


def texts(path: Path, count: int, seed: int = 5) -> list[str]:
    choose = random.Random(seed)
    lines = [" ".join(choose.choices(WORDS, k=choose.randrange(3, 30))) for _ in range(count)]
    rows = ({"text": line, "label": ["a", "b"][n % 2]} for n, line in enumerate(lines))
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return lines


def given(model: str, path: Path, *words: str) -> tuple[Texts, Samples, Any]:
    if "--model.kind=classifier" not in words:
        words += ("--data.estimate-lengths=true",)
    config = complete_config(
        read_arguments([f"--model.path={model}", f"--data.path={path}", *words])
    )
    task = task_of(config)
    found = task.load_data(config)
    assert isinstance(found, Texts)
    return found, task.build_splits(config, found).training, task


@pytest.mark.long
def test_all_samples_are_full_and_about_as_many_as_the_tokens_give(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large, "LARGE", 0)
    path = tmp_path / "a.jsonl"
    texts(path, 2000)
    found, samples, _ = given(saved.save(tmp_path / "model"), path, "--model.context=32")
    every = samples.get_batch(torch.arange(len(samples)))
    assert every.inputs.shape == every.target.shape == (len(samples), 32)
    ends = every.inputs == saved.tokenizer().eos_token_id  # no text predicts the next one
    assert torch.equal(every.inputs[:, 1:].masked_fill(ends[:, :-1], -100), every.target[:, :-1])
    assert samples.count_targets(torch.tensor([3, 1])) == 64 - int(ends[[3, 1]].sum())
    assert torch.equal((every.lengths > 0).sum(1), 1 + ends[:, :-1].sum(1))
    assert torch.equal(samples.get_batch(torch.tensor([3, 1])).inputs, every.inputs[[3, 1]])
    monkeypatch.undo()
    whole = given(saved.save(tmp_path / "model"), path, "--model.context=32")[0].train.tokens
    assert 0.95 < len(samples) * 32 / len(whole.ids) < 1.15
    assert "about" in found.description
    stream = " ".join(map(str, whole.ids.tolist()))
    inside = [" ".join(map(str, row.tolist())) in stream for row in every.inputs]
    assert sum(inside) > 0.7 * len(inside)  # others have a text between them that is held out


@pytest.mark.long
@pytest.mark.parametrize("kind", ["classifier", "conversation"])
def test_texts_that_are_not_joined_are_the_samples_that_they_are_in_memory(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, held = tmp_path / "a.jsonl", tmp_path / "held.jsonl"
    written = {path: texts(path, 100), held: texts(held, 10, seed=6)}
    words = ["--data.validation", str(held)]
    if kind == "classifier":
        model = saved.encoder(tmp_path / "model")
        words += ["--model.kind=classifier", "--model.context=16"]
    else:
        model = saved.save(tmp_path / "model")
        words += ["--data.pack=false", "--model.context=32"]
        for file, lines in written.items():
            chats = (said(line[:20], line[20:40] or "red") for line in lines)
            file.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    small = given(model, path, *words)[1]
    monkeypatch.setattr(large, "LARGE", 0)
    stored = given(model, path, *words)[1]
    assert type(stored) is not type(small)
    assert len(stored) == len(small)
    numbers = torch.tensor([7, 99, 0, 12])
    one, other = small.get_batch(numbers), stored.get_batch(numbers)
    assert torch.equal(one.inputs, other.inputs)
    assert torch.equal(one.target, other.target)
    assert one.lengths is not None
    assert other.lengths is not None
    assert torch.equal(one.lengths, other.lengths)
    assert torch.equal(one.sample_ids, other.sample_ids)
    assert small.count_targets(numbers) == stored.count_targets(numbers)
    assert torch.equal(small.pad_batch(one, 6).inputs, stored.pad_batch(other, 6).inputs)


@pytest.mark.long
def test_ranks_that_read_nothing_arrive_at_as_many_samples(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large, "LARGE", 0)
    texts(tmp_path / "a.jsonl", 500)
    found, samples, task = given(
        saved.save(tmp_path / "model"), tmp_path / "a.jsonl", "--model.context=32"
    )
    told = sample_file.from_bytes(sample_file.to_bytes(found))
    config = complete_config(read_arguments([f"--data.path={tmp_path}", "--model.path=x"]))
    other = task.build_splits(config, told).training
    assert len(other) == len(samples)
    numbers = torch.arange(4)
    assert other.get_batch(numbers).inputs.shape == samples.get_batch(numbers).inputs.shape
    assert torch.equal(
        other.get_batch(numbers).lengths.sum(1), samples.get_batch(numbers).lengths.sum(1)
    )
