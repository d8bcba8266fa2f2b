"""Each token of a document is trained once, held out, or counted as left out."""

import collections
import json
import random
import re

import pytest
import tokenizers
import torch
import transformers

from thinwire.app.config import by_name
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.pretrained import texts
from thinwire.app.tasks.pretrained.task import CausalTask

NUM_WORDS = 12_000
SPECIAL = ["<s>", "</s>", "user", "assistant"]
TEMPLATE = (
    "{% for m in messages %}{{ m.role }} {{ m.content }} </s> {% endfor %}"
    "{% if add_generation_prompt %}assistant {% endif %}"
)


def save_tokenizer(folder, bos):
    """Save a tokenizer of numbered words. ``bos`` says who writes BOS, if anyone does."""
    words = [*SPECIAL, *(f"w{number}" for number in range(NUM_WORDS))]
    model = tokenizers.models.WordLevel({word: at for at, word in enumerate(words)}, "user")
    inner = tokenizers.Tokenizer(model)
    inner.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    if bos == "tokenizer":
        inner.post_processor = tokenizers.processors.TemplateProcessing(
            "<s> $A", None, [("<s>", 0)]
        )
    template = "<s> " + TEMPLATE if bos else TEMPLATE
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=inner, bos_token="<s>", eos_token="</s>", chat_template=template
    ).save_pretrained(folder)


def write_files(folder, draw):
    """Write documents, rows of texts and chats, whose words all differ.

    Returns the words of each document by its file, and all files.
    """
    numbers = iter(range(NUM_WORDS))

    def draw_words(count):
        return [next(numbers) for _ in range(count)]

    def join(words):
        return " ".join(f"w{number}" for number in words)

    documents = collections.defaultdict(list)
    for index in range(draw.randint(1, 3)):
        words = draw_words(draw.choice([5, 200, 1500]))
        documents[folder / f"manual{index}.md"].append(words)
        (folder / f"manual{index}.md").write_text(join(words))
    rows = [draw_words(draw.choice([3, 40, 150])) for _ in range(draw.choice([2, 25]))]
    documents[folder / "texts.jsonl"] = rows
    (folder / "texts.jsonl").write_text("".join(json.dumps({"text": join(x)}) + "\n" for x in rows))
    files = [*documents]
    if draw.random() < 0.6:
        roles = ("user", "assistant")
        chats = [[{"role": x, "content": join(draw_words(4))} for x in roles] for _ in range(20)]
        files.append(folder / "chats.jsonl")
        files[-1].write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    draw.shuffle(files)
    return documents, files


def count_targets(samples, indices=None):
    """Return how often each word is a target, and the first token of each text."""
    indices = torch.arange(len(samples)) if indices is None else indices
    batch = samples.get_batch(indices)
    firsts = set()
    for row, sizes in zip(batch.inputs, batch.lengths.view(len(indices), -1), strict=True):
        sizes = sizes[sizes > 0]
        firsts |= {*row[sizes.cumsum(0) - sizes].tolist()}
    words = batch.target[batch.target != IGNORED] - len(SPECIAL)
    return collections.Counter(words[words >= 0].tolist()), firsts


@pytest.mark.long_except("[0-5]")
@pytest.mark.parametrize("seed", range(12))
def test_each_token_of_a_document_is_trained_once_or_held_out(tmp_path, seed):
    draw = random.Random(seed)
    bos = [None, "tokenizer", "template"][seed % 3]
    save_tokenizer(tmp_path / "model", bos)
    documents, files = write_files(tmp_path, draw)
    values = {"model.kind": "causal-lm", "model.path": str(tmp_path / "model")}
    values |= {"data.path": ",".join(map(str, files)), "data.loss": "assistant"}
    values |= {"data.pack": draw.random() < 0.5, "model.context": draw.choice([16, 64])}
    config = by_name.build(values)
    data = texts.load_texts(config, 1024, None)
    splits = CausalTask().build_splits(config, data)
    trained, firsts = count_targets(splits.training)
    held_out, held_firsts = count_targets(splits.validation)
    if bos:
        assert firsts == held_firsts == {0}
    for rows in documents.values():
        for words in rows:
            # Without BOS, nothing comes before a text's first token, or before its held-out end.
            counts = [trained[word] + held_out[word] for word in words]
            assert max(counts) == 1
            assert counts.count(0) <= (0 if bos else 2)
    for path, (words, *_) in documents.items():
        assert path.suffix == ".jsonl" or sum(map(trained.get, words, [0] * NUM_WORDS)) > 0

    (note,) = (note for note in data.notes if note.startswith("shares of the trained tokens"))
    shares = {name: float(x) for x, name in re.findall(r"([\d.]+) % from ([^,]+)", note)}
    batch = splits.training.get_batch(torch.arange(len(splits.training)))
    # The end of a text counts too, and belongs to the file of the word before it.
    owners = torch.where(batch.target == 1, batch.inputs, batch.target)[batch.target != IGNORED]
    for path, rows in documents.items():
        tokens = torch.tensor([word + len(SPECIAL) for words in rows for word in words])
        expected = 100 * torch.isin(owners, tokens).float().mean().item()
        assert shares[str(path)] == pytest.approx(expected, abs=0.5)


@pytest.mark.parametrize(("policy", "lost"), [("truncate", 102 - 16), ("drop", 102)])
def test_tokens_that_a_setting_leaves_out_are_counted(tmp_path, policy, lost):
    save_tokenizer(tmp_path / "model", "tokenizer")
    (tmp_path / "long.md").write_text(" ".join(f"w{number}" for number in range(100)))
    (tmp_path / "short.md").write_text("w100 w101")
    values = {"model.kind": "causal-lm", "model.path": str(tmp_path / "model")}
    values |= {"data.path": str(tmp_path / "*.md"), "data.long_texts": policy}
    config = by_name.build(values | {"model.context": 16, "data.validation": 0})
    assert f"{lost} tokens left out" in " ".join(texts.load_texts(config, 1024, None).notes)


@pytest.mark.parametrize("weight", [1, 3])
def test_a_mix_weighs_the_pieces_of_a_manual_against_chats(tmp_path, weight):
    save_tokenizer(tmp_path / "model", "tokenizer")
    manual, chats = tmp_path / "manual.md", tmp_path / "chats.jsonl"
    manual.write_text("\n".join(f"w{number}" for number in range(8000)))
    roles = ("user", "assistant")
    rows = [[{"role": x, "content": f"w{9000 + k}"} for x in roles] for k in range(30)]
    chats.write_text("".join(json.dumps({"messages": row}) + "\n" for row in rows))
    values = {"model.kind": "causal-lm", "model.path": str(tmp_path / "model"), "data.pack": False}
    values |= {"data.mix": [f"{manual}:1", f"{chats}:{weight}"], "data.validation": 0}
    config = by_name.build(values | {"data.path": str(chats), "model.context": 16})
    samples = CausalTask().build_splits(config, texts.load_texts(config, 1024, None)).training
    trained, _ = count_targets(samples, samples.rotation and samples.rotation.list_samples(0))
    num_chats = sum(trained[9000 + k] for k in range(30)) / len(roles)
    assert num_chats / samples.epoch_size == pytest.approx(weight / (1 + weight), abs=0.03)
    if weight == 1:
        assert all(trained[word] == 1 for word in range(8000))
