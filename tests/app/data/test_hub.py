"""A data set on the hub is fetched, or one line says why not. The hub is a server here."""

import asyncio
import hashlib
import json
import shutil
from http.server import BaseHTTPRequestHandler
from urllib.parse import unquote

import pytest

from tests.app.train_line import read_arguments
from tests.hubs import serving
from thinwire.app.data import records, tables
from thinwire.app.launch.transfer import inputs
from thinwire.utils.console.screen import console
from thinwire.utils.errors import DataError
from thinwire.utils.hub_requests import is_unreachable

huggingface_hub = pytest.importorskip("huggingface_hub")
datasets = pytest.importorskip("datasets")

COMMIT = "0123456789abcdef0123456789abcdef01234567"
CSV = b"text,label\nFine,good\n"
CARD = b"""---
configs:
- config_name: main
  default: true
  data_files:
  - {split: train, path: [data/b-*, data/a-*]}
  - {split: test, path: data/c-*}
  - {split: unsupervised, path: data/train-more*}
- config_name: chats
  data_files:
  - {split: train_sft, path: data/a-*}
  - {split: test_sft, path: data/c-*}
- config_name: de
  data_dir: german
---
"""


def rows(**counts: int) -> dict[str, bytes]:
    """Files with so many different texts."""
    return {
        f"{name}.jsonl": "".join(f'{{"text": "{name} {i}"}}\n' for i in range(count)).encode()
        for name, count in counts.items()
    }


SETS = {
    "shop/card": {
        "README.md": CARD,
        **rows(**{"data/a-0": 7, "data/b-0": 6, "data/c-0": 5, "data/train-more": 4}),
        **rows(**{"german/train": 3, "german/dev": 2}),
    },
    "shop/bare": rows(train=4, test=3, extra=2),
    "shop/brackets": rows(**{"train[1]": 2}),
    "shop/two": {
        "README.md": b"---\nconfigs:\n- {config_name: a, data_files: a.jsonl}\n"
        b"- {config_name: b, data_files: ../b.jsonl}\n---\n",
        **rows(a=2, b=3),
    },
    "shop/reviews": {
        "README.md": b"---\nlicense: mit\n---\n",
        "data/train.csv": CSV,
        "data/test.csv": CSV,
    },
    "shop/languages": {"de/train.csv": CSV, "fr/train.csv": CSV},
}


class Hub(BaseHTTPRequestHandler):
    """Lists the files of ``SETS``, and gives them."""

    def do_HEAD(self):
        path = unquote(self.path.partition("?")[0]).strip("/").removeprefix("api/")
        name = "/".join(path.split("/")[1:3])
        files, status, fault = SETS.get(name, {}), 200, None
        if name == "shop/gated":
            status, fault = 403, "GatedRepo"
        elif not files:
            status, fault = 404, "RepoNotFound"
        elif "/revision/" in path and path.rpartition("/")[2] not in ("main", "v1", COMMIT):
            status, fault = 404, "RevisionNotFound"
        elif self.server.faults and path.endswith(name):
            status, self.server.faults = 500, self.server.faults - 1
        if "/resolve/" in path:
            content = files[path.partition("/resolve/")[2].partition("/")[2]]
        elif "/tree/" in path:
            listed = [
                {"type": "file", "path": file, "size": len(files[file]), "oid": "0" * 40}
                for file in files
            ]
            content = json.dumps(listed).encode()
        else:
            siblings = [{"rfilename": file} for file in files]
            content = json.dumps({"id": name, "sha": COMMIT, "siblings": siblings}).encode()
        self.send_response(status)
        if fault is not None:
            self.send_header("X-Error-Code", fault)
        self.send_header("X-Repo-Commit", COMMIT)
        self.send_header("ETag", f'"{hashlib.sha256(content).hexdigest()}"')
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)

    do_GET = do_HEAD

    def log_message(self, *_):
        """Nothing on stderr."""


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """The server, with an empty cache."""
    monkeypatch.chdir(tmp_path)
    with serving(Hub, tmp_path / "cache", monkeypatch) as server:
        server.faults = 0
        yield server


@pytest.mark.parametrize("path", ["shop/reviews", "hf://datasets/shop/reviews"])
def test_a_data_set_is_fetched_by_its_id_and_kept(hub, path):
    found = tables.read(path).tables
    assert [table.path for table in found] == [
        "shop/reviews/data/test.csv",
        "shop/reviews/data/train.csv",
    ]
    assert list(found[0].rows()) == [("line 2", {"text": "Fine", "label": "good"})]


def test_what_was_fetched_is_read_without_the_hub(hub):
    tables.read("shop/reviews/data/train.csv")
    hub.shutdown()
    hub.server_close()
    assert len(tables.read("shop/reviews/data/train.csv").tables) == 1
    with pytest.raises(DataError, match=r"shop/other here, and http://127\S+ can't be reached"):
        tables.read("shop/other")


def test_one_of_several_data_sets_under_an_id_has_to_be_named(hub):
    with pytest.raises(DataError, match=r"has 2 data sets in it: de, fr; name one, as shop/lang"):
        tables.read("shop/languages")
    assert [t.path for t in tables.read("shop/languages/fr").tables] == [
        "shop/languages/fr/train.csv"
    ]


@pytest.mark.parametrize(
    ("path", "cause"),
    [
        ("shop/gated", "is gated: ask for access"),
        ("shop/nothing", "no data set of that id on http://127"),
        ("shop/reviews/none", "the data set shop/reviews has no none"),
        ("shop/card@v2", "shop/card has no revision 'v2'"),
        ("shop/card#dev", "has no split 'dev', only train, test, unsupervised"),
        ("shop/card#train[:x]", r"Unrecognized instruction format: train\[:x\]"),
        ("shop/card#train[9:3]", "has no rows"),
        ("shop/card/chats", "no split 'train', only .*; name one, as shop/card/chats#train_sft"),
        ("shop/two", "has 2 configurations: a, b; name one, as shop/two/a"),
        ("shop/two/b", r"names \.\./b\.jsonl, which is outside the data set"),
        ("shop/reviews.csv", r"there is no shop/reviews\.csv$"),
    ],
)
def test_a_data_set_that_cannot_be_had_is_named_with_the_cause(hub, path, cause):
    with pytest.raises(DataError, match=cause):
        tables.read(path)


def texts(path, validation=None):
    found = records.load(path, validation=validation)
    return {name: [record.content for record in part] for name, part in found.parts.items()}


@pytest.fixture(scope="module")
def copies(tmp_path_factory):
    """A folder with a copy of each data set."""
    root = tmp_path_factory.mktemp("copies")
    for name, files in SETS.items():
        for file, content in files.items():
            (root / name / file).parent.mkdir(parents=True, exist_ok=True)
            (root / name / file).write_bytes(content)
    return root


@pytest.mark.parametrize(
    ("name", "config", "split"),
    [
        ("shop/card", None, None),
        ("shop/card", "de", None),
        ("shop/card", "chats", "train_sft"),
        ("shop/card", None, "train[20%:70%]"),
        ("shop/card", None, "test[-2:]+train[:8]+train[11:]"),
        ("shop/bare", None, "test[1:]"),
    ],
)
def test_the_rows_are_those_that_datasets_loads(hub, copies, name, config, split):
    loaded = datasets.load_dataset(str(copies / name), config, split=split, cache_dir=copies / "c")
    splits = {"train": loaded} if split else loaded
    expected = {key: list(splits[key]["text"]) for key in splits if key != "unsupervised"}
    ending = (f"/{config}" if config else "") + (f"#{split}" if split else "")
    assert texts(name + ending) == expected
    assert texts(f"{copies / name}{ending}") == expected


def test_other_splits_and_files_are_named_and_not_fetched(hub, tmp_path):
    assert [one.what for one in tables.read("shop/card").left_out] == ["shop/card#unsupervised"]
    assert [one.what for one in tables.read("shop/bare").left_out] == ["shop/bare/extra.jsonl"]
    assert not [*tmp_path.rglob("train-more*"), *tmp_path.rglob("extra*")]


@pytest.mark.parametrize(
    ("path", "count"),
    [
        ("shop/brackets", 2),
        ("shop/card/data/c-0.jsonl", 5),
        ("shop/card/data/c-0.jsonl#train[:2]", 2),
        ("shop/card@v1/de", 3),
        ("shop/card/de@v1#validation", 2),
    ],
)
def test_files_and_revisions_can_be_named(hub, path, count):
    assert len(texts(path)["train"]) == count


def test_a_card_decides_without_the_hub_too(hub):
    expected = texts("shop/card")
    hub.shutdown()
    hub.server_close()
    assert texts("shop/card") == expected
    with pytest.raises(DataError, match=r"^the hub \S+ does not answer") as caught:
        texts("shop/card/de")
    assert is_unreachable(caught.value)


def test_a_cache_without_the_card_is_read_by_names_and_says_so(hub, tmp_path):
    expected = texts("shop/reviews")
    for card in tmp_path.rglob("README.md"):
        card.unlink()
    hub.shutdown()
    hub.server_close()
    assert texts("shop/reviews") == expected
    assert [one.what for one in tables.read("shop/reviews").left_out] == ["shop/reviews/README.md"]


def test_a_passing_fault_of_the_hub_fetches_no_other_configuration(hub, tmp_path):
    hub.faults = 1
    assert len(texts("shop/card/de")["train"]) == 3
    assert not [*tmp_path.rglob("a-0*")]


def test_validation_takes_the_validation_split_else_the_test_split(hub):
    assert texts("shop/bare", "shop/card/de")["validation"] == ["german/dev 0", "german/dev 1"]
    assert texts("shop/bare", "shop/bare")["validation"] == ["test 0", "test 1", "test 2"]
    assert texts("shop/bare#train[:3]", "shop/bare#train[3:]")["validation"] == ["train 3"]


@pytest.mark.parametrize(
    ("path", "validation"),
    [
        ("shop/brackets", "shop/brackets@v1"),
        ("shop/bare#test", "shop/bare"),
        ("shop/bare#train[:3]", "shop/bare#train[2:]"),
    ],
)
def test_rows_that_are_trained_on_are_not_validated_on(hub, path, validation):
    with pytest.raises(DataError, match="has rows that are trained on"):
        texts(path, validation)


@pytest.mark.long_except("shop/card")
@pytest.mark.parametrize(
    "path",
    [
        "shop/card",
        "shop/card/chats#train_sft[:50%]",
        "shop/bare",
        "shop/card/data/[ab]-*#train[5:9]",
        "own.jsonl#train[1:],shop/card/german",
    ],
)
def test_a_machine_that_is_sent_the_data_reads_the_same_rows(hub, tmp_path, monkeypatch, path):
    class Starter:
        async def fetch(self, lacking, advance, resumes):
            for name, (place, *_) in lacking.items():
                place.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(tmp_path / offered[name], place)

    (tmp_path / "own.jsonl").write_bytes(rows(own=3)["own.jsonl"])
    expected = texts(path, "shop/card/de")
    words = [f"--data.path={path}", "--data.validation=shop/card/de", "--model.kind=causal-lm"]
    config = read_arguments(words)
    sources = inputs.list_sources(config, None, ["data"], console(True))
    offered = inputs.offered_files(sources)
    hub.shutdown()
    hub.server_close()
    (tmp_path / "second").mkdir()
    monkeypatch.chdir(tmp_path / "second")
    values = asyncio.run(inputs.localize_inputs(sources, {}, Starter(), console(True)))
    assert texts(values["data.path"], values["data.validation"]) == expected
