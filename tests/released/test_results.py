"""The stopped runs of all releases have the scores and the exports that their releases gave."""

import contextlib
import json
import math

import pytest
import torch

from tests import forks
from tests.released import record_results as results
from tests.released import state, store
from tests.released.test_runs import ARCHIVES, RUNS, evaluate
from thinwire.app import cli

ROUNDING = 1e-4
#: Today's rules give these runs another score, with the reason.
OTHER_SCORES = {
    ("126108d-models", "qwen3.5-lora"): "its chats are longer than the context, and cut otherwise",
    ("126108d-models", "qwen3.5-full"): "its chats are longer than the context, and cut otherwise",
    ("3cc7fdf6-models", "mxfp4-nf4"): "the experts keep their published values",
    ("3cc7fdf6", "finetune-reasoning"): "its chats of several turns are written otherwise",
    ("a89ab461", "finetune-replicas"): "the release has taken the last step instead of the best",
    ("bea3ee4c", "finetune-replicas"): "the release has taken the last step instead of the best",
}


def read_results(archive, case):
    """Return the release's score, or None if none counts, and the logits of each export."""
    entries = json.loads((results.RESULTS / f"{archive}.json").read_text())[case]
    score = entries.pop("score", None)
    if (archive, case) in OTHER_SCORES:
        score = None
    logits = {name: torch.tensor([*map(float, text.split())]) for name, text in entries.items()}
    if case == "new-pooler":  # The release's adapter has lacked the pooler of the trained model.
        logits["adapter"] = logits["original"]
    return score, logits


def hash_run(run):
    """Return the digests of a run's files, except those in which ``eval`` keeps its scores."""
    scores = "scores.jsonl", "report.html"
    return state.hash_files(path for path in run.rglob("*") if path.name not in scores)


def check_score(score, stored_score):
    assert math.isfinite(score)
    if stored_score is not None:
        assert score == pytest.approx(stored_score, abs=ROUNDING)


def check_export(export, run, stored_logits):
    logits = results.compute_logits(export, run)
    torch.testing.assert_close(logits, stored_logits, rtol=ROUNDING, atol=ROUNDING)


@pytest.mark.long_except("126108d-models-own-head-lora")
@pytest.mark.parametrize(("archive", "case"), RUNS)
def test_a_stored_run_has_the_results_of_its_release(archive, case, tmp_path):
    run = store.unpack(ARCHIVES[archive], tmp_path, case)
    digests = hash_run(run)
    stored_score, stored_logits = read_results(archive, case)
    words = ["export", run.name]
    if (archive, case) == ("a89ab461", "finetune-replicas"):  # It has exported the last step too.
        words.append("--step=5")
    for name, logits in stored_logits.items():
        out = tmp_path / name
        with contextlib.chdir(run.parent):
            assert cli.main([*words, *results.EXPORTS[name], f"--out={out}"]) == 0
        check_export(out, run, logits)
    check_score(evaluate(run)["scores"][0]["loss"], stored_score)
    assert hash_run(run) == digests


@pytest.mark.long
@pytest.mark.parametrize(
    ("archive", "case"),
    [
        ("126108d-models", "qwen3.5-lora"),
        ("126108d-models", "new-pooler"),
        ("a89ab461", "finetune-pipeline"),
        ("530b505b", "finetune"),
    ],
)
def test_the_commands_score_and_export_a_read_only_run(archive, case, tmp_path):
    """The modes do not stop root, but then a write shows in the digests."""
    run = store.unpack(ARCHIVES[archive], tmp_path, case)
    digests = hash_run(run)
    stored_score, stored_logits = read_results(archive, case)
    for path in run, *run.rglob("*"):
        path.chmod(path.stat().st_mode & ~0o222)
    scored = forks.done("eval", run.name, *results.SCORE, cwd=run.parent)
    check_score(results.read_score(scored.stdout), stored_score)
    out = tmp_path / "export"
    forks.done("export", run.name, *results.EXPORTS["original"], f"--out={out}", cwd=run.parent)
    check_export(out, run, stored_logits["original"])
    forks.done("inspect", run.name, cwd=run.parent)
    assert hash_run(run) == digests
