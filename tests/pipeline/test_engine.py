"""Schedules by name, and the check of torch's hooks."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed import pipelining

import thinwire as tw
from tests.forks import Fork
from tests.ports import reserve_port
from thinwire.app.cli import main
from thinwire.app.planning.simulation.trial import check_backend, check_engine
from thinwire.pipeline import engine


def test_the_hooks_of_this_torch_are_those_that_we_override() -> None:
    engine.check_hooks()
    assert engine.is_tested()


@pytest.fixture
def unknown_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "__version__", "3.1.0a0+git12ab")


@pytest.mark.usefixtures("unknown_release")
def test_a_later_release_with_the_same_engine_is_taken() -> None:
    before = torch.get_rng_state()
    check_engine()
    assert torch.equal(torch.get_rng_state(), before)
    assert not torch.distributed.is_initialized()


@pytest.mark.usefixtures("unknown_release")
@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (pipelining.PipelineStage, "set_local_bwd_input"),  # it no longer has an effect
        (pipelining.ScheduleGPipe, "_step_microbatches"),
    ],
)
def test_a_later_release_with_another_engine_is_refused_before_a_run_begins(
    owner: type, name: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capfd: Any
) -> None:
    def changed(self: Any, next_stage_bwd_outputs: Any, mb_index: int) -> None: ...

    monkeypatch.setattr(owner, name, changed)
    assert main(["train", "--quick", "--out", str(tmp_path / "run")]) == 2
    (line,) = capfd.readouterr().err.splitlines()
    assert line.startswith("thinwire: error: torch 3.1.0a0+git12ab has another pipelining engine")
    assert line.endswith("install torch 2.13 to 2.16 (codecs work with this one too)")
    assert not (tmp_path / "run").exists()


def test_the_backend_passes_its_trial(tmp_path: Path) -> None:
    with Fork(check_backend, tmp_path) as trial:
        assert (trial.wait(60), trial.err.read_text()) == (0, "")


def start_with_other_groups() -> int:
    torch.__version__ = "3.1.0"
    torch.distributed.all_gather = lambda tensors, x, group: group.gather_in_a_new_way()
    return main(["start", "--quick", "--address=127.0.0.1", f"--listen=127.0.0.1:{reserve_port()}"])


def test_a_later_release_that_breaks_the_backend_is_refused_in_one_line(tmp_path: Path) -> None:
    with Fork(start_with_other_groups, tmp_path) as command:
        assert command.wait(60) == 2
        (line,) = command.err.read_text().splitlines()
    assert "gather_in_a_new_way" in line
    assert line.endswith("pip install 'torch==2.16.*'")


def test_a_release_without_a_name_that_we_read_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    def changed(self: Any, stages: Any) -> None:
        self.local_stages = stages

    monkeypatch.setattr(pipelining.schedules.PipelineScheduleMulti, "__init__", changed)
    with pytest.raises(tw.EngineError, match=r"it has no PipelineScheduleMulti\._stages;"):
        engine.check_hooks()


def test_a_changed_hook_is_named_in_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    def changed(self: Any, chunk: int) -> None: ...

    monkeypatch.setattr(pipelining.PipelineStage, "get_fwd_recv_ops", changed)
    with pytest.raises(tw.EngineError, match=r"PipelineStage.get_fwd_recv_ops takes") as error:
        engine.check_hooks()
    assert "\n" not in str(error.value)


def test_an_engine_of_fixed_shapes_is_refused_in_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    # torch 2.6 to 2.10 compare each micro-batch with the first one's shape
    monkeypatch.setattr(pipelining.PipelineStage, "_validate_fwd_input", None, raising=False)
    with pytest.raises(tw.EngineError, match=r"one fixed shape only; install torch 2") as error:
        engine.check_hooks()
    assert "\n" not in str(error.value)


@pytest.mark.parametrize(
    ("name", "near"), [("interleaved1f1b", "Interleaved1F1B"), ("GPype", "GPipe"), ("zbv", "ZBV")]
)
def test_an_unknown_schedule_is_refused_with_the_nearest_name(name: str, near: str) -> None:
    with pytest.raises(ValueError, match=near):
        tw.stages_of_rank(name, 0, 2, 2)


@pytest.mark.parametrize(
    ("schedule", "ranks", "stages", "held"),
    [
        ("GPipe", 3, 3, [[0], [1], [2]]),
        ("Interleaved1F1B", 2, 4, [[0, 2], [1, 3]]),
        ("ZBV", 2, 4, [[0, 3], [1, 2]]),
        ("LoopedBFS", 1, 3, [[0, 1, 2]]),
    ],
)
def test_each_rank_holds_its_stages(
    schedule: str, ranks: int, stages: int, held: list[list[int]]
) -> None:
    assert [tw.stages_of_rank(schedule, r, ranks, stages) for r in range(ranks)] == held


@pytest.mark.parametrize(
    ("schedule", "ranks", "stages"), [("GPipe", 2, 4), ("ZBV", 2, 2), ("LoopedBFS", 2, 3)]
)
def test_stages_that_do_not_fit_the_ranks_are_refused(
    schedule: str, ranks: int, stages: int
) -> None:
    with pytest.raises(ValueError, match=f"not {stages}|{stages} stages"):
        tw.stages_of_rank(schedule, 0, ranks, stages)


@pytest.mark.parametrize(
    ("schedule", "microbatches"), [("1F1B", 3), ("Interleaved1F1B", 9), ("GPipe", 0)]
)
def test_microbatches_that_do_not_fit_are_refused_up_front(
    schedule: str, microbatches: int
) -> None:
    with pytest.raises(ValueError, match="micro-batches"):
        engine.check_microbatches(schedule, 4, 4, microbatches)


def test_data_parallel_modules_are_refused_under_a_split_backward(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Wrapped(torch.nn.Linear):
        pass

    monkeypatch.setattr(engine, "DistributedDataParallel", Wrapped)
    with pytest.raises(ValueError, match="use Interleaved1F1B"):
        engine.check_modules("ZBV", [Wrapped(2, 2)])
    engine.check_modules("1F1B", [Wrapped(2, 2)])
