"""Conversations that stay on disk give the tokens that their template writes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

from tests.app.tasks.pretrained.test_estimated_samples import given
from tests.models import saved
from thinwire.app.data import formats, large
from thinwire.app.tasks.base import IGNORED

SHORT = list(zip(saved.texts(40)[:20], saved.texts(40)[20:], strict=True))
LONG = ("red", " ".join(saved.WORDS * 9))


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> str:
    return saved.save(tmp_path_factory.mktemp("model"), max_position_embeddings=64)


@pytest.fixture
def stored(model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Return a function that makes samples of pairs of a question and an answer on disk."""
    monkeypatch.setattr(large, "LARGE", 0)
    monkeypatch.setattr(formats, "has_plugins", lambda: True)  # This spares a subprocess.

    def samples_of(pairs, *options):
        with (tmp_path / "a.jsonl").open("w") as file:
            for question, answer in pairs:
                chat = [{"role": "user", "content": question}]
                chat.append({"role": "assistant", "content": answer})
                print(json.dumps({"messages": chat}), file=file)
        held = saved.chats(tmp_path / "held.jsonl", 2)
        options += (f"--data.validation={held}", "--data.loss=assistant", "--model.context=64")
        found, samples, _ = given(model, tmp_path / "a.jsonl", *options)
        assert "about" in found.description  # The texts have not been tokenized yet.
        return samples

    return samples_of


def learned_words(target: torch.Tensor) -> list[str]:
    words = saved.tokenizer().convert_ids_to_tokens(target[target != IGNORED].tolist())
    return [word for word in words if word in saved.WORDS]


def test_packed_samples_teach_each_word_of_the_answers_once(stored) -> None:
    pairs = [*SHORT[:7], LONG, *SHORT[7:]]
    samples = stored(pairs, "--data.pack=true")
    batch = samples.get_batch(torch.arange(len(samples)))
    assert learned_words(batch.target) == " ".join(answer for _, answer in pairs).split()
    assert len(samples) < 0.7 * len(pairs)


def test_a_sample_that_is_not_packed_is_the_conversation_of_its_number(stored) -> None:
    samples = stored(SHORT, "--data.pack=false")
    assert len(samples) == len(SHORT)
    for numbers in ([7, 2], [19, 0]):
        batch = samples.get_batch(torch.tensor(numbers))
        assert batch.sample_ids.tolist() == numbers
        assert learned_words(batch.target) == " ".join(SHORT[n][1] for n in numbers).split()


def test_the_longest_conversation_decides_the_width_for_the_memory_estimate(stored) -> None:
    assert stored([("red", "one"), LONG, ("old", "two")], "--data.pack=false").max_width() == 64


@pytest.mark.parametrize("pack", ["true", "false"])
def test_a_chat_that_is_refused_during_training_is_named_and_teaches_nothing(stored, pack, capsys):
    template = "{{ raise_exception('no') if messages[0].content == 'x' }}" + saved.TEMPLATE
    pairs = [*SHORT[:5], ("x", "red"), *SHORT[5:]]
    samples = stored(pairs, f"--data.pack={pack}", f"--data.chat-template={template}")
    batch = samples.get_batch(torch.arange(len(samples)))
    assert learned_words(batch.target) == " ".join(answer for _, answer in SHORT).split()
    assert "a.jsonl line 6" in capsys.readouterr().err
