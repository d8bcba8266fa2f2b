"""Preference pairs get the tokens of TRL's ``DPOTrainer``, and nothing is lost without a word."""

from __future__ import annotations

import importlib.metadata
import json
import types
from pathlib import Path

import pytest
import transformers

from tests.app.planning import recipes
from tests.app.tasks.pretrained import test_chats
from tests.models import saved
from thinwire.app.cli import data as data_command
from thinwire.app.config import by_name
from thinwire.app.config.config import ConfigError
from thinwire.app.tasks.origins import describe_origins
from thinwire.app.tasks.pretrained import sample_file
from thinwire.app.tasks.pretrained.texts import load_texts
from thinwire.app.tasks.registry import task_of

TEMPLATES = Path(str(importlib.metadata.distribution("trl").locate_file("trl/chat_templates")))


def ask(text):
    return [{"role": "user", "content": text}]


def answer(text, **fields):
    return [{"role": "assistant", "content": text, **fields}]


def make_row(prompt, chosen, rejected, **columns):
    return {"prompt": prompt, "chosen": chosen, "rejected": rejected, **columns}


def make_implicit(row):
    return {name: row["prompt"] + row[name] for name in ("chosen", "rejected")}


CHATS = [
    make_row(ask("Sky?"), answer("It is blue."), answer("It is green, or so. " * 9)),
    make_row([*ask("Hi"), *answer("Hello"), *ask("Sea?")], answer("Wet"), answer("Dry")),
    make_row(ask("Tell me more. " * 30), answer("No"), answer("Yes")),
    make_row(ask("Same?"), answer("Yes"), answer("Yes")),
]
TEXTS = [
    make_row("The sky is", " blue.", " green, or so." * 20),
    make_row("One line\n", "\nand more", "less"),  # The line breaks may become one token.
    make_row("Human: Hi\n\nAssistant: ", "Hello", "Hello there"),
    make_row("Tell me more. " * 30, "No", "Yes"),
]
FORMATS = {
    "chats": CHATS,
    "implicit chats": [*map(make_implicit, CHATS)],
    "texts": TEXTS,
    "implicit texts": [*map(make_implicit, TEXTS), {"chosen": "Yes", "rejected": "No"}],
    "tools": [row | {"tools": json.dumps(test_chats.TOOLS)} for row in CHATS],
    "arguments": [row | {"chat_template_kwargs": {"enable_thinking": False}} for row in CHATS],
    "reasoning": [
        make_row(ask("Sky?"), answer("Blue", reasoning_content="Up"), answer("Red", **fields))
        for fields in ({"reasoning_content": "Down"}, {"reasoning_content": "Up"})
    ],
}


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    return test_chats.saved(tmp_path_factory.mktemp("tokenizer"))


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return saved.save(tmp_path_factory.mktemp("model"))


def write(folder, rows, name="pairs.jsonl"):
    (folder / name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(folder / name)


def build_config(source, path, context, **changes):
    values = {"model.kind": "causal-lm", "model.path": source, "model.context": context}
    values |= {"data.path": path, "data.validation": 0.0, "train.dpo": True, "lora.rank": 2}
    return by_name.build(values | {name.replace("__", "."): x for name, x in changes.items()})


def load(source, path, context, **changes):
    return load_texts(build_config(source, path, context, **changes), 4096, None)


def list_texts(split):
    """Return the ids and the mask of each text."""
    sizes = split.tokens.starts.diff().tolist()
    texts = zip(split.tokens.ids.split(sizes), split.tokens.loss_mask.split(sizes), strict=True)
    return [(ids.tolist(), mask.tolist()) for ids, mask in texts]


def prepare_with_trl(source, template, rows, context):
    """Return the same from TRL's preparation and its collator."""
    import accelerate
    import datasets
    from trl.trainer import dpo_trainer

    accelerate.PartialState(cpu=True)  # TRL's logger needs it.
    tokenizer = transformers.AutoTokenizer.from_pretrained(source)
    tokenizer.chat_template = template.read_text()
    trainer = types.SimpleNamespace(_tokenizer=tokenizer)
    options = types.SimpleNamespace(
        dataset_num_proc=None, max_length=context, truncation_mode="keep_start"
    )
    dataset = datasets.Dataset.from_list(rows)
    prepared = dpo_trainer.DPOTrainer._prepare_dataset(trainer, dataset, tokenizer, options, "a")
    collate = dpo_trainer.DataCollatorForPreference(pad_token_id=0, max_length=context)
    texts = []
    for example in prepared:
        batch = collate([example])
        for side, is_token in enumerate(batch["attention_mask"].bool()):
            mask = batch["completion_mask"][side, is_token].bool()
            texts.append((batch["input_ids"][side, is_token].tolist(), mask.tolist()))
    return texts


@pytest.mark.long
@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize("family", ["qwen2_5", "qwen3", "qwen3_5_think", "qwen3_5_nothink"])
def test_the_tokens_are_those_of_trl(source, tmp_path, family, name):
    template = TEMPLATES / f"{family}.jinja"
    context = 2000 if name == "tools" else 200
    options = {"data__chat_template": str(template)}
    if family != "qwen2_5":  # TRL counts the empty thought of a prompt with thinking off.
        options["data__turns"] = "whole"
    if name == "texts":  # TRL gives no text the template, not even a question.
        options["data__loss"] = "completion"
    found = load(source, write(tmp_path, FORMATS[name]), context, **options)
    assert list_texts(found.train) == prepare_with_trl(source, template, FORMATS[name], context)


def test_a_thought_in_either_answer_switches_thinking_on_for_both(source, tmp_path):
    row = make_row(ask("Sky?"), answer("Blue"), answer("Red", reasoning_content="Hmm"))
    template = str(TEMPLATES / "qwen3.jinja")
    found = load(source, write(tmp_path, [row]), 200, data__chat_template=template)
    _, (rejected, _) = list_texts(found.train)
    assert "Hmm" in transformers.AutoTokenizer.from_pretrained(source).decode(rejected)


LENGTHS = [
    make_row("one two", " red", " blue"),
    make_row("one two", " red", " red"),
    make_row("one two", " red", " old old old old old"),
    make_row("one two", " old old old old red", " old old old old blue"),
    make_row("one two one two one two", " red", " blue"),
]


def test_pairs_that_are_cut_dropped_or_equal_are_counted(model, tmp_path):
    found = load(model, write(tmp_path, LENGTHS), 6)
    assert found.train.tokens.starts.diff().tolist() == [4, 4, 4, 4, 4, 6, 6, 6]
    assert found.notes[0].split("; ") == [
        "2 pairs with an answer cut at the context of 6 tokens",
        "1 pair dropped whose prompt fills the context of 6 tokens",
        "1 pair with equal answers, which teach nothing",
        "1 pair with answers that the cut makes equal",
    ]
    assert found.notes[1].startswith("no chat template is used")
    assert "4 pairs" in sample_file.from_bytes(sample_file.to_bytes(found)).description


def test_a_single_usable_pair_is_refused_with_the_fate_of_the_others(model, tmp_path):
    path = write(tmp_path, [LENGTHS[0], LENGTHS[-1]])
    with pytest.raises(ConfigError, match=r"only one pair to train on \(1 pair dropped whose"):
        load(model, path, 6, data__validation=0.1)


def test_pairs_whose_prompt_is_in_an_unknown_column_are_counted(model, tmp_path):
    path = write(tmp_path, [{"cue": "one two", "chosen": "red is", "rejected": "blue is"}])
    assert load(model, path, 16).notes[0].startswith("1 pair without a prompt")
    assert "without a prompt" not in str(load(model, path, 16, data__text="cue").notes)


def test_long_pairs_can_be_dropped_but_not_split(model, tmp_path):
    path = write(tmp_path, LENGTHS)
    found = load(model, path, 6, data__long_texts="drop")
    assert len(found.train.tokens) == 4
    assert found.notes[0].startswith("3 pairs of more than 6 tokens dropped")
    with pytest.raises(ConfigError, match="split"):
        load(model, path, 6, data__long_texts="split")
    with pytest.raises(ConfigError, match="no pair to train on: 5 pairs dropped"):
        load(model, path, 2)


def make_numbered(count, answers=("red", "blue")):
    return [
        make_row(ask(" ".join(f"{number:03}")), answer(chosen), answer("old"))
        for number in range(count)
        for chosen in answers
    ]


def test_pairs_with_the_same_prompt_are_held_out_together(model, tmp_path):
    path = write(tmp_path, make_numbered(20))
    found = load(model, path, 32, data__validation=0.25, train__examples=1)
    trained, held_out = (
        {tuple(ids[: mask.index(True)]) for ids, mask in list_texts(split)}
        for split in (found.train, found.validation)
    )
    assert (len(trained), len(held_out), len(found.validation.tokens)) == (15, 5, 20)
    assert not trained & held_out
    ((_, prompt, expected, is_trained),) = found.examples
    assert (tuple(prompt) in held_out, is_trained) == (True, False)
    assert saved.tokenizer().decode(expected).startswith("red")


def test_files_of_pairs_are_mixed_and_traced_to_their_lines(model, tmp_path):
    first = write(tmp_path, make_numbered(2), "a.jsonl")
    second = write(tmp_path, LENGTHS[:2], "b.jsonl")
    mixed = load(model, first, 32, data__mix=(f"{second}:1",))
    config = build_config(model, first, 32)
    assert task_of(config).build_splits(config, mixed).training.epoch_size == 6
    found = load_texts(config, 4096, None)
    samples = task_of(config).build_splits(config, found).training
    assert describe_origins(found, samples, [1, 2]).endswith("a.jsonl lines 2-3")


def test_a_model_without_a_template_joins_question_and_answer(model, tmp_path):
    tokenizer = saved.tokenizer()
    tokenizer.chat_template = None
    tokenizer.save_pretrained(tmp_path)
    path = write(tmp_path, [{"question": "one two", "chosen": "red", "rejected": "old"}])
    for ids, mask in list_texts(load(str(tmp_path), path, 32).train):
        assert tokenizer.convert_ids_to_tokens(ids[:3]) == ["one", "two", "\n"]
        assert mask == [False, False, False, True, True]


@pytest.mark.long
def test_the_preset_suits_pairs(model, tmp_path):
    path = write(tmp_path, make_numbered(10))
    explicit = {"model.path": model, "data.path": path, "train.dpo": True, "out": str(tmp_path)}
    recipe = recipes.choose(explicit, arrange="none")
    defaults = recipe.settings
    lines = recipe.reasons
    assert defaults["train.epochs"] == 3
    assert not defaults.keys() & {"lora.tokens", "data.pack", "data.loss"}
    assert "DPO with beta 0.1" in lines[0]
    assert "learning rate 1e-05" in lines[0]
    assert not load(model, path, defaults["model.context"]).cut


@pytest.mark.long
def test_the_preview_shows_both_answers(model, tmp_path, capsys):
    path = write(tmp_path, make_numbered(10))
    assert data_command.run([model, path, "--dpo", "--json"]) == 0
    sample = json.loads(capsys.readouterr().out)["samples"][0]
    assert sample["learned"].startswith("red")
    assert sample["rejected"]["learned"].startswith("old")
    for operands in ([model, path], [path]):
        assert data_command.run([*operands, "--dpo"]) == 0
        assert "rejected, assistant: old" in capsys.readouterr().out
