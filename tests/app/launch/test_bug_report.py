"""``details.log`` has each failure, and nothing that its owner would not want to post."""

import json
import tempfile

import pytest
import torch

from tests.app.launch.test_failures import HINTS, LAUNCH, caused, describe, fail_in_backward
from tests.chaos import KEY
from thinwire.app.config import by_name
from thinwire.app.config.config import ConfigError
from thinwire.app.launch import bug_report
from thinwire.app.launch.bug_report import BugReport
from thinwire.app.launch.error_reports import make_failure
from thinwire.app.launch.report import Report
from thinwire.app.launch.worker_reports import Reporter
from thinwire.app.runs import out_folder, run_folder
from thinwire.models.kernel_trial import find_fault
from thinwire.utils import devices, optional_kernels
from thinwire.utils.errors import PeerAborted

SENTENCE = 'my neighbour\'s "spare key" is under the flowerpot'


def raise_in(module, error):
    """Return ``error`` as the code of a module has raised it."""
    with pytest.raises(type(error)) as caught:
        exec("raise error", {"__name__": module, "error": error})
    return caught.value


def report(error):
    reports = []
    Reporter(reports.append).report_failure("rank 1", error)
    return reports[0].text


@pytest.mark.parametrize(
    "error",
    [
        KeyError(SENTENCE),
        KeyError("flowerpot@example.com"),
        PeerAborted(f"rank 0 failed with ValueError: {SENTENCE}"),
        KeyError("花盆flowerpot"),
        RuntimeError(f"can't use {SENTENCE.encode()!r} here"),
        ValueError(json.dumps({"content": SENTENCE})),
        UnicodeEncodeError("ascii", SENTENCE, 0, 1, SENTENCE),
        raise_in("thinwire.app.data.rows", TypeError(f"a bad row: {SENTENCE}")),
        caused(RuntimeError(SENTENCE), raise_in("thinwire.app.tasks.x", Exception(SENTENCE))),
    ],
)
def test_a_text_of_the_data_is_left_out(error):
    assert "flowerpot" not in report(error)
    assert type(error).__name__ in report(error)


def test_keys_are_replaced(monkeypatch):
    monkeypatch.setenv("THINWIRE_API_KEY", "Open-Sesame-1")
    text = report(OSError(f"{KEY.upper()}, Open-Sesame-1 and hf_{'aB3' * 12} don't fit 'layers.0'"))
    assert text.endswith("OSError: [a key], [a key] and [a key] don't fit 'layers.0'")


def test_a_traceback_has_its_causes_and_the_releases():
    text = report(fail_in_backward(torch.AcceleratorError(LAUNCH + HINTS)))
    assert f"torch {torch.__version__}" in text
    assert text.index(", in fail\n") < text.index(LAUNCH + HINTS) < text.index("That has led to")


@pytest.mark.parametrize(
    ("error", "is_suspect"),
    [
        (fail_in_backward(torch.AcceleratorError(LAUNCH)), True),
        (torch.AcceleratorError("CUDA error: device-side assert triggered"), True),
        (raise_in("fla.ops.utils", AssertionError()), True),
        (raise_in("fla", torch.OutOfMemoryError("CUDA out of memory")), False),
        (raise_in("flask", AssertionError()), False),
        (RuntimeError("No CUDA GPUs are available"), False),
        (devices.MissingDeviceError("there is no GPU"), False),
    ],
)
def test_kernels_are_suspected_only_while_they_are_allowed(error, is_suspect):
    assert describe(error).suspects_kernels == is_suspect
    optional_kernels._STATE.are_allowed = False
    assert not describe(error).suspects_kernels


@pytest.mark.parametrize("recompute", [False, True])
def test_a_kernel_that_lacks_memory_is_given_up_only_when_nothing_else_helps(recompute):
    error = raise_in("triton", RuntimeError("Triton Error [CUDA]: out of memory"))
    model = {"model.kind": "causal-lm", "model.path": "base", "nproc": 1}
    config = by_name.build({**model, "train.recompute": recompute, "pipeline.microbatch_tokens": 1})
    failure = make_failure(error, 0, "--model.dim", config=config)
    assert (failure.memory, failure.suspects_kernels) == ("pass", recompute)


def test_a_trial_does_not_blame_a_kernel_for_a_lack_of_memory():
    def kernel():
        raise RuntimeError("Triton Error [CUDA]: out of memory")

    with pytest.raises(RuntimeError, match="out of memory"):
        find_fault(kernel, kernel, lambda draw: {}, devices.CPU, trains=False)


@pytest.mark.parametrize("folder", [None, "file/run"])
def test_without_a_usable_folder_the_log_gets_a_temporary_one(folder, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    (tmp_path / "file").touch()
    log = BugReport(folder and tmp_path / folder)
    log.add(Report("a note"))
    assert log.format_hint() == ""
    log.add(Report("a failure", is_failure=True))
    hint = log.format_hint()
    (path,) = tmp_path.glob("*/details.log")
    assert hint.endswith(str(path))
    assert [line[20:] for line in path.read_text().splitlines()] == ["a note", "a failure"]


def test_the_log_of_a_failed_start_stays_and_does_not_block_the_same_command(tmp_path):
    for name in ("details.log", "config.toml"):
        (tmp_path / name).touch()
    with pytest.raises(ConfigError):
        out_folder.check_out_folder(tmp_path)
    run_folder.clear_if_unstarted(tmp_path, keeps_log=True)
    assert [path.name for path in tmp_path.iterdir()] == ["details.log"]
    out_folder.check_out_folder(tmp_path)


def test_a_bug_of_the_starting_process_is_kept_too(tmp_path):
    with pytest.raises(AttributeError) as caught, BugReport(tmp_path).catch_bugs():
        raise AttributeError("MXFP4")
    assert caught.value.__notes__ == [f"for a bug report, attach {tmp_path / 'details.log'}"]
    assert "AttributeError: MXFP4" in (tmp_path / "details.log").read_text()


def test_the_log_has_a_limit_and_says_so(tmp_path, monkeypatch):
    monkeypatch.setattr(bug_report, "_MAX_TOTAL_CHARS", 25)
    log = BugReport(tmp_path)
    for _ in range(9):
        log.add(Report("ten letters", is_failure=True))
    *kept, last = (tmp_path / "details.log").read_text().splitlines()
    assert (len(kept), last) == (3, "further reports are left out, since there are too many")
