"""Plans that follow what links and stages take, on real processes."""

from __future__ import annotations

import contextlib
import dataclasses
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

import thinwire as tw
from tests.app.pooled_runs import TEXT, TINY, Outcome, records, results, run, text_in
from tests.app.train_line import parse_train_args
from tests.distributed.pool import Pool
from tests.distributed.setup import Case, batch, build
from thinwire.app.jobs.inspect import build_run_document
from thinwire.app.planning.simulation.costs import MessageCost, Route, StageTimes
from thinwire.app.planning.simulation.widths import OFF_PAIR, CodecChooser, nominal_bits
from thinwire.app.runs.inference_settings import load_to_evaluate
from thinwire.app.train import trainer
from thinwire.app.train.auto import automatic
from thinwire.app.train.build import Run

CASE = Case("Interleaved1F1B", 2, forward="delta(int4)", backward="int4", steps=6)


def recoded(rank: int, world_size: int) -> dict[str, Any]:
    """Train under some plans in turn; what both ends hold, and the kinds that were sent."""
    stages, schedule, _ = build(rank, world_size, CASE)
    pipeline = tw.Pipeline(schedule, stages, tw.Plan(CASE.forward, CASE.backward))
    optimizer = torch.optim.SGD(stages[0].submod.parameters(), lr=0.05)
    found: dict[str, Any] = {"losses": []}
    try:
        for step in range(9):
            if step == 3:
                pipeline.recode(tw.Plan("delta(int2)", "int8"))
            if step == 4:
                pipeline.recode(tw.Plan("delta(int8)", "int3", {0: ("delta(int3)", "bf16")}))
            ids, tokens, target = batch(0)
            optimizer.zero_grad()
            result = pipeline.step(tokens, target=target, sample_ids=ids)
            optimizer.step()
            found["losses"].append(result.loss)
        for plan in (tw.Plan("int4", "int4"), tw.Plan("off", "off")):
            with pytest.raises(ValueError, match="create a new pipeline"):
                pipeline.recode(plan)
        found["digests"] = pipeline.state_digests()
        found["links"] = pipeline.link_reports()
    finally:
        pipeline.close()
    return found


def test_codecs_change_between_steps_and_references_stay(pool: Pool) -> None:
    one, other = pool.run(recoded, world_size=2)
    assert one["losses"] == other["losses"]
    assert one["losses"][-1] < one["losses"][0]
    sent, received = one["digests"], other["digests"]
    assert sent["edge 0 forward 0 sender"] == received["edge 0 forward 0 receiver"]
    (forward,) = (link for link in one["links"] if link["direction"] == "forward")
    assert forward["codec"] == "delta(int3)"
    # every sample was new once only, and eight visits sent its change
    assert forward["kinds"]["change"]["messages"] == 8 * forward["kinds"]["first"]["messages"]


@pytest.mark.long
def test_a_rank_of_two_stages_changes_its_plan_too(pool: Pool, tmp_path: Path) -> None:
    several = ["--pipeline.schedule=ZBV", "--model.layers=4", "--train.epochs=2"]
    options = [*TINY, *AUTO, *several, "--train.measure_every=1", "--data.path", text_in(tmp_path)]
    found = pool.run(steady, options, str(tmp_path / "run"), 1e6, world_size=2)
    assert found[0].how == "complete", found[0].how


AUTO = ["--forward=auto", "--backward=auto", "--train.measure_every=2"]


@contextlib.contextmanager
def measured_as(rate: float) -> Iterator[None]:
    """Let runs find links of ``rate`` at their start, and quick stages throughout: other tests keep
    the cores busy."""
    real = automatic.measurements.measure_pipeline

    def measure(config: Any, *others: Any) -> Any:
        widths, routes = real(config, *others)
        routes = {pair: Route(1e-4, rate, rate) for pair in routes}
        widths.job = dataclasses.replace(
            widths.job,
            compute=[StageTimes(0.002, 0.004)] * len(widths.job.compute),
            network=automatic.Network.from_links(config.ranks, routes),
        )
        widths.coded = {
            spec: [MessageCost(message.nbytes) for message in messages]
            for spec, messages in widths.coded.items()
        }
        widths.overhead = 0.0
        return widths, routes

    with (
        mock.patch.dict(
            vars(sys.modules["thinwire.app.planning.measure.coding"]), _STEPS=1
        ),  # timed in vain
        mock.patch.object(automatic.measurements, "measure_pipeline", measure),
        mock.patch.object(automatic.AutoPlanner, "update_compute_times"),
    ):
        yield


def steady(rank: int, world_size: int, options: list[str], folder: str, rate: float) -> Outcome:
    """A run whose links keep ``rate``."""
    with measured_as(rate), mock.patch.object(automatic.AutoPlanner, "update_routes"):
        return run(rank, world_size, options, folder)


@pytest.mark.long
def test_a_fast_link_is_left_to_torch(pool: Pool, tmp_path: Path) -> None:
    options = [*TINY, *AUTO, "--link.rate=none", "--data.path", text_in(tmp_path)]
    found = pool.run(steady, options, str(tmp_path / "run"), 1e11, world_size=2)
    assert found[0].how == "complete", found[0].how
    assert "no link is worth compressing for" in found[0].shown
    summary = results(tmp_path / "run")
    assert summary["links"] == []


def test_a_slow_link_gets_few_bits_and_the_run_says_which(pool: Pool, tmp_path: Path) -> None:
    options = [*TINY, *AUTO, "--data.path", text_in(tmp_path)]
    found = pool.run(steady, options, str(tmp_path / "run"), 1e6, world_size=2)
    assert found[0].how == "complete", found[0].how
    assert re.search(r"auto: forward delta\(int4.*, backward int4", found[0].shown)
    # what coding loses here allows fewer bits, after it was measured twice
    changes = [record["plan"] for record in records(tmp_path / "run") if "plan" in record]
    assert "delta(int4" not in changes[-1]["forward"], changes


def slowed(rank: int, world_size: int, options: list[str], folder: str, by: float) -> Outcome:
    """A run whose links become slower after some steps."""
    real = automatic.update_plan

    def follow(found: automatic.AutoPlanner, run: Run, journal: Any, step: int) -> Any:
        if step == 4:
            transport: Any = run.pipeline.transport
            if run.replicas.reducer is not None:
                transport = run.replicas.reducer.peers.transport
            assert isinstance(transport, tw.EmulatedTransport)
            transport.rate /= by
        return real(found, run, journal, step)

    with (
        mock.patch.object(trainer, "update_plan", follow),
        mock.patch.multiple(
            automatic, _PROBE_SHARE=1e9, _PROBE_SHARE_SLOW=1e9, _RESTART_GAIN_S=0.0
        ),
    ):
        return run(rank, world_size, options, folder)


def slowed_from(rank: int, world_size: int, *others: Any) -> Outcome:
    """``slowed``, whose links have 80 Mbit/s at first, however busy the cores are."""
    with measured_as(8e7):
        return slowed(rank, world_size, *others)


@pytest.mark.long
def test_a_link_that_becomes_slower_in_a_run_gets_fewer_bits(pool: Pool, tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_text(8 * TEXT)
    shape = ["--model.dim=64", "--model.context=64", "--train.samples=32", "--train.epochs=6"]
    path = ["--data.path", str(tmp_path / "text.txt")]
    options = [*TINY, *AUTO, *shape, "--link.rate=80mbit", *path]
    found = pool.run(slowed_from, options, str(tmp_path / "run"), 80, world_size=2, timeout=100)
    assert found[0].how == "complete", found[0].how
    first, *_, last = [record for record in records(tmp_path / "run") if "plan" in record]
    assert last["step"] >= 8
    widths = [nominal_bits(record["plan"]["backward"]) for record in (first, last)]
    assert widths[1] < widths[0], widths


def begun_fine(rank: int, world_size: int, *others: Any) -> Outcome:
    """``slowed``, whose replicas begin with the finest gradients, however busy the cores are."""
    real, finest = automatic.measurements.choose_exchange, iter(list(automatic._EXCHANGE_BITS)[:1])
    choose = mock.Mock(side_effect=lambda *given: next(finest, None) or real(*given))
    with mock.patch.object(automatic.measurements, "choose_exchange", choose):
        return slowed(rank, world_size, *others)


@pytest.mark.long
def test_replicas_begin_anew_where_their_gradients_need_fewer_bits(
    pool: Pool, tmp_path: Path
) -> None:
    replicas = ["--parallel.data=2", "--gradients=auto", "--train.measure_every=1"]
    options = [*TINY, *replicas, "--link.rate=20gbit", "--data.path", text_in(tmp_path)]
    found = pool.run(begun_fine, options, str(tmp_path / "run"), 1e4, world_size=2)
    assert found[0].how == "complete", found[0].how
    assert found[0].shown.count("auto: gradients") > 1, found[0].shown
    assert "resume: goes on after step" in found[0].shown


def left(rank: int, world_size: int, options: list[str], folder: str, anew: bool) -> Outcome:
    """A run that leaves its link to torch; ``anew``: and finds after some steps that it needs
    another pipeline for its plan."""
    pairs = {0: OFF_PAIR}
    found = iter([(None, False), (pairs, True)] if anew else [])
    consider = mock.Mock(side_effect=lambda *_: next(found, (None, False)))
    with (
        mock.patch.object(automatic.AutoPlanner, "propose_schemes", consider),
        mock.patch.object(CodecChooser, "choose", return_value=pairs),
    ):
        return run(rank, world_size, options, folder)


@pytest.mark.long
def test_a_run_goes_on_with_another_pipeline_as_if_nothing_had_happened(
    pool: Pool, tmp_path: Path
) -> None:
    options = [*TINY, *AUTO, "--data.path", text_in(tmp_path)]
    for anew in (False, True):
        found = pool.run(left, options, str(tmp_path / f"{anew}"), anew, world_size=2)
        assert found[0].how == "complete", found[0].how
    assert "resume: goes on after step 4 of" in found[0].shown, found[0].shown
    plain, replanned = (results(tmp_path / f"{anew}") for anew in (False, True))
    assert plain["val_loss"] == replanned["val_loss"]
    steps = [record["step"] for record in records(tmp_path / "True") if "loss" in record]
    assert steps == list(range(1, len(steps) + 1))


@pytest.mark.long
def test_a_run_whose_link_was_left_to_torch_goes_on_and_is_evaluated(
    pool: Pool, tmp_path: Path
) -> None:
    options = [*TINY, *AUTO, "--data.path", text_in(tmp_path)]
    folder = str(tmp_path / "run")
    found = pool.run(left, [*options, "--train.epochs=2"], folder, False, world_size=2)
    assert found[0].how == "complete", found[0].how
    config, _ = parse_train_args(["--resume", folder, "--train.epochs=3"])
    assert config.plan.auto == "forward backward"
    assert config.plan.edges is None
    assert config.plan.forward != "off"
    assert load_to_evaluate(Path(folder), {}).plan.forward == "off"
    assert build_run_document(Path(folder))["plan"] == {"forward": "off", "backward": "off"}
