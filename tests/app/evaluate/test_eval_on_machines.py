"""``thinwire eval --nodes`` gives the scores that ``thinwire eval`` gives on one machine."""

import json

import pytest

from tests import forks
from tests.app.generate.test_chat import FINETUNE, prepare
from tests.app.launch.networks import TOKEN, relay_on
from tests.models import saved
from tests.network.nets import Net
from thinwire.app.runs.held_out import HELD_OUT
from thinwire.app.runs.stored_scores import read_scores

EVAL = ["eval", "run", "other.jsonl", "--base", "--json"]


def join_later(guest, starter):
    """Type the second line that ``starter`` shows: the guests of a run get no other data."""
    lines = starter.shows(r"thinwire (join .*)\n[\s\S]*?thinwire (join .*)\n")
    assert lines[1] != lines[2]
    return guest.typed(*lines[2].split())


@pytest.mark.long
@pytest.mark.parametrize("is_tied", [False, True])
def test_two_homes_score_another_file_with_the_stages_that_they_have(tmp_path, is_tied):
    layout = ["--pipeline.schedule=V1F1B", "--arrange=none"] if is_tied else ["--pipeline.cuts=1"]
    # A single process also compresses the link between the two middle stages of a V schedule.
    scoring = [*EVAL, "--codec=off" if is_tied else "--prompts=3"]
    if not is_tied:  # The other machine is sent only the quantized weights, and merges into these.
        layout.append("--model.dtype=nf4")
        scoring += ["--dtype=q4_0"]
    with Net(tmp_path) as net:
        public = net.public("public")
        one = net.home("one")
        other = net.home("other")
        relay_on(public)
        prepare(one.folder, tie_word_embeddings=is_tied)
        saved.chats(one.folder / "other.jsonl", 7)
        words = [*FINETUNE, *layout, "--nodes=2", f"--via={public.outer}:4000"]
        net.completes(one.typed(*words, THINWIRE_RELAY_TOKEN=TOKEN), other.joins(one))
        tensors = {*other.folder.glob("thinwire-received/*/*/*.safetensors")}
        first = one.typed(*scoring, "--nodes=2")
        net.completes(first, join_later(other, one))
        together = json.loads(first.out.read_text())
    assert tensors
    assert {*other.folder.glob("thinwire-received/*/*/*.safetensors")} == tensors
    assert not [*other.folder.rglob("other.jsonl")]
    alone = json.loads(forks.done(*scoring, cwd=one.folder).stdout)
    losses = [[row["loss"] for row in result.pop("scores")] for result in (together, alone)]
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)
    assert together == alone


@pytest.mark.long
def test_one_join_scores_several_runs_whose_file_is_gone(tmp_path):
    with Net(tmp_path) as net:
        public = net.public("public")
        one = net.home("one")
        other = net.home("other")
        relay_on(public)
        prepare(one.folder)
        alone = "--out=alone", "--nproc=1", "--lora.rank=2", "--lora.targets=v_proj"
        forks.done(*FINETUNE, *alone, "--data.validation=0.25", cwd=one.folder)
        words = [*FINETUNE, "--pipeline.cuts=1", "--nodes=2", f"--via={public.outer}:4000"]
        net.completes(one.typed(*words, THINWIRE_RELAY_TOKEN=TOKEN), other.joins(one))
        (one.folder / "chats.jsonl").unlink()
        first = one.typed("eval", "alone", "run", "--prompts=2", "--nodes=2", "--json")
        net.completes(first, join_later(other, one))
        documents = json.loads(first.out.read_text())["runs"]
    assert not [*other.folder.rglob(HELD_OUT)]
    assert {document["run"] for document in documents} == {"alone", "run"}
    for document in documents:
        folder = one.folder / document["run"]
        loss = json.loads((folder / "summary.json").read_text())["val_loss"]
        assert document["scores"][0]["loss"] == pytest.approx(loss, rel=1e-4)
        assert read_scores(folder)[0][0].value == document["scores"][0]["loss"]
