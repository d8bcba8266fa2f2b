"""A run tokenizes once, keeps its samples as privately as its data, and names unusable rows."""

import dataclasses
import errno
import json
import shutil
import signal
import stat
from functools import partial

import pytest
import torch
import xxhash

from tests import forks
from tests.app.tasks.pretrained import marked
from tests.app.tasks.pretrained.marked import MARKS
from tests.chaos import Cluster
from thinwire.app.config import by_name
from thinwire.app.config.config import ConfigError
from thinwire.app.runs import kept_samples
from thinwire.app.runs.kept_samples import KEPT_SAMPLES, OWNED, SAMPLES
from thinwire.app.tasks.pretrained import sample_file, sample_store, texts, validation
from thinwire.app.tasks.pretrained.example_prompts import Example
from thinwire.app.tasks.pretrained.parts import TextSplit
from thinwire.app.tasks.pretrained.token_lists import Tokens
from thinwire.utils import array_file

CHATS = ("--data.loss=assistant", "--data.pack=false")
RUN = ("--train.batch=4", "--train.lr=0.01", "--train.examples=0", "--threads=1", "--out=run")


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return marked.save_model(tmp_path_factory.mktemp("model"))


def load(model, folder, *options, scratch=None):
    return marked.load(model, f"--data.path={folder}/a.jsonl", *CHATS, *options, scratch=scratch)[0]


def test_a_command_tokenizes_once_and_keeps_private_parts_apart(model, tmp_path, monkeypatch):
    marked.write_chats(tmp_path / "a.jsonl", MARKS[:40])
    first = load(model, tmp_path, scratch=tmp_path)
    monkeypatch.delattr(texts, "read_records")
    assert load(model, tmp_path, scratch=tmp_path).sha256 == first.sha256
    held = [record["content"][1]["content"] for record in json.loads(first.held_out)]
    chats = (f"user\xff?\xffassistant\xff{mark}" for mark in MARKS[:40] if mark not in held)
    assert {*first.hashes} > {xxhash.xxh3_64_intdigest(chat.encode("latin-1")) for chat in chats}
    assert len(first.hashes) == 2 * (40 - len(held))  # Each chat has one for its turn too.
    sent = sample_file.read_file(first.folder / SAMPLES)
    assert (sent.hashes, sent.held_out) == (None, "")
    assert not len(sample_file.read_file(first.folder / OWNED).train.tokens)


def test_a_file_of_samples_stores_every_attribute_of_the_texts(model, tmp_path):
    marked.write_chats(tmp_path / "a.jsonl", MARKS[:8])
    folder = load(model, tmp_path, scratch=tmp_path).folder
    document, arrays = array_file.map_file(folder / OWNED, sample_file.VERSION)
    attributes = {field.name for field in dataclasses.fields(texts.Texts)}
    # These data have no test split, and the examples are stored as two lists.
    assert attributes - {*document, *arrays} == {"test", "folder", "examples"}
    assert {"prompts", "expected"} <= {*document}


def make_texts(digest="a", **fields):
    """Return two texts for training and one for validation, which need no tokenizer."""
    ids = torch.arange(5, dtype=torch.int32)
    train = TextSplit(Tokens(ids, torch.tensor([0, 2, 5]), ids > 0), **fields)
    held = TextSplit(Tokens(ids + 5, torch.tensor([0, 5])))
    splits = {"train": train, "validation": held, "test": None}
    layout = {"context": 8, "pad": 0, "classes": ()}
    return texts.Texts(**splits, **layout, sha256=digest, source="a.jsonl", skipped={}, cut=0)


def store_texts(scratch, data, **settings):
    """Return what a command with these settings gets, whose tokenizer would give ``data``."""
    scratch.mkdir(exist_ok=True)
    config = by_name.build({"model.path": "base", "data.path": "a.jsonl"} | settings)
    return sample_store.load_samples(config, scratch, lambda: data)


def test_a_split_comes_back_from_its_file_as_it_was(tmp_path):
    tensors = {
        "labels": torch.tensor([1, 0]),
        "prefixes": torch.tensor([1]),
        "spans": torch.tensor([[0, 2], [2, 5]]),
        "order": torch.tensor([1, 0]),
    }
    written = make_texts(is_partial=True, **tensors)
    sample_file.write_file(written, tmp_path / SAMPLES)
    found = sample_file.read_file(tmp_path / SAMPLES)
    torch.testing.assert_close({name: getattr(found.train, name) for name in tensors}, tensors)
    assert found.train.tokens.ids.tolist() == [0, 1, 2, 3, 4]
    assert found.train.tokens.loss_mask.tolist() == [False, True, True, True, True]
    assert found.validation.tokens.ids.tolist() == [5, 6, 7, 8, 9]
    assert (found.train.is_partial, found.validation.is_partial) == (True, False)


@pytest.mark.parametrize(
    ("setting", "value", "is_reused"),
    [
        ("train.lr", 0.5, True),
        ("model.dtype", "nf4", True),
        ("train.seed", 7, False),  # It draws the records of large data.
        ("train.dpo", True, False),
        ("data.seed", 7, False),
        ("data.system", "Be brief.", False),
        ("data.date", "2020-01-01", False),
        ("model.context", 7, False),
    ],
)
def test_samples_are_reused_unless_a_setting_changes_them(setting, value, is_reused, tmp_path):
    store_texts(tmp_path, make_texts("old"))
    found = store_texts(tmp_path, make_texts("new"), **{setting: value})
    assert found.sha256 == ("old" if is_reused else "new")


def test_a_resumed_command_reads_the_samples_that_its_run_has_stored_last(tmp_path):
    for name in ("old", "new"):
        data = store_texts(tmp_path / name, make_texts(name))
        kept_samples.store_samples(data.folder, tmp_path)
    kept_samples.use_stored_samples(tmp_path / "old", tmp_path)
    assert store_texts(tmp_path / "old", make_texts("edited")).sha256 == "new"


def test_a_resumed_run_gets_its_first_examples_and_no_more_than_were_stored(tmp_path):
    examples = [Example("a", [1], [3], True), Example("b", [2], [4], False)]
    data = dataclasses.replace(make_texts(), num_examples=2, examples=examples)
    data = store_texts(tmp_path, data)
    kept_samples.store_samples(data.folder, tmp_path)
    kept_samples.use_stored_samples(tmp_path, tmp_path)
    found = store_texts(tmp_path, None, **{"train.examples": 1})
    assert [*found.examples] == examples[:1]
    configs = (by_name.build({"model.path": "base", "train.examples": count}) for count in (2, 3))
    assert [sample_store.is_enough(config, data) for config in configs] == [True, False]


def test_deleting_the_training_data_leaves_only_the_held_out_samples(tmp_path):
    kept_samples.store_samples(store_texts(tmp_path, make_texts()).folder, tmp_path)
    kept_samples.delete_training_data(tmp_path)
    assert [path.name for path in (tmp_path / KEPT_SAMPLES).iterdir()] == [OWNED]


def test_samples_are_not_joined_with_the_held_out_samples_of_other_data(tmp_path):
    old, new = (store_texts(tmp_path / name, make_texts(name)).folder for name in ("old", "new"))
    shutil.copy(new / OWNED, old / OWNED)  # A kill may come between the two files.
    with pytest.raises(sample_file.DamagedSamplesError, match="do not match"):
        sample_store.read_folder(old)


def test_any_damage_to_a_file_of_samples_is_named(model, tmp_path):
    marked.write_chats(tmp_path / "a.jsonl", MARKS[:8])
    path = load(model, tmp_path, scratch=tmp_path).folder / SAMPLES
    whole = path.read_bytes()
    damaged = tmp_path / "damaged"
    for at in range(0, len(whole), 13):
        flipped = whole[:at] + bytes([whole[at] ^ 4]) + whole[at + 1 :]
        for content in (whole[:at], flipped):
            damaged.write_bytes(content)
            with pytest.raises(ConfigError, match=f"{damaged} is damaged"):
                sample_file.read_file(damaged)


def test_a_full_disk_is_one_line_and_leaves_no_half_file(model, tmp_path, monkeypatch):
    marked.write_chats(tmp_path / "a.jsonl", MARKS[:8])

    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(array_file, "patiently", fail)
        with pytest.raises(ConfigError, match=r"do not fit into .*TMPDIR"):
            load(model, tmp_path, scratch=tmp_path)
    assert not [*tmp_path.rglob("*.thinwire*")]
    assert len(load(model, tmp_path, scratch=tmp_path).train.tokens) == 7


@pytest.mark.parametrize("bad", [[0], [3, 17, 30]])
def test_unusable_rows_give_the_samples_of_the_file_without_them(model, tmp_path, bad):
    marked.write_chats(
        tmp_path / "a.jsonl", [x for at, x in enumerate(MARKS[:31]) if at not in bad]
    )
    clean = load(model, tmp_path)
    marked.write_chats(tmp_path / "a.jsonl", MARKS[:31], dict.fromkeys(bad, "bad"))
    data = load(model, tmp_path)
    assert data.sha256 == clean.sha256
    (item,) = data.left_out
    assert item.count == len(bad)
    assert all(f"line {index + 1}" in str(item) for index in bad)


def test_a_fourth_unusable_row_refuses_a_small_file(model, tmp_path):
    marked.write_chats(tmp_path / "a.jsonl", MARKS[:31], dict.fromkeys([2, 3, 17, 30], "bad"))
    with pytest.raises(ConfigError, match=r"line 3: .*no bad questions.*4 of its 31 rows"):
        load(model, tmp_path)


def test_validation_data_without_a_target_are_named(model, tmp_path):
    marked.write_chats(tmp_path / "a.jsonl", MARKS[:8])
    held = marked.write_chats(tmp_path / "b.jsonl", MARKS[8:9], {0: "? " * 40})
    with pytest.raises(ConfigError, match=f"--data.validation: {held} has nothing to validate"):
        load(model, tmp_path, f"--data.validation={held}")


def start_on_two(cluster, *words):
    first = cluster.typed("first", "finetune", *words, "--address=127.0.0.1")
    return first, cluster.typed("second", "join", f"127.0.0.1:{cluster.port}")


def stop_after(cluster, machines, steps):
    cluster.until(lambda: len(cluster.losses()) >= steps, 120)
    machines[0].send_signal(signal.SIGINT)
    assert {machine.wait(60) for machine in machines} == {130}, cluster.shown()
    cluster.started.clear()


@pytest.mark.long
def test_a_run_without_its_data_resumes_to_the_bit_on_two_machines(model, tmp_path):
    words = [str(model), "a.jsonl", "--nodes=2", "--pipeline.cuts=1", "--train.epochs=4", *RUN]
    words.append("--link.latency=20ms")
    with Cluster(tmp_path / "quiet") as quiet:
        (quiet.folder / "first").mkdir(parents=True, exist_ok=True)
        marked.write_chats(quiet.folder / "first/a.jsonl", MARKS[:40])
        quiet.completes(*start_on_two(quiet, *words))
    with Cluster(tmp_path / "stopped") as cluster:
        (cluster.folder / "first").mkdir(parents=True, exist_ok=True)
        data = marked.write_chats(cluster.folder / "first/a.jsonl", MARKS[:40])
        stop_after(cluster, start_on_two(cluster, *words), 12)
        (received,) = cluster.folder.glob("second/thinwire-received/*/[!.]*")
        assert (received.name, stat.S_IMODE(received.parent.stat().st_mode)) == (SAMPLES, 0o700)
        data.unlink()
        shutil.rmtree(cluster.run / ".data")
        cluster.completes(*start_on_two(cluster, "--resume=run"))
    name = "adapter/adapter_model.safetensors"
    assert (cluster.run / name).read_bytes() == (quiet.run / name).read_bytes()
    assert [*cluster.folder.rglob("*.thinwire")] == [cluster.run / KEPT_SAMPLES / OWNED]
    scores = forks.done("eval", "run", "--json", "--generate", cwd=cluster.folder / "first").stdout
    expected = json.loads((cluster.run / "summary.json").read_text())["val_loss"]
    assert json.loads(scores)["scores"][0]["loss"] == pytest.approx(expected, abs=0.002)  # 6 bits


@pytest.mark.long
def test_damaged_samples_are_made_again_or_refused(model, tmp_path):
    with Cluster(tmp_path) as cluster:
        home = tmp_path / "first"
        home.mkdir(exist_ok=True)
        marked.write_chats(home / "a.jsonl", MARKS[:40])
        words = ["finetune", str(model), "a.jsonl", "--nproc=1", "--train.epochs=30", *RUN]
        stop_after(cluster, [cluster.typed("first", *words)], 3)
    samples = cluster.run / KEPT_SAMPLES / SAMPLES
    samples.write_bytes(samples.read_bytes()[:-1])
    (home / "a.jsonl").rename(home / "moved")
    (cluster.run / ".data").rename(home / "copy")
    (line,) = forks.done("finetune", "--resume=run", cwd=home, code=2).stderr.splitlines()[-1:]
    assert f"{SAMPLES} is damaged" in line
    (home / "moved").rename(home / "a.jsonl")
    assert "made again" in forks.done("finetune", "--resume=run", cwd=home).stderr


def run_with_another_reader(words):
    """Hold out other records than today's reader does, and lose one of the rest."""
    validation.split_validation = lambda records, *_: (records[4:], records[:3])
    return forks.command(words)


@pytest.mark.long
def test_a_run_that_another_reader_began_migrates_unless_its_file_is_edited(model, tmp_path):
    path = marked.write_chats(tmp_path / "a.jsonl", MARKS[:40])
    original = path.read_text()
    words = ["finetune", str(model), "a.jsonl", "--nproc=1", "--train.epochs=1", *RUN]
    with forks.Fork(partial(run_with_another_reader, words), tmp_path) as fork:
        assert fork.wait(120) == 0, fork.communicate()
    held = json.loads((tmp_path / "run/.held-out.json").read_text())["records"]
    longer = ["finetune", "--resume=run", "--train.epochs=2"]
    path.write_text(original.replace("m7", "m77"))
    assert "a.jsonl has changed" in forks.done(*longer, cwd=tmp_path, code=2).stderr
    path.write_text(original)
    shown = forks.done(*longer, cwd=tmp_path)
    assert "resume: the samples have changed" in shown.stdout + shown.stderr
    stored = sample_file.read_file(tmp_path / "run" / KEPT_SAMPLES / OWNED)
    assert [x["content"] for x in json.loads(stored.held_out)] == [x["content"] for x in held]
    assert len(stored.hashes) == 2 * (40 - len(held))  # of each chat, and of its one turn
