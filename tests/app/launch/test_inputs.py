"""Only the files that a run reads are sent and compared, and the starter names them."""

import asyncio
import io
import json
import shutil
import zipfile

import pytest
import torch
from safetensors.torch import save

from thinwire.app.config import by_name
from thinwire.app.config.config import CAUSAL, CLASSIFIER, KINDS, VISION, ConfigError
from thinwire.app.launch.transfer import inputs
from thinwire.app.tasks.gpt import text
from thinwire.app.tasks.pretrained import texts
from thinwire.app.tasks.vision import images
from thinwire.utils.console.screen import console

JUNK = b"\0\1 private"
CARD = "---\nconfigs:\n- config_name: a\n  data_files: a.jsonl\n---\n"


def kind(wanted):
    return {"model.kind": next(name for name in KINDS if KINDS[name] == wanted)}


def rows(name, count=9, labelled=False):
    found = [{"text": f"This is the text {k} of {name}."} for k in range(count)]
    for k, row in enumerate(found if labelled else ()):
        row["label"] = "ab"[k % 2]
    return "".join(json.dumps(row) + "\n" for row in found)


def png(shade):
    file = io.BytesIO()
    pytest.importorskip("PIL.Image").new("L", (4, 4), shade).save(file, "PNG")
    return file.getvalue()


def idx(*shape):
    head = bytes([0, 0, 8, len(shape)]) + b"".join(size.to_bytes(4) for size in shape)
    return head + bytes(k % 2 for k in range(torch.Size(shape).numel()))


def zipped(name):
    with zipfile.ZipFile(file := io.BytesIO(), "w") as archive:
        archive.writestr(zipfile.ZipInfo("a.jsonl"), rows(name))
    return file.getvalue()


def write(folder, files):
    """Write texts and bytes as they are, and a number as an image of that shade."""
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        data = png(content) if isinstance(content, int) else content
        (folder / name).write_bytes(data.encode() if isinstance(data, str) else data)


def samples(settings):
    config = by_name.build(settings)
    if KINDS[config.model.kind] == VISION:
        return images.load_images(config.data).sha256
    if KINDS[config.model.kind] in (CAUSAL, CLASSIFIER):
        parts = texts.read_records(config).parts
        return {name: [(r.content, r.label) for r in part] for name, part in parts.items()}
    return text.load_text(config.data, 4).sha256


class Machines:
    """A starting and a joining machine, each in its own folder."""

    def __init__(self, folder, monkeypatch):
        self.first = folder / "first"
        self.second = folder / "second"
        self.second.mkdir()
        self._enter = monkeypatch.chdir

    def start(self, settings, sent):
        self._enter(self.first)
        self.settings = settings
        self.sources = inputs.list_sources(by_name.build(settings), None, sent, console(True))
        return {path.as_posix() for path in inputs.offered_files(self.sources).values()}

    def join(self):
        self._enter(self.second)
        found = inputs.localize_inputs(self.sources, {}, self, console(True), self.settings)
        return self.settings | asyncio.run(found)

    async def fetch(self, lacking, advance, resumes):
        for name, (place, *_) in lacking.items():
            place.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(self.first / inputs.offered_files(self.sources)[name], place)


@pytest.fixture
def machines(tmp_path, monkeypatch):
    return Machines(tmp_path, monkeypatch)


CHATS = kind(CAUSAL) | {"data.path": "d"}
IMAGES = kind(VISION) | {"data.path": "d"}
A = {"d/a.jsonl": rows("a")}
CLASSES = {"d/cat/1.png": 1, "d/cat/2.png": 2, "d/dog/1.png": 3, "d/dog/2.png": 4}
#: The settings, the files that are read, and those that are not.
CASES = {
    "a table": (
        CHATS,
        A,
        {"d/id": "a key", "d/README.md": "Hi", "d/x.docx": JUNK, "d/n.csv": "a,b\n1,2\n3,4\n"},
    ),
    "texts": (
        {"data.path": "d"},
        {"d/a.txt": "one " * 99, "d/b/c.txt": "two " * 99},
        {"d/x": JUNK},
    ),
    "an archive": (CHATS, {"d/a.zip": zipped("a")}, {"d/x.pdf": b"%PDF"}),
    "a pattern": (CHATS | {"data.path": "d/*"}, A, {"d/0.pdf": b"%PDF", "d/x/y": JUNK}),
    "a list": (CHATS | {"data.path": "e/*,d/a.jsonl,d/k"}, A | {"d/k": "text"}, {"e/x": JUNK}),
    "entries": (CHATS | {"data.path": "k,d/a.jsonl#train"}, A | {"k": "a text"}, {}),
    "validation": (
        CHATS | {"data.validation": "v"},
        A | {"v/valid.jsonl": rows("v")},
        {"d/valid.jsonl": rows("w"), "v/train.jsonl": rows("t"), "v/x": JUNK},
    ),
    "a mix": (CHATS | {"data.mix": ["e:2"]}, A | {"e/b.jsonl": rows("b")}, {"e/x": JUNK}),
    "a card": (CHATS | {"data.path": "d/a"}, A | {"d/README.md": CARD}, {"d/b.jsonl": rows("b")}),
    "a slice": (
        CHATS | {"data.path": "d#train[10:14]"},
        A | {"d/b.jsonl": rows("b")},
        {"d/c.jsonl": rows("c")},
    ),
    "a share": (
        CHATS | {"data.path": "d#train[:25%]"},
        A | {"d/b.jsonl": rows("b")},
        {"d/x": JUNK},
    ),
    "a name that decides": (
        CHATS,
        A | {"d/web_dev.jsonl": rows("w"), "d/train_ids.csv": "a,b\n1,2\n3,4\n"},
        {"d/x": JUNK},
    ),
    "a split without labels": (
        CHATS | kind(CLASSIFIER),
        {"d/train.jsonl": rows("a", labelled=True)},
        {"d/test.jsonl": rows("b")},
    ),
    "classes of texts": (
        CHATS | kind(CLASSIFIER),
        {f"d/{name}/{k}.txt": f"{name} {k}" for name in "ab" for k in range(3)},
        {"d/notes.txt": "private"},
    ),
    "images": (IMAGES, CLASSES, {"d/me.png": 9, "d/cat/notes.txt": "private"}),
    "listed images": (
        IMAGES,
        {f"d/{k}.png": k for k in range(4)}
        | {"d/metadata.csv": "file_name,label\n0.png,a\n1.png,b\n2.png,a\n3.png,b\n"},
        {"d/me.png": 9, "d/other.csv": "a,b\n1,2\n"},
    ),
    "arrays": (
        IMAGES,
        {"d/train-images-idx3-ubyte": idx(6, 2, 2), "d/train-labels-idx1-ubyte": idx(6)},
        {"d/notes.txt": "private"},
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_the_files_that_are_read_are_sent_and_give_the_same_samples(machines, case):
    settings, read, others = CASES[case]
    write(machines.first, read | others)
    assert machines.start(settings, ["data"]) == {*read}
    expected = samples(settings)
    assert samples(machines.join()) == expected


@pytest.mark.long_except("a table", "texts", "an archive")
@pytest.mark.parametrize("case", CASES)
def test_an_own_copy_may_differ_in_files_that_are_not_read(machines, case):
    settings, read, others = CASES[case]
    write(machines.first, read | others | {"d/first.pdf": b"%PDF"})
    write(machines.second, read | others | {"d/0.pdf": b"%PDF", "d/1.pdf": b"%PDF"})
    machines.start(settings, [])
    expected = samples(settings)
    assert samples(machines.join()) == expected


@pytest.mark.parametrize("path", ["d", "d/*"])
def test_a_copy_with_more_data_is_refused_or_replaced(machines, path):
    write(machines.first, A)
    write(machines.second, A | {"d/0.jsonl": rows("b")})
    machines.start(CHATS | {"data.path": path}, [])
    with pytest.raises(ConfigError, match=r"0\.jsonl is here, but not on the starting machine"):
        machines.join()
    machines.start(CHATS | {"data.path": path}, ["data"])
    assert machines.join()["data.path"].startswith("thinwire-received")


def test_only_data_cross_from_behind_a_link(machines, tmp_path):
    write(tmp_path, {"home/tax.pdf": b"%PDF", "home/b.jsonl": rows("b")})
    write(machines.first, A)
    (machines.first / "d/link").symlink_to(tmp_path / "home")
    assert machines.start(CHATS, ["data"]) == {"d/a.jsonl", "d/link/b.jsonl"}


@pytest.mark.long
@pytest.mark.parametrize("path", ["d", "d#other", "d/train"])
def test_of_a_saved_data_set_the_splits_that_are_read_are_sent(machines, path):
    datasets = pytest.importorskip("datasets")
    splits = {
        n: datasets.Dataset.from_dict({"text": [f"{n} a", f"{n} b"]}) for n in ("train", "other")
    }
    datasets.DatasetDict(splits).save_to_disk(machines.first / "d")
    settings = CHATS | {"data.path": path}
    shards = [name for name in machines.start(settings, ["data"]) if name.endswith(".arrow")]
    expected = samples(settings)
    assert (len(shards), samples(machines.join())) == (1, expected)


def test_of_a_model_only_the_files_that_load_it_are_sent(machines):
    weights = save({"w": torch.zeros(1)})
    needed = {"m/config.json": "{}", "m/tokenizer.json": "{}", "m/model.safetensors": weights}
    needed["m/additional_chat_templates/tools.jinja"] = ""
    others = ["notes.txt", "secrets.json", "optimizer.safetensors", "consolidated.safetensors"]
    write(machines.first, needed | {f"m/{name}": weights for name in [*others, "old/config.json"]})
    assert machines.start({"model.path": "m"}, ["model"]) == {*needed}


def test_the_starter_names_the_number_the_size_and_the_first_files(machines):
    write(machines.first, {f"d/{name}.txt": "word " * 20 for name in "abcd"} | {"d/x": JUNK})
    machines.start({"data.path": "d"}, ["data"])
    lines = [*inputs.describe_sent_files(machines.sources)]
    assert lines == ["data to send: 4 files, 400 B (a.txt, b.txt, c.txt, …)"]
