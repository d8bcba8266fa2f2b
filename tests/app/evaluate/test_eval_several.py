"""``thinwire eval`` scores several runs at once, stores the scores, and keeps "held out" true."""

import hashlib
import json
import shutil

import peft
import pytest

from tests.app.evaluate.test_eval_compares import finetune, load, loss_of, write_chats
from tests.app.evaluate.test_eval_compares import folder as folder
from tests.app.one_process import evaluate, summary_of
from tests.forks import done
from tests.models import saved
from thinwire.app.cli import eval_runs
from thinwire.app.config.config import ConfigError
from thinwire.app.runs.held_out import HELD_OUT
from thinwire.app.runs.kept_samples import KEPT_SAMPLES
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_scores import SCORES, read_scores
from thinwire.models import loading
from thinwire.models.stored_weights import StoredWeights


@pytest.fixture(scope="module")
def run(folder):
    return finetune(folder, "runs/one", "--nproc=1")


@pytest.fixture
def chats(folder, run):
    """The run's file, which is put back after the test."""
    path = folder / "chats.jsonl"
    original = path.read_text()
    yield path
    path.write_text(original)


def edit(path):
    lines = path.read_text().splitlines(keepends=True)
    write_chats(path, 55, 5)
    path.write_text(path.read_text() + "".join(reversed(lines)))


@pytest.mark.long_except("named")
@pytest.mark.parametrize("how", ["edited", "named", "deleted"])
def test_the_same_chats_are_held_out_after_the_file_has_changed(run, chats, how):
    before, _ = evaluate(run, "--generate")
    chats.unlink() if how == "deleted" else edit(chats)
    after, shown = evaluate(run, "--generate", *[str(chats)] * (how == "named"))
    assert after == before
    assert after["scores"][0]["loss"] == pytest.approx(summary_of(run)["val_loss"], abs=1e-5)
    assert "have changed" in shown


@pytest.mark.long
def test_an_edited_file_under_another_name_is_scored_whole(run, chats, tmp_path):
    edit(chats)
    document, shown = evaluate(run, str(shutil.copy(chats, tmp_path / "new.jsonl")))
    assert document["samples"] == len(chats.read_text().splitlines())
    assert "held-out" not in shown


def test_trained_chats_are_counted_in_any_file_and_behind_any_system_prompt(run, chats, tmp_path):
    rows = [json.loads(line)["messages"] for line in chats.read_text().splitlines()]
    held = [record["content"] for record in json.loads((run / HELD_OUT).read_text())["records"]]
    trained = [row for row in rows if row not in held]
    prompted = [{"role": "system", "content": rows[0][0]["content"]}, *trained[0]]
    lines = (json.dumps({"messages": row}) + "\n" for row in (prompted, *trained[1:3], *held[:2]))
    (tmp_path / "some.jsonl").write_text("".join(lines))
    document, shown = evaluate(run, str(tmp_path / "some.jsonl"), "--data.system=blue")
    assert (document["samples"], document["trained"], document["may_be_trained"]) == (5, 3, True)
    assert "trained on 3" in shown


@pytest.mark.long
def test_the_data_of_a_continued_run_are_marked_as_trained(folder, run, chats):
    write_chats(folder / "more.jsonl", 8, 9)
    words = "runs/one", "more.jsonl", "--steps=1", "--train.examples=0", "--nproc=1"
    done("finetune", *words, "--out=further", cwd=folder)
    document, shown = evaluate(folder / "further", str(chats))
    assert document["may_be_trained"]
    assert f"one had {document['trained']} of 40 records in training" in shown
    shutil.move(run / KEPT_SAMPLES, folder / "samples")  # Earlier releases have kept no hashes.
    document, shown = evaluate(folder / "further", str(chats))
    shutil.move(folder / "samples", run / KEPT_SAMPLES)
    assert document["may_be_trained"]
    assert "continues one" in shown


@pytest.mark.long
def test_a_note_tells_that_a_continued_run_is_gone_or_replaced(folder, chats, tmp_path):
    def train(model, name):
        words = "--steps=1", "--train.examples=0", "--nproc=1", f"--out={name}"
        done("finetune", str(model), str(chats), *words, cwd=tmp_path)

    def list_noted():
        shown = {name: evaluate(tmp_path / name, str(chats))[1] for name in ("b", "c")}
        return [name for name in shown if "b continues a run that was moved" in shown[name]]

    train(folder / "model", "a")
    train("a", "b")
    train("b", "c")
    assert list_noted() == []
    shutil.rmtree(tmp_path / "a")
    assert list_noted() == ["b", "c"]
    train(folder / "model", "a")
    assert list_noted() == ["b", "c"]
    assert "not recognized" not in evaluate(tmp_path / "a", str(chats))[1]
    shutil.rmtree(tmp_path / "a")
    RunInfo.update(tmp_path / "b", continues="")  # as after an adapter that names no run
    assert "a/adapter, which is gone" in evaluate(tmp_path / "b", str(chats))[1]


@pytest.mark.long
@pytest.mark.parametrize("is_named", [False, True])
def test_without_its_copy_a_run_calls_nothing_held_out(run, chats, tmp_path, is_named):
    kept = shutil.ignore_patterns(HELD_OUT, KEPT_SAMPLES, SCORES)
    old = shutil.copytree(run, tmp_path / "old", ignore=kept)
    edit(chats)
    document, shown = evaluate(old, *[str(chats)] * is_named)
    assert document["may_be_trained"]
    assert "may have been trained on" in shown
    assert "held-out" not in shown


@pytest.mark.long
def test_scores_that_cannot_be_stored_are_a_note(run, tmp_path):
    copy = shutil.copytree(run, tmp_path / "copy", ignore=shutil.ignore_patterns(SCORES))
    (copy / SCORES).mkdir()
    assert "the scores are not stored" in evaluate(copy)[1]


@pytest.mark.long
@pytest.mark.parametrize("processes", [1, 2])
def test_runs_with_other_adapters_get_the_losses_of_peft(folder, run, processes):
    if not (folder / "runs/two").exists():
        finetune(folder, "runs/two", "--nproc=1", "--lora.rank=2", "--lora.targets=v_proj")
        finetune(folder, "runs/cut", "--parallel.pipeline=2", "--lora.tokens=8,9")
    other = write_chats(folder / "other.jsonl", 5, 4)
    words = "eval", "runs", "other.jsonl", "--base", "--json", f"--nproc={processes}"
    documents = json.loads(done(*words, cwd=folder).stdout)["runs"]
    assert len(documents) == 3
    base = loss_of(load(folder / "model"), folder, other)
    digest = hashlib.sha256((folder / "other.jsonl").read_bytes()).hexdigest()
    for document in documents:
        path = folder / document["run"]
        model = peft.PeftModel.from_pretrained(load(folder / "model"), path / "adapter")
        expected = pytest.approx([loss_of(model, folder, other), base], abs=1e-4)
        assert [document["scores"][k]["loss"] for k in (0, -1)] == expected
        (stored,) = (score for score in read_scores(path)[0] if score.sha256 == digest)
        assert ([stored.value, stored.base], stored.step) == (expected, 3)


@pytest.mark.parametrize("dtype", ["float32", "nf4"])
def test_other_adapters_take_over_the_base_without_reading_it(tmp_path, monkeypatch, dtype):
    saved.save(tmp_path)

    def load_stage(rank, target):
        config = peft.LoraConfig(r=rank, target_modules=[target])
        adapt = lambda model: peft.get_peft_model(model, config)  # noqa: E731
        return loading.load(tmp_path, 0, 1, dtype=dtype, prepare=adapt)

    def list_tensors(stage):
        return {n: x.tolist() for n, x in (*stage.named_parameters(), *stage.named_buffers())}

    expected = list_tensors(load_stage(4, "up_proj"))
    with loading.reuse_frozen_weights():
        load_stage(2, "q_proj")
        monkeypatch.setattr(StoredWeights, "read", lambda *_: iter(()))
        assert list_tensors(load_stage(4, "up_proj")) == expected


def make_run(path, digest="a", committed=1):
    path.mkdir(parents=True)
    (path / "config.toml").touch()
    info = {"run": path.name, "committed": committed, "base": {"digest": digest}}
    (path / "run.json").write_text(json.dumps(info))
    return path


@pytest.mark.parametrize("pattern", ["runs", "runs/*"])
def test_what_is_no_trained_run_is_named_and_left_out(tmp_path, capsys, pattern):
    runs = [make_run(tmp_path / "runs" / name) for name in "az"]
    make_run(tmp_path / "runs/new", committed=0)
    (tmp_path / "runs/report.html").touch()
    operands = [*map(str, sorted(tmp_path.glob(pattern))), "other.jsonl"]
    assert eval_runs.split_runs_and_data(operands) == ([*map(str, runs)], ["other.jsonl"])
    assert "new is left out" in capsys.readouterr().err


def test_the_folder_around_a_run_is_data(tmp_path):
    run = make_run(tmp_path / "run")
    assert eval_runs.split_runs_and_data([str(run), str(tmp_path)]) == ([str(run)], [str(tmp_path)])


def test_runs_of_two_bases_are_refused(tmp_path):
    with pytest.raises(ConfigError, match="different bases"):
        eval_runs.check_alike([make_run(tmp_path / x, digest=x) for x in "ab"], is_joined=False)


def test_a_mistyped_run_is_not_taken_for_data(tmp_path):
    run = make_run(tmp_path / "runs/two")
    with pytest.raises(ConfigError, match="did you mean"):
        eval_runs.split_runs_and_data([str(run), str(tmp_path / "runs/tow")])
