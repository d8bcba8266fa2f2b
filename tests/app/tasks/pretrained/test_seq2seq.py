"""Pretrained encoder-decoders, which write a text that another one asks for."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.app.train_line import read_arguments
from tests.models import saved
from thinwire.app.config.config import ConfigError
from thinwire.app.export import pretrained
from thinwire.app.planning.resolve.consistency import complete_config
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.registry import task_of
from thinwire.models.generate.messages import Sampling

_LAYERS: dict[str, dict[str, Any]] = {
    "T5ForConditionalGeneration": {"d_kv": 8, "d_ff": 32, "num_layers": 2, "num_heads": 2},
    "BartForConditionalGeneration": {
        "encoder_layers": 2,
        "decoder_layers": 2,
        "max_position_embeddings": 32,
        "encoder_attention_heads": 2,
        "decoder_attention_heads": 2,
        "encoder_ffn_dim": 32,
        "decoder_ffn_dim": 32,
    },
}


def model(folder: Path, name: str, **changes: Any) -> str:
    import transformers

    words = saved.tokenizer()
    made: Any = getattr(transformers, name)
    config = made.config_class(
        d_model=16,
        vocab_size=len(words),
        pad_token_id=0,
        eos_token_id=2,
        bos_token_id=1,
        decoder_start_token_id=0,
        forced_eos_token_id=None,
        **_LAYERS[name],
        **changes,
    )
    torch.manual_seed(5)
    found = made(config)
    if hasattr(found, "final_logits_bias"):
        found.final_logits_bias.normal_(0, 0.1)
    if changes:  # T5 1.1 has a head of its own, whatever its configuration says
        found.lm_head.weight = torch.nn.Parameter(torch.randn_like(found.lm_head.weight))
    found.save_pretrained(folder)
    words.save_pretrained(folder)
    return str(folder)


def questions(path: Path) -> str:
    """A question is answered by its first word."""
    rows = [{"question": text, "answer": f"{text.split()[0]} </s>"} for text in saved.texts(24)]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def given(source: str, data: str, *words: str) -> tuple[Any, Any, Any]:
    config = complete_config(
        read_arguments([f"--model.path={source}", f"--data.path={data}", *words])
    )
    task = task_of(config)
    return config, task, task.load_data(config)


@pytest.mark.long_except("BartForConditionalGeneration")
@pytest.mark.parametrize("name", _LAYERS)
def test_the_loss_is_that_of_transformers_and_the_export_answers(name: str, tmp_path: Path) -> None:
    import transformers

    source = model(tmp_path / "model", name)
    words = ("--pipeline.stages=2", "--model.kind=seq2seq")
    config, task, data = given(source, questions(tmp_path / "a.jsonl"), *words)
    whole = task.build_model(config, data)
    stages, loss = whole.build_stages([0, 1]), task.build_loss(whole)
    batch = task.build_splits(config, data).training.get_batch(torch.arange(8))
    reference = getattr(transformers, name).from_pretrained(source).eval()

    def output() -> torch.Tensor:
        x: Any = batch.model_inputs(torch.device("cpu"))
        for stage in stages:
            x = stage(*(x if isinstance(x, tuple) else (x,)), lengths=batch.lengths)
        return x

    mask = torch.arange(batch.inputs.shape[1]) < batch.lengths[:, None]
    expected = reference(input_ids=batch.inputs, attention_mask=mask, labels=batch.target).loss
    own = loss(output(), batch.target) / loss.tokens(batch.target)
    torch.testing.assert_close(own, expected)
    assert int((batch.target != IGNORED).sum()) == 16

    parameters = dict.fromkeys(p for stage in stages for p in stage.parameters())
    optimizer = torch.optim.Adam([*parameters], 0.01)
    for _ in range(20):
        optimizer.zero_grad()
        value = loss(output(), batch.target) / loss.tokens(batch.target)
        value.backward()
        optimizer.step()
    assert value < 0.8 * own
    weights = {name: tensor.detach() for name, tensor in whole.named_tensors(stages).items()}
    (tmp_path / "run").mkdir()
    task.save_base_files(config, data, tmp_path / "run")
    pretrained.export_run(config, weights, "hf", tmp_path / "run", tmp_path / "out")
    found = getattr(transformers, name).from_pretrained(tmp_path / "out").eval()
    with torch.no_grad():
        torch.testing.assert_close(
            found(input_ids=batch.inputs, attention_mask=mask, labels=batch.target).loss,
            (loss(output(), batch.target) / loss.tokens(batch.target)).detach(),
        )


@pytest.mark.long_except("row1-*", "row3-*")
@pytest.mark.parametrize(
    ("row", "words", "expected"),
    [
        ({"translation": {"en": "one", "de": "two"}}, [], ("one", "two")),
        ({"translation": {"en": "one", "de": "two"}}, ["--data.text=de,en"], ("two", "one")),
        ({"id": "x", "article": "one", "highlights": "two"}, [], ("one", "two")),
        ({"source": "one", "target": "two"}, [], ("one", "two")),
        ({"prompt": "one", "completion": "two"}, [], ("one", "two")),
    ],
)
def test_pairs_are_found_as_people_have_them(
    row: dict[str, Any], words: list[str], expected: tuple[str, str], tmp_path: Path
) -> None:
    source = model(tmp_path / "model", "T5ForConditionalGeneration")
    path = tmp_path / "a.jsonl"
    changed = {key: f"{value} red" if key == "id" else value for key, value in row.items()}
    others = json.dumps(row).replace('"one"', '"one red"')
    path.write_text("\n".join([json.dumps(changed), others] * 3))
    _, _, data = given(source, str(path), "--data.validation=0.4", *words)
    tokenizer = saved.tokenizer()
    texts = {
        tuple(
            tokenizer.decode(ids[int(starts[0]) : int(starts[1])])
            for ids, starts in (
                (part.inputs.ids, part.inputs.starts),
                (part.outputs.targets, part.outputs.starts),
            )
        )
        for part in (data.train, data.validation)
    }
    assert expected in texts


def test_a_text_without_an_answer_is_told(tmp_path: Path) -> None:
    source = model(tmp_path / "model", "T5ForConditionalGeneration")
    (tmp_path / "a.csv").write_text("text\n" + "\n".join(saved.texts(12)))
    with pytest.raises(ConfigError, match="there is an input text, but no target text"):
        given(source, str(tmp_path / "a.csv"))


@pytest.mark.long
def test_a_bad_file_for_validation_is_told_of_as_one(tmp_path: Path) -> None:
    source = model(tmp_path / "model", "T5ForConditionalGeneration")
    (tmp_path / "held.csv").write_text("")
    words = (f"--data.validation={tmp_path / 'held.csv'}", "--model.kind=seq2seq")
    with pytest.raises(ConfigError, match=r"^--data\.validation: "):
        given(source, questions(tmp_path / "a.jsonl"), *words)


@pytest.mark.long
def test_a_head_of_its_own_stays_one(tmp_path: Path) -> None:
    import transformers

    source = model(tmp_path / "model", "T5ForConditionalGeneration", tie_word_embeddings=False)
    config, task, data = given(source, questions(tmp_path / "a.jsonl"), "--pipeline.stages=2")
    whole = task.build_model(config, data)
    stages = whole.build_stages([0, 1])
    weights = {name: tensor.detach() for name, tensor in whole.named_tensors(stages).items()}
    assert not torch.equal(weights["lm_head.weight"], weights["shared.weight"])
    (tmp_path / "run").mkdir()
    task.save_base_files(config, data, tmp_path / "run")
    pretrained.export_run(config, weights, "hf", tmp_path / "run", tmp_path / "out")
    x, labels = torch.tensor([[5, 6, 7]]), torch.tensor([[8, 9]])
    exported, first = (
        transformers.T5ForConditionalGeneration.from_pretrained(folder).eval()
        for folder in (tmp_path / "out", source)
    )
    assert torch.equal(exported(x, labels=labels).logits, first(x, labels=labels).logits)


@pytest.mark.long
def test_a_model_with_adapters_answers_as_its_base_does_at_first(tmp_path: Path) -> None:
    source, answers = model(tmp_path / "model", "T5ForConditionalGeneration"), []
    for more in ([], ["--lora.rank=2"]):
        config, task, _ = given(source, questions(tmp_path / "a.jsonl"), "--nproc=1", *more)
        spoken = task.build_generation(config, tmp_path)
        spoken.model.build_stages([0])[0].eval()
        prompt = torch.tensor(spoken.encode("red green"))
        tokens = spoken.make_local_generator(Sampling()).tokens(prompt, 3)
        answers.append([token.id for token in tokens])
    assert answers[0] == answers[1] != []
