"""Large data are tokenized before the first step, and each of their words is trained once."""

import collections
import json
import multiprocessing

import pytest
import torch
import transformers

from tests.app.tasks.pretrained import marked
from tests.app.tasks.pretrained.marked import MARKS
from tests.app.train_line import read_arguments
from thinwire.app.config.config import ConfigError
from thinwire.app.data import formats, large, stored
from thinwire.app.planning.resolve.consistency import complete_config
from thinwire.app.tasks.pretrained import large_split
from thinwire.app.tasks.registry import task_of

CHATS = ("--data.loss=assistant", "--data.pack=false")


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return marked.save_model(tmp_path_factory.mktemp("model"))


@pytest.fixture(autouse=True)
def small_is_large(monkeypatch):
    monkeypatch.setattr(large, "LARGE", 0)
    monkeypatch.setattr(formats, "has_plugins", lambda: True)  # This spares a subprocess.
    monkeypatch.setattr(stored, "LONG", 1000)
    monkeypatch.setattr(large_split, "CHUNK_BYTES", 1000)
    monkeypatch.setattr(large_split, "_count_workers", lambda: 1)


def count_all(splits, sampler):
    return marked.count_epochs(splits, sampler, 1)[0] + marked.count_held_out(splits)


@pytest.mark.parametrize("pack", ["true", "false"])
@pytest.mark.parametrize("gap", [" ", "\n"])
def test_each_word_of_an_uneven_document_is_trained_once(model, tmp_path, gap, pack):
    sparse = [word for mark in MARKS[:300] for word in (mark, "long" * 15)]
    (tmp_path / "a.txt").write_text(gap.join(["?", *sparse, *MARKS[300:]]))
    options = [f"--data.path={tmp_path}/a.txt", "--data.validation=0", f"--data.pack={pack}"]
    _, splits, sampler = marked.load(model, *options, scratch=tmp_path)
    assert count_all(splits, sampler) == collections.Counter(MARKS)


@pytest.mark.long_except("true")
@pytest.mark.parametrize("pack", ["true", "false"])
def test_each_chat_is_trained_held_out_or_named(model, tmp_path, pack):
    questions = {70: "bad", 411: "bad", 500: "? " * 40}
    path = marked.write_chats(tmp_path / "a.jsonl", MARKS[:600], questions)
    with path.open("a") as file:  # A text has no mask of its own, unlike the chats.
        print(json.dumps({"text": "? m600"}), file=file)
    options = [f"--data.path={path}", *CHATS, f"--data.pack={pack}", "--data.long-texts=truncate"]
    data, splits, sampler = marked.load(model, *options, scratch=tmp_path)
    expected = collections.Counter(MARKS[:601]) - collections.Counter(["m70", "m411", "m500"])
    assert count_all(splits, sampler) == expected
    (refused,) = (item for item in data.left_out if "no bad questions" in item.why)
    assert (refused.count, [*refused.places]) == (2, ["line 71", "line 412"])
    assert "a.jsonl line 501" in " ".join(data.notes)


@pytest.mark.long
def test_a_file_with_many_unusable_rows_is_refused(model, tmp_path):
    path = marked.write_chats(tmp_path / "a.jsonl", MARKS[:200], dict.fromkeys(range(11), "bad"))
    with pytest.raises(ConfigError, match=r"no bad questions.*11 of its 200 rows"):
        marked.load(model, f"--data.path={path}", *CHATS)
    marked.write_chats(path, MARKS[:200], dict.fromkeys(range(10), "bad"))
    data, splits, sampler = marked.load(model, f"--data.path={path}", *CHATS)
    assert count_all(splits, sampler).total() == 190
    assert [[*item.places] for item in data.left_out] == [["line 1", "line 2", "line 3"]]


@pytest.mark.long
def test_one_drawn_row_does_not_refuse_its_file(model, tmp_path):
    marked.write_chats(tmp_path / "a.jsonl", MARKS[:1000])
    for number in range(20):
        marked.write_chats(tmp_path / f"{number}.jsonl", MARKS[1000 + number :: 1000], {0: "bad"})
    data = marked.load(model, f"--data.path={tmp_path}", *CHATS, "--train.steps=2")[0]
    assert 0 < len(data.left_out) < 20


@pytest.mark.long
@pytest.mark.parametrize("replicas", [1, 2])
def test_more_steps_extend_the_subset_of_few(model, tmp_path, replicas):
    path = marked.write_chats(tmp_path / "a.jsonl", MARKS)
    options = [f"--data.path={path}", *CHATS, f"--parallel.data={replicas}"]
    orders = []
    digests = set()
    for length in ("--train.steps=2", "--train.steps=10", "--train.epochs=1"):
        data, splits, sampler = marked.load(model, *options, length, scratch=tmp_path)
        batches = marked.list_steps(sampler, sampler.steps_per_epoch)
        orders.append(marked.list_marks(splits.training, torch.cat(batches)))
        digests.add(data.sha256)
        is_subset = len(data.train.tokens) < len(MARKS) / 2
        assert is_subset == ("the counts are of these" in str(data.notes)) == ("steps" in length)
    few, more, whole = orders
    assert few == more[: len(few)]
    assert more == whole[: len(more)]
    assert len(digests) == 1
    assert max(int(mark[1:]) for mark in few[:16]) > len(MARKS) / 2  # They are not the first.


@pytest.mark.long_except("fork")
@pytest.mark.parametrize("start", ["fork", "spawn"])
def test_several_processes_give_the_samples_of_one(model, tmp_path, monkeypatch, start):
    path = marked.write_chats(tmp_path / "a.jsonl", MARKS[:900], {5: "bad"})
    alone = marked.load(model, f"--data.path={path}", *CHATS)[0]
    others = multiprocessing.active_children()
    context = multiprocessing.get_context(start)
    monkeypatch.setattr(multiprocessing, "get_context", lambda _: context)
    monkeypatch.setattr(large_split, "_count_workers", lambda: 2)
    together = marked.load(model, f"--data.path={path}", *CHATS)[0]
    assert (together.sha256, together.left_out) == (alone.sha256, alone.left_out)
    assert torch.equal(together.train.tokens.ids, alone.train.tokens.ids)
    assert {*multiprocessing.active_children()} <= {*others}


def write_reviews(path, count):
    """Write texts of two classes, of which a few are very long, and return them."""
    sizes = [40 if number % 97 == 50 else 1 + number % 5 for number in range(count)]
    texts = [" ".join(MARKS[number : number + size]) for number, size in enumerate(sizes)]
    rows = [{"text": text, "label": "ab"[number % 2]} for number, text in enumerate(texts)]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return rows


@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.long)])
def test_a_classifier_gets_the_tokens_and_the_label_of_each_record(
    model, tmp_path, monkeypatch, workers
):
    monkeypatch.setattr(large_split, "_count_workers", lambda: workers)
    rows = write_reviews(tmp_path / "a.jsonl", 800)
    options = [f"--data.path={tmp_path}/a.jsonl", "--model.kind=classifier", "--data.validation=0"]
    data, splits, _ = marked.load(model, *options, scratch=tmp_path)
    batch = splits.training.get_batch(torch.arange(len(splits.training)))
    samples = zip(batch.inputs.tolist(), batch.lengths, batch.target, strict=True)
    found = [(ids[:length], data.classes[label]) for ids, length, label in samples]
    tokenize = transformers.AutoTokenizer.from_pretrained(model)
    expected = [
        (tokenize(row["text"], truncation=True, max_length=32).input_ids, row["label"])
        for row in rows
    ]
    assert sorted(found) == sorted(expected)
    assert data.cut == 8


def test_a_classifier_refuses_a_long_text_as_in_a_small_file(model, tmp_path):
    with (tmp_path / "a.csv").open("w") as file:
        print("text,label", "m1,a", "m2,b", "m3 " * 3000 + ",a", sep="\n", file=file)
    options = [f"--data.path={tmp_path}/a.csv", "--model.kind=classifier", "--data.validation=0"]
    with pytest.raises(ConfigError, match=r"a\.csv line 4 has 3,000 tokens.*--model\.context"):
        marked.load(model, *options, "--model.context=0")


@pytest.mark.long_except("classifier")
@pytest.mark.parametrize("kind", ["classifier", "packed", "split"])
def test_a_sample_stands_for_all_records_until_a_run_needs_them(model, tmp_path, kind):
    write_reviews(tmp_path / "a.jsonl", 2000)
    words = [f"--model.path={model}", f"--data.path={tmp_path}/a.jsonl", "--model.context=32"]
    words += {"classifier": ["--model.kind=classifier"], "split": ["--data.pack=false"]}.get(
        kind, []
    )
    config = complete_config(read_arguments(words))
    task = task_of(config)
    sample = task.load_data(config.with_sampled_data(), tmp_path)
    whole = task.load_data(config, tmp_path)
    assert len(sample.train.tokens) < len(whole.train.tokens) / 4
    assert sample.sha256 == whole.sha256
    estimated, real = (task.build_splits(config, data).training for data in (sample, whole))
    assert len(estimated) == pytest.approx(len(real), rel=0.2)
    assert estimated.max_width() == real.max_width() == 32
