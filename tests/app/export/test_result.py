"""Exit code 0 means that the export has the run's result, and fits the run's base."""

import contextlib
import errno
import functools
import json
import os
import shlex
import shutil
import signal
import weakref
from types import SimpleNamespace

import pytest
import torch
from huggingface_hub import ModelCard
from safetensors.torch import load_file

from tests import forks
from tests.app.tasks.pretrained.finetuning import finetune, prepare, summary_of
from tests.chaos import Cluster
from thinwire.app.cli import main
from thinwire.app.cli.export import run as export
from thinwire.app.config import by_name, spelling
from thinwire.app.config.config import ConfigError
from thinwire.app.export import patiently, publish
from thinwire.app.export.export import export_local_copy
from thinwire.app.planning.resolve import resuming
from thinwire.app.runs import migration
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.pretrained.base_model import provenance


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A folder with a complete run of four steps, which has checkpoints of the last two."""
    home = tmp_path_factory.mktemp("trained")
    prepare(home)
    finetune(home, "--steps=4", "--checkpoint.every=1", "--train.lr=0.002")
    return home


@pytest.fixture
def run(trained, tmp_path):
    """That run, in another place than where it was trained."""
    return shutil.copytree(trained / "run", tmp_path / "moved")


@pytest.fixture
def export_due(run):
    """Put the run back to just before its closing export."""
    shutil.rmtree(run / "adapter")
    settings = run / spelling.CONFIG_FILE
    settings.write_text('export_to = "adapter"\n' + settings.read_text())


def step_in(adapter, run):
    """Return the step of the checkpoint that has the adapter's values, and that its card names."""
    step = ModelCard.load(adapter / "README.md").data["thinwire_step"]
    saved = load_file(run / f"rank-0/step-{step:08d}/model.safetensors")
    exported = load_file(adapter / "adapter_model.safetensors")
    assert len(saved) == len(exported)
    for name, tensor in saved.items():
        assert torch.equal(tensor, exported["base_model.model." + name.replace(".default", "")])
    return step


def note(run, **values):
    (run / "run.json").write_text(json.dumps(json.loads((run / "run.json").read_text()) | values))


def resume(run, *options, code=0):
    return forks.done("finetune", "--resume=.", *options, cwd=run, code=code)


def changed_base(tmp_path):
    """Return a copy of the base in which one value differs."""
    model = prepare(tmp_path)
    model.model.layers[1].mlp.up_proj.weight.data[7, 7] += 1e-3
    model.save_pretrained(tmp_path / "base")
    return f"--model.path={tmp_path / 'base'}"


@pytest.mark.long
def test_a_moved_run_that_is_made_longer_renews_its_adapter_and_keeps_the_earlier_one(run, trained):
    (run / "adapter/notes.txt").write_text("mine")
    shown = resume(run, "--steps=6").stdout
    assert "the earlier export is kept in adapter-before-6-steps" in shown
    assert step_in(run / "adapter", run) == summary_of(run)["best_step"] == 6
    assert (run / "adapter-before-6-steps/notes.txt").read_text() == "mine"
    assert step_in(trained / "run/adapter", trained / "run") == 4


@pytest.mark.long
def test_resuming_writes_a_missing_adapter_and_then_has_nothing_to_do(run):
    shutil.rmtree(run / "adapter")
    assert json.loads(resume(run, "--json").stdout)["best_step"] == step_in(run / "adapter", run)
    assert "is complete, and its result is in adapter" in resume(run, code=2).stderr


@pytest.mark.long
@pytest.mark.parametrize("is_foreseen", [True, False])
@pytest.mark.usefixtures("export_due")
def test_an_export_to_a_full_disk_names_commands_that_deliver_it(
    is_foreseen, run, monkeypatch, capsys
):
    def fill(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.chdir(run)
    with monkeypatch.context() as patch:
        if is_foreseen:
            full = shutil.disk_usage(run)._replace(free=0)
            patch.setattr(shutil, "disk_usage", lambda _: full)
        else:
            patch.setattr("thinwire.app.export.publish.write_model_card", fill)
        assert main(["finetune", "--resume=.", "--json"]) == 2
    error = json.loads(capsys.readouterr().out)["error"]
    assert error.endswith("finish it with: thinwire finetune --resume .")
    assert main(shlex.split(error.split("with: thinwire ")[1].partition(";")[0])) == 0
    assert step_in(run / "FOLDER", run) == 4


@pytest.mark.parametrize(
    ("machines", "limit_s", "full_s", "is_exported"),
    [(2, 100, 50, True), (2, 100, 101, False), (2, 0, 1, False), (1, 100, 1, False)],
)
@pytest.mark.usefixtures("export_due")
def test_a_run_that_can_pause_waits_for_disk_space_to_export(
    machines, limit_s, full_s, is_exported, run, monkeypatch, capsys
):
    waits = []
    usage = shutil.disk_usage(run)
    full = usage._replace(free=0)
    clock = SimpleNamespace(time=lambda: sum(waits), sleep=waits.append, strftime=str)
    monkeypatch.chdir(run)
    monkeypatch.setattr(patiently, "time", clock)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: full if sum(waits) < full_s else usage)
    stored = migration.read_settings(run)
    config = by_name.build(stored | {"machines": machines, "pipeline.pause_limit": limit_s})
    with contextlib.nullcontext() if is_exported else pytest.raises(ConfigError, match="no room"):
        patiently.export_patiently(config, run)
    assert (run / "adapter").exists() == is_exported
    assert capsys.readouterr().out.count("waiting for disk space") == (machines > 1 and limit_s > 0)


def resume_until_signal(number):
    """Resume, and receive a signal in a finalizer, where Python discards each exception."""
    write_card = publish.write_model_card

    def interrupted(*arguments):
        weakref.finalize(torch.zeros(1), signal.raise_signal, number)
        write_card(*arguments)

    publish.write_model_card = interrupted
    return main(["finetune", "--resume=.", "--json"])


@pytest.mark.long_except("2")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
@pytest.mark.usefixtures("export_due")
def test_a_signal_ends_an_export_with_one_line_also_during_garbage_collection(number, run):
    with forks.Fork(functools.partial(resume_until_signal, number), run) as process:
        out, errors = process.communicate(100)
    document = json.loads(out)
    assert errors == f"thinwire: {document['error']}\n"
    assert errors.endswith("finish it with: thinwire finetune --resume .\n")
    assert process.returncode == document["exit_code"] == 128 + number
    assert not [*run.glob("*adapter*")]


@pytest.mark.long
def test_moved_data_is_named_with_the_option_that_finds_it(run, trained):
    settings = run / spelling.CONFIG_FILE
    settings.write_text(settings.read_text().replace("chats.jsonl", "gone.jsonl"))
    data = trained / "chats.jsonl"
    assert "resume with --data.path and" in resume(run, "--steps=5", code=2).stderr
    words = ["--steps=5", f"--data.path={data}"]
    assert "resume with --data.validation and" in resume(run, *words, code=2).stderr
    resume(run, *words, f"--data.validation={data}")
    assert summary_of(run)["steps"] == 5


@pytest.mark.long
def test_an_adapter_behind_a_link_is_renewed_where_it_lies(run, tmp_path):
    note(run, path=str(run))
    (run / "adapter").rename(tmp_path / "served")
    (run / "adapter").symlink_to("../served")
    (tmp_path / "served/adapter_model.safetensors").unlink()
    resume(run)
    assert (run / "adapter").is_symlink()
    assert step_in(tmp_path / "served", run) == 4


@pytest.mark.parametrize(
    ("exported_step", "place"), [(0, "adapter-before-4-steps"), (4, "adapter")]
)
def test_the_edits_of_a_card_outlast_the_closing_export(run, exported_step, place):
    with (run / "adapter/README.md").open("a") as card:
        card.write("My notes.")
    export_local_copy(resuming.load_to_resume(run, {}, None), run, exported_step)
    assert (run / place / "README.md").read_text().endswith("My notes.")


def test_a_folder_that_is_no_export_of_the_run_is_never_replaced(run):
    (run / "adapter/README.md").write_text("mine")
    assert "is taken" in resume(run, code=2).stderr
    assert (run / "adapter/README.md").read_text() == "mine"


@pytest.mark.parametrize("is_exported", [False, True])
def test_a_run_of_an_earlier_release_takes_its_adapter_along(is_exported, run):
    facts = json.loads((run / "run.json").read_text())
    del facts["format"], facts["export_to"], facts["base"]
    (run / "run.json").write_text(json.dumps(facts))
    (run / "adapter/README.md").write_text("# base, trained with thinwire\n")
    if not is_exported:
        shutil.rmtree(run / "adapter")
        settings = run / spelling.CONFIG_FILE
        settings.write_text('export_to = "run/adapter"\n' + settings.read_text())
    assert resuming.load_to_resume(run, {}, None).export_to == str(run / "adapter")


@pytest.mark.parametrize("is_complete", [True, False])
def test_a_damaged_result_is_not_replaced_by_another_step_unless_that_is_asked(is_complete, run):
    if not is_complete:
        (run / "summary.json").unlink()
    file = run / "rank-0/step-00000004/model.safetensors"
    content = bytearray(file.read_bytes())
    content[-1] ^= 1
    file.write_bytes(content)
    with pytest.raises(ConfigError, match=r"step 4 .* is damaged.*--step .*: 3"):
        export([str(run), "--to=adapter"])
    export([str(run), "--to=adapter", "--step=3"])
    assert step_in(run / "export-adapter", run) == 3


def test_only_an_unfinished_run_gives_the_model_that_is_here_and_says_so(run, capsys):
    shutil.rmtree(run / "rank-0/step-00000004")
    with pytest.raises(ConfigError, match="no complete checkpoint of its result, step 4"):
        export([str(run), "--to=adapter"])
    (run / "summary.json").unlink()
    export([str(run), "--to=adapter"])
    assert step_in(run / "export-adapter", run) == 3
    assert "is not complete; this is its model of step 3" in capsys.readouterr().err


def test_a_replica_that_was_absent_at_the_end_names_the_machine_with_the_result(run):
    (run / "summary.json").unlink()
    note(run, result_on="attic")
    with pytest.raises(ConfigError, match="is on attic; export it there"):
        export([str(run), "--to=adapter"])


@pytest.mark.parametrize("form", ["hf", "gguf"])
def test_a_changed_base_is_not_merged_into(form, run, tmp_path):
    with pytest.raises(ConfigError, match="the base model has changed"):
        export([str(run), f"--to={form}", changed_base(tmp_path)])
    assert not (run / f"export-{form}").exists()


@pytest.mark.long
def test_a_changed_base_is_refused_on_resume_and_below_an_adapter(run, tmp_path):
    other = changed_base(tmp_path)
    assert "the base model has changed" in resume(run, "--steps=6", other, code=2).stderr
    shown = finetune(tmp_path, other, model="moved/adapter", code=2)
    assert "the base model has changed" in shown


@pytest.mark.long
def test_a_resume_that_the_ranks_refuse_records_none_of_its_options(run):
    resume(run, "--steps=5")  # The copy has its own place afterwards.
    before = {name: (run / name).read_text() for name in ("run.json", "config.toml")}
    shown = resume(run, "--steps=2", "--nproc=2", "--pipeline.cuts=1", code=2).stderr
    assert "can only train longer" in shown
    assert {name: (run / name).read_text() for name in before} == before


@pytest.mark.long
def test_a_refused_resume_on_other_machines_keeps_the_settings(trained, tmp_path):
    run = shutil.copytree(trained / "run", tmp_path / "first/run")
    resume(run, "--steps=5")
    before = StoredRun(run).read_config(), StoredRun(run).info.given
    with Cluster(tmp_path) as cluster:
        words = ["--resume=run", "--nodes=2", "--address=127.0.0.1", "--arrange=all", "--steps=2"]
        first = cluster.typed("first", "finetune", *words)
        cluster.typed("second", "join", f"127.0.0.1:{cluster.port}")
        assert first.wait(100) == 2, cluster.shown()
        assert "can only train longer" in cluster.shown()
    assert (StoredRun(run).read_config(), StoredRun(run).info.given) == before


def test_the_same_weights_in_other_files_are_the_same_base(run, tmp_path):
    prepare(tmp_path).save_pretrained(tmp_path / "shards", max_shard_size="100KB")
    export([str(run), f"--model.path={tmp_path / 'shards'}"])
    digests = {
        ModelCard.load(run / name / "README.md").data["thinwire_base_digest"]
        for name in ("adapter", "export-hf")
    }
    assert len(digests) == 1


def test_a_model_from_the_hub_is_known_by_its_commit(tmp_path):
    one, other = (tmp_path / "models--org--name/snapshots" / (digit * 40) for digit in "ab")
    for folder in (one, other):
        folder.mkdir(parents=True)
        (folder / "config.json").write_text("{}")
    recorded = provenance.identify_model(str(one))
    assert recorded == {"commit": "a" * 40}
    with pytest.raises(ConfigError, match=f"has changed.*@{'a' * 40}"):
        provenance.check_base(str(other), recorded, "run")
