"""Another machine gets only what a run reads of the user's files, and trains as with the files."""

import contextlib
import csv
import json
import random
import zipfile

import numpy as np
import pytest
import transformers
from PIL import Image

from tests import forks
from tests.app.pooled_runs import TINY
from tests.app.tasks.pretrained import test_seq2seq
from tests.chaos import Cluster
from tests.models import saved
from thinwire.app.config.config import ConfigError
from thinwire.app.data import large
from thinwire.app.runs.metrics import read_metrics
from thinwire.app.tasks import sent_data
from thinwire.app.tasks.gpt.task import GptTask
from thinwire.app.tasks.gpt.text import Text
from thinwire.app.tasks.vision.images import Images
from thinwire.utils import array_file

SECRET = "PRIVATE"
RAW = ["--steps=3", "--forward=raw", "--backward=raw", "--train.examples=0", "--threads=1"]
COLUMNS = ["--data.text=review", "--data.label=liked", "--model.kind=classifier"]


def write_table(path, count=60, length=6):
    """Write a table with a secret column, and with secrets in all columns of its last ten rows."""
    draw = random.Random(0)
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["review", "reply", "liked", "email"])
        for _ in range(count):
            review = " ".join(draw.choices(saved.WORDS, k=draw.randint(length // 2, length)))
            writer.writerow([review, review[:9], draw.choice(["no", "yes"]), SECRET])
        writer.writerows([[SECRET, SECRET, "no", SECRET]] * 10)
    return f"{path.name}#train[:{count}]"


def write_large_table(path):
    return write_table(path, count=large.TOKENIZED // 500, length=200)


def prepare_classifier(folder):
    saved.encoder(folder / "base")
    return [write_table(folder / "rows.csv"), *COLUMNS]


def prepare_large_classifier(folder):
    saved.encoder(folder / "base")
    data = write_large_table(folder / "rows.csv")
    return [data, *COLUMNS, "--model.context=16", "--data.validation=0.01"]


def prepare_token_classifier(folder):
    saved.encoder(folder / "base")
    with (folder / "rows.jsonl").open("w") as file:
        for number in range(60):
            words = random.Random(number).choices(saved.WORDS, k=4)
            row = {"tokens": words, "ner_tags": ["B-X", "O", "O", "B-Y"], "email": SECRET}
            print(json.dumps(row), file=file)
    return ["rows.jsonl", "--model.kind=token-classifier"]


def prepare_seq2seq(folder):
    test_seq2seq.model(folder / "base", "T5ForConditionalGeneration")
    return [write_table(folder / "rows.csv"), "--data.text=review,reply"]


def prepare_image_classifier(folder):
    sizes = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.ViTConfig(**sizes, intermediate_size=32, image_size=32, patch_size=8)
    transformers.ViTForImageClassification(config).save_pretrained(folder / "base")
    draw = np.random.default_rng(0)
    with zipfile.ZipFile(folder / "images.zip", "w") as archive:
        archive.writestr("notes.txt", SECRET)
        for number in range(40):
            with archive.open(f"{('cat', 'dog')[number % 2]}/{number}.jpg", "w") as file:
                image = Image.fromarray(draw.integers(0, 256, (20, 20), np.uint8))
                image.save(file, "JPEG", comment=SECRET)
    return ["images.zip"]


def join(cluster, *words):
    """Let a second machine join a command; return its output, and the data that were received."""
    meeting = "--nodes=2", "--address=127.0.0.1"
    first = cluster.typed("first", *words, *meeting)
    second = cluster.typed("second", "join", f"127.0.0.1:{cluster.port}")
    received = {}

    def has_ended():
        with contextlib.suppress(OSError):  # The files are deleted in the end.
            for path in (cluster.folder / "second/thinwire-received").rglob("*"):
                if path.is_file() and "base" not in path.parts:
                    received[path.name] = path.read_bytes()
        return first.poll() is not None

    cluster.until(has_ended, 200)
    cluster.completes(first, second)
    assert received
    return first.out.read_text(), b"".join(received.values())


def list_losses(folder):
    return [record["loss"] for record in read_metrics(folder) if "loss" in record]


def list_scores(output):
    return [row["loss"] for row in json.loads(output)["scores"]]


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "prepare",
    [
        prepare_classifier,
        prepare_large_classifier,
        prepare_token_classifier,
        prepare_seq2seq,
        prepare_image_classifier,
    ],
)
def test_a_run_and_its_scores_need_nothing_unused_on_the_other_machine(tmp_path, prepare):
    home = tmp_path / "first"
    data, *options = prepare(home)
    words = ["finetune", "base", data, *options, *RAW, "--parallel.pipeline=2"]
    forks.done(*words, "--nproc=2", "--out=alone", cwd=home, timeout=200)
    with Cluster(tmp_path) as cluster:
        _, trained = join(cluster, *words, "--out=run")
        output, scored = join(cluster, "eval", "run", "--json")
    assert SECRET.encode() not in trained + scored
    assert len(scored) < len(trained) / 2  # It has no training samples.
    assert list_losses(home / "run") == list_losses(home / "alone")
    alone = forks.done("eval", "run", "--json", cwd=home).stdout
    assert list_scores(output) == pytest.approx(list_scores(alone), rel=1e-5)


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("kind", ["classifier", "gpt", "resnet8"])
def test_scoring_another_file_sends_nothing_unused(tmp_path, kind):
    home = tmp_path / "first"
    other = "other.csv#train[:20]"
    if kind == "classifier":
        words = ["finetune", "base", *prepare_classifier(home), *RAW]
    elif kind == "gpt":
        home.mkdir()
        words = ["train", *TINY, "--steps=2"]
    else:
        (other,) = prepare_image_classifier(home)
        words = ["train", "--model.kind=resnet8", f"--data.path={other}", "--steps=2"]
    write_table(home / "other.csv", 20, length=60)
    forks.done(*words, "--out=run", cwd=home, timeout=200)
    scoring = ["eval", "run", other, "--json", *["--recalibrate=2"] * (kind == "resnet8")]
    with Cluster(tmp_path) as cluster:
        output, received = join(cluster, *scoring)
    assert SECRET.encode() not in received
    alone = forks.done(*scoring, cwd=home).stdout
    assert list_scores(output) == pytest.approx(list_scores(alone), rel=1e-4)


@pytest.mark.long
@pytest.mark.timeout(400)
def test_scoring_a_folder_with_splits_sends_only_the_scored_one(tmp_path):
    home = tmp_path / "first"
    saved.save(home / "base")
    (home / "base/chat_template.jinja").write_text(saved.TEMPLATE.replace("\n", " "))
    (home / "other").mkdir()
    saved.chats(home / "chats.jsonl")
    saved.chats(home / "other/validation.jsonl", 5)
    # Only the training split has a prefix to share, and the machines must agree on sharing.
    with (home / "other/train.jsonl").open("w") as file:
        for text in saved.texts(2000):
            turns = ("system", "one two " * 5), ("user", text), ("assistant", "old")
            messages = [{"role": role, "content": content} for role, content in turns]
            print(json.dumps({"messages": messages}), file=file)
    for name in ("run", "second"):
        forks.done("finetune", "base", "chats.jsonl", *RAW, f"--out={name}", cwd=home)
    scoring = ["eval", "run", "second", "other", "--json"]
    with Cluster(tmp_path) as cluster:
        output, received = join(cluster, *scoring)
    assert len(received) < 2000 * 4  # That is a token of each training record.
    alone = forks.done(*scoring, cwd=home).stdout
    for ours, expected in zip(*(json.loads(x)["runs"] for x in (output, alone)), strict=True):
        assert ours["scores"][0]["loss"] == pytest.approx(expected["scores"][0]["loss"], rel=1e-5)


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_resumed_run_sends_nothing_unused(tmp_path):
    home = tmp_path / "first"
    words = ["finetune", "base", *prepare_classifier(home), *RAW, "--parallel.pipeline=2"]
    with Cluster(tmp_path) as cluster:
        join(cluster, *words, "--out=run")
        _, received = join(cluster, "finetune", "--resume=run", "--steps=5")
    assert SECRET.encode() not in received
    assert len(list_losses(home / "run")) == 5


def test_remarks_on_the_files_are_not_sent(tmp_path):
    text = Text(b"one", b"two", "", "rows.csv", {SECRET: 1}, [SECRET])
    GptTask().write_sent_file(text, tmp_path / "sent")
    assert SECRET.encode() not in (tmp_path / "sent").read_bytes()
    assert sent_data.read_file(tmp_path / "sent", Text).validation == b"two"


@pytest.mark.parametrize(
    "document", [[], {}, {"other": 1}, {"training": ["0", [9], [9]]}, {"training": None}]
)
def test_a_received_file_that_does_not_fit_is_refused(tmp_path, document):
    blocks = array_file.serialize(1, document, {"0": np.zeros(4, np.int64)})
    array_file.write_file(tmp_path / "sent", blocks)
    with pytest.raises(ConfigError, match="is damaged"):
        sent_data.read_file(tmp_path / "sent", Images)
