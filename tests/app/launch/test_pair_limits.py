"""A job of a staying machine uses no file outside its limit, whatever it is sent."""

import json
import os
import re
import shutil
import sys
import tempfile
from functools import partial
from pathlib import Path

import pytest
from huggingface_hub import constants

from tests import forks
from tests.app.launch.scripted import Computer
from tests.models import saved, seeing
from thinwire.app.cli import join as cli_join
from thinwire.app.config import by_name, chat_template, plugins
from thinwire.app.config.config import ConfigError
from thinwire.app.config.field import PathKind
from thinwire.app.data import files
from thinwire.app.launch.offer import RunOffer
from thinwire.app.launch.pairing import job, pairs
from thinwire.app.launch.transfer import inputs
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.app.runs import kept_data, run_exports
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.tasks.pretrained.continued_adapter import load_adapter_weights
from thinwire.app.tasks.registry import task_of
from thinwire.models.files import Files
from thinwire.network.tls import sockets
from thinwire.utils import confinement, foreign_code
from thinwire.utils.console.screen import console

REFUSAL = "outside the work folder"
CHATS = {"model.kind": "causal-lm", "model.path": "base", "data.path": "chats.jsonl"}
CHATS |= {"lora.rank": 2, "data.validation": 0.25}
SEEING = CHATS | {"model.path": "seeing", "data.validation": 0.0, "model.context": 512}
#: The ways to a file of markers, and to a folder of them. The links are in the work folder.
FILES = ["../markers/{}", "~/markers/{}", "$ROOT/markers/{}", "to-folder/{}", "linked/{}"]
FOLDERS = ["../markers", "~/markers", "to-folder", "linked"]
LISTS = ["chats.jsonl,../markers/chats.jsonl", "../markers/chats.jsonl#train", "../markers/default"]
LISTS += ["../mark*/*.jsonl", "to-*/*.jsonl", "nested/**/*.jsonl", "**/../markers/*", "nested"]


def list_cases():
    """Return settings that lead to the markers, through each setting that can be a path."""
    paths = [*(x.format("chats.jsonl") for x in FILES), *FOLDERS]
    cases = []
    for setting in by_name.iter_settings():
        values = paths + LISTS if setting.path is PathKind.DATA else paths
        if setting.path is PathKind.WEIGHTED_DATA:
            values = [f"{value}:1" for value in paths + LISTS]
        if setting.name == "data.chat_template":
            values = [x.format("chat_template.jinja") for x in FILES]
        if setting.path:
            cases += [CHATS | {setting.name: [x] if setting.repeated else x} for x in values]
    cases += [{"data.path": x} for x in (*FOLDERS, *(x.format("text.txt") for x in FILES))]
    cases += [SEEING | {"data.path": f"image-{k}.jsonl"} for k in range(len(FILES))]
    images = {"model.kind": "resnet8"}
    cases += [images | {"data.path": x} for x in ("../markers/classes", "classes", "digits")]
    return cases


def write_files(root):
    """Write the markers, which are a model, an adapter and data at once, and the work folder."""
    markers = root / "markers"
    work = root / "work"
    saved.save(work / "base")
    seeing.save_model("qwen3_vl", work / "seeing")
    shutil.copytree(work / "base", markers)
    for folder in (markers, work):
        saved.chats(folder / "chats.jsonl")
    (markers / "text.txt").write_text("A marker.\n" * 5000)
    (markers / "chat_template.jinja").write_text("{{ messages }}")
    (markers / "README.md").write_text("---\nconfigs:\n- config_name: default\n---\n")
    shutil.copy(markers / "model.safetensors", markers / "adapter_model.safetensors")
    seeing.draw_image(0, 24, 16).save(markers / "0.png")
    for folder in ("linked", "nested/deep"):
        (work / folder).mkdir(parents=True)
    for file in [*markers.iterdir()]:
        (work / "linked" / file.name).symlink_to(file)
    for name in ("to-folder", "nested/deep/to-folder"):
        (work / name).symlink_to(markers)
    for name in ("cats", "dogs"):
        for folder in (markers, work):
            (folder / "classes" / name).mkdir(parents=True)
        shutil.copy(markers / "0.png", markers / "classes" / name)
        (work / "classes" / name / "0.png").symlink_to(markers / "0.png")
    paths = [x.format("0.png").replace("$ROOT", str(root)) for x in FILES]
    (work / "digits").mkdir()
    for name in ("train-images-idx3-ubyte", "train-labels-idx1-ubyte"):
        (work / "digits" / name).symlink_to(markers / "0.png")
    for number, path in enumerate(paths):
        content = [{"type": "image", "path": path}, {"type": "text", "text": "What is it?"}]
        chat = [{"role": "user", "content": content}, {"role": "assistant", "content": "A cat."}]
        (work / f"image-{number}.jsonl").write_text(json.dumps({"messages": chat}) + "\n")
    return work


async def join(values, scratch):
    """Do what a job does until its ranks start."""
    computer = Computer("attic", Path.cwd())
    joiner = job.JobJoiner(computer, computer.caller.address, None, {}, scratch)
    joiner.offer = RunOffer(values | {"machines": 2, "nproc": 1}, run="id", folder="run")
    try:
        await joiner.prepare_machine(scratch)
        joiner.make_job({"slot": 1, "resumed": False})
    finally:
        joiner.release_folder()


def list_readers(values, scratch):
    """Return the steps of a job and of its ranks that read files. Each is tried by itself."""
    config = by_name.build(values)
    readers = [
        lambda: sockets.run(join(values, scratch)),
        lambda: kept_data.keep_data(config.data, scratch),
        lambda: chat_template.inline_template(config),
        lambda: plugins.load_all(config.plugin, quiet=True),
        lambda: task_of(config).load_data(resolve(config)),
    ]
    if config.lora.adapter:
        readers.append(lambda: load_adapter_weights(config, ()))
    return readers


@foreign_code.refuse()
def try_cases(root, cases, is_limited):
    """Print for each case the markers that were opened or listed, and the steps' errors."""
    opened = []
    markers = f"{root / 'markers'}{os.sep}"

    def audit(event, arguments):
        is_use = event in ("open", "os.scandir", "os.listdir", "os.mkdir")
        is_named = is_use and isinstance(arguments[0], str | bytes | os.PathLike)
        if is_named and f"{os.fsdecode(os.path.realpath(arguments[0]))}{os.sep}".startswith(
            markers
        ):
            opened.append(os.fsdecode(arguments[0]))

    if is_limited:
        confinement.confine([Path.cwd()], root / "pairs")
    sys.addaudithook(audit)
    results = []
    for number, case in enumerate(cases):
        scratch = Path.cwd() / f".scratch-{number}"
        scratch.mkdir()
        errors = []
        for read in list_readers(json.loads(json.dumps(case).replace("$ROOT", str(root))), scratch):
            try:
                read()
                errors.append("")
            except (ValueError, OSError) as error:
                errors.append(str(error))
        results.append([[*opened], errors])
        opened.clear()
    (root / "results.json").write_text(json.dumps(results))


def run_cases(root, cases, is_limited=True):
    work = write_files(root)
    (work / "thinwire-jobs").mkdir()
    variables = {"HOME": str(root), "THINWIRE_CACHE": str(work / ".cache")}
    with forks.Fork(partial(try_cases, root, cases, is_limited), work, variables) as process:
        assert process.wait(280) == 0, process.err.read_text()
    return zip(cases, json.loads((root / "results.json").read_text()), strict=True)


@pytest.mark.timeout(300)
@pytest.mark.long_except("9")
@pytest.mark.parametrize("stride", [9, 1])
def test_a_job_opens_no_marker_through_any_path_setting(tmp_path, stride):
    kinds = {setting.name: setting.path for setting in by_name.iter_settings()}
    for case, (opened, (joining, *_)) in run_cases(tmp_path, list_cases()[::stride]):
        assert opened == [], case
        # A path that leads out by itself is refused when it is accepted, if this machine uses it.
        for name, value in case.items():
            is_used = kinds[name] not in (PathKind.FIRST_INPUT, PathKind.FIRST_OUTPUT)
            is_sent = name not in ("out", "checkpoint.dir")  # These never leave the starter.
            if is_used and is_sent and re.search("markers|to-folder", str(value)):
                assert REFUSAL in joining, case


@pytest.mark.long
@pytest.mark.timeout(300)
def test_without_the_limit_the_same_cases_open_markers(tmp_path):
    unread = {*by_name.list_path_names(PathKind.OUTPUT, PathKind.FIRST_OUTPUT), "plugin"}
    opening = [case for case, (opened, _) in run_cases(tmp_path, list_cases(), False) if opened]
    for name in {*by_name.list_path_names()} - unread:
        assert any("markers" in str(case.get(name)) for case in opening), name
    paths = {case["data.path"] for case in opening}
    assert {"image-0.jsonl", "image-4.jsonl", "classes", "digits", "linked"} <= paths


def test_a_setting_whose_help_speaks_of_a_file_declares_that_it_is_a_path():
    texts = [x for x in by_name.iter_settings() if "str" in str(x.kind) and not x.choices]
    named = {x.name for x in texts if re.search(r"\b(file|folder|path)s?\b", x.help)}
    assert named - {"push"} <= {*by_name.list_path_names()}


@pytest.fixture
def work(tmp_path, monkeypatch):
    """A confined process, whose work folder has a file, a link out of it, and the pairs."""
    folder = tmp_path / "work"
    (folder / "linked").mkdir(parents=True)
    (folder / "pairs").mkdir()
    for path in (tmp_path / "private.txt", folder / "own.txt", folder / "pairs/secret.txt"):
        path.write_text("{{ text }}")
    (folder / "linked/file.txt").symlink_to(tmp_path / "private.txt")
    monkeypatch.chdir(folder)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv(confinement._VARIABLE, "")
    confinement.confine([folder], folder / "pairs")
    return folder


@pytest.mark.parametrize(
    "path",
    [
        "../private.txt",
        "~/private.txt",
        "../*.txt",
        "own.txt,../private.txt",
        "linked",
        "pairs",
        "/",
    ],
)
def test_a_job_reads_no_data_outside_the_work_folder(work, path):
    assert len([*files.find("own.txt", files.LeftOver())]) == 1
    with pytest.raises(ConfigError, match="outside the work folder"):
        [*files.find(path, files.LeftOver())]


def test_a_job_may_use_the_work_folder_the_models_and_the_owners_folders(work, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(work / "temporary"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(work))
    cli_join._confine([str(work.parent / "allowed")])
    allowed = ["own.txt", "../allowed/file", constants.HF_HUB_CACHE]
    refused = ["../private.txt", "../allowed-too", constants.HF_TOKEN_PATH, pairs.get_folder()]
    assert [*filter(confinement.is_allowed, allowed + refused)] == allowed


def test_a_job_reads_no_model_and_no_template_outside_the_work_folder(work):
    assert chat_template.read_file(Path("own.txt"), "template") == "{{ text }}"
    with pytest.raises(ConfigError, match="outside the work folder"):
        chat_template.read_file(work.parent / "private.txt", "template")
    with pytest.raises(ConfigError, match="outside the work folder"):
        Files(work.parent)


@pytest.mark.parametrize("place", ["work/run", "run"])
def test_a_job_finds_no_earlier_run_outside_the_work_folder(work, place):
    run = work.parent / place
    for folder in (run, work / "adapter"):
        folder.mkdir()
    RunInfo.create(run, "mine")
    (run / "config.toml").write_text("")
    run_exports.remember_run(run)
    (work / "adapter/adapter_config.json").write_text("{}")
    (work / "adapter/README.md").write_text('---\nthinwire_run: "mine"\n---\n')
    config = by_name.build(CHATS | {"lora.adapter": "adapter"})
    assert run_exports.list_earlier_runs(config) == ([run] if run.parent == work else [])


@pytest.mark.parametrize("name", ["private.txt", "absent.txt"])
def test_the_other_machine_does_not_learn_what_is_outside(work, name):
    path = str(work.parent / name)
    files = {path: {".": inputs.fingerprint(work / "own.txt")}}
    source = inputs.Source("data.path", path, "", files, False, False, path, [])
    with pytest.raises(ConfigError, match="outside the work folder"):
        sockets.run(inputs.localize_inputs([source], {}, None, console(True)))


@pytest.mark.parametrize(
    ("changes", "rank"),
    [
        ({}, 0),
        ({"parallel.keep_going": True, "export_to": "out"}, 1),
    ],
)
def test_a_job_writes_nothing_where_the_other_machine_says(work, changes, rank):
    job._check_outputs(by_name.build({"export_to": "/elsewhere"}), 1)
    with pytest.raises(ConfigError):
        job._check_outputs(by_name.build(changes), rank)


@pytest.mark.parametrize("name", ["checkpoint.dir", "model.path", "data.validation"])
def test_later_orders_are_checked_too(work, name):
    async def order():
        computer = Computer("attic", work)
        joiner = job.JobJoiner(computer, computer.caller.address, None, {}, work)
        joiner.config = by_name.build({"machines": 2, "nproc": 1})
        joiner.make_job({"slot": 1, "resumed": False, "relief": {name: "../private.txt"}})

    with pytest.raises(ConfigError, match=REFUSAL):
        sockets.run(order())
