"""Pretrained models that find names in texts."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from tests.app.tasks.pretrained.test_adapters import as_stored
from tests.app.train_line import read_arguments
from tests.models import saved
from tests.models.families import configured
from thinwire.app.export import pretrained
from thinwire.app.planning.resolve.consistency import complete_config
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.pretrained.entities import EntityLoss, extract_entities
from thinwire.app.tasks.registry import task_of

TAGS = ["O", "B-COLOUR", "I-COLOUR"]
COLOURS = ("red", "green", "blue")


def sentences(path: Path, count: int = 24) -> str:
    """A CoNLL file in which colours have a tag."""
    lines = []
    for text in saved.texts(count):
        before = ""
        for word in text.split():
            tag = ("I-COLOUR" if before in COLOURS else "B-COLOUR") if word in COLOURS else "O"
            lines.append(f"{word} {tag}")
            before = word
        lines.append("")
    path.write_text("\n".join(lines))
    return str(path)


@pytest.mark.parametrize(
    ("tags", "expected"),
    [  # as seqeval counts them
        ("B-A I-A O B-A", {(0, 2, "A"), (3, 4, "A")}),
        ("I-A I-A B-A I-B", {(0, 2, "A"), (2, 3, "A"), (3, 4, "B")}),
        ("B-A E-A I-A S-B S-B O", {(0, 2, "A"), (2, 3, "A"), (3, 4, "B"), (4, 5, "B")}),
        ("O O", set()),
    ],
)
def test_entities_are_those_that_conlleval_counts(tags: str, expected: set[object]) -> None:
    assert extract_entities(tags.split()) == expected


def test_f1_is_of_whole_entities() -> None:
    loss, right = EntityLoss(TAGS), torch.tensor([[1, 2, 0, IGNORED, 1], [0, 1, 0, 0, 0]])
    told = torch.tensor([[1, 0, 0, 1, 1], [0, 1, 0, 0, 0]])  # the first lacks its second word
    with torch.no_grad():
        _, metrics = loss.sum_loss(torch.nn.functional.one_hot(told, 3).float(), right, {})
    assert metrics == {"accuracy": (8, 9), "f1": (2 * 2, 3 + 3)}


def test_it_learns_tags_in_stages_and_is_exported_with_their_names(tmp_path: Path) -> None:
    import transformers

    model = saved.encoder(tmp_path / "model")
    data = sentences(tmp_path / "a.txt")
    words = [f"--model.path={model}", "--model.kind=token-classifier", f"--data.path={data}"]
    config = complete_config(read_arguments([*words, "--pipeline.stages=2"]))
    task = task_of(config)
    found = task.load_data(config)
    samples, whole = task.build_splits(config, found).training, task.build_model(config, found)
    batch = samples.get_batch(torch.arange(len(samples)))
    assert batch.target.shape == batch.inputs.shape
    assert batch.lengths is not None
    assert int((batch.target != IGNORED).sum()) == int(batch.lengths.sum())
    stages, loss = whole.build_stages([0, 1]), task.build_loss(whole)
    optimizer = torch.optim.Adam([p for stage in stages for p in stage.parameters()], 0.01)
    for _ in range(40):
        x = batch.inputs
        for stage in stages:
            x = stage(x, lengths=batch.lengths)
        optimizer.zero_grad()
        value = loss(x, batch.target) / loss.tokens(batch.target)
        value.backward()
        optimizer.step()
    assert value < 0.1
    weights = {name: tensor.detach() for name, tensor in whole.named_tensors(stages).items()}
    (tmp_path / "run").mkdir()
    task.save_base_files(config, found, tmp_path / "run")
    config = as_stored(config, tmp_path / "run")
    pretrained.export_run(config, weights, "hf", tmp_path / "run", tmp_path / "out")
    tell = transformers.pipeline(
        "token-classification", str(tmp_path / "out"), aggregation_strategy="simple"
    )
    told = tell("two old red warm")
    assert [(one["entity_group"], one["word"]) for one in told] == [("COLOUR", "red")]


@pytest.mark.long
def test_a_trained_head_keeps_its_tags_where_it_knows_those_of_the_data(tmp_path: Path) -> None:
    import transformers

    known = ["O", "I-COLOUR", "B-COLOUR", "B-OTHER"]
    config = configured("BertForSequenceClassification")
    config.id2label, config.vocab_size = dict(enumerate(known)), len(saved.tokenizer())
    transformers.BertForTokenClassification(config).save_pretrained(tmp_path / "model")
    saved.tokenizer().save_pretrained(tmp_path / "model")
    for change, expected in (("COLOUR", known), ("HUE", ["O", "B-HUE"])):
        path = Path(sentences(tmp_path / "a.txt"))
        path.write_text(path.read_text().replace("COLOUR", change))
        words = [f"--model.path={tmp_path / 'model'}", f"--data.path={path}"]
        config = complete_config(read_arguments(words))
        found = task_of(config).load_data(config)
        assert list(found.statistics["classes"]) == expected
        stages = task_of(config).build_model(config, found).build_stages([0, 1])
        assert stages[-1](stages[0](torch.ones(1, 4, dtype=torch.int64))).shape == (
            1,
            4,
            len(expected),
        )
