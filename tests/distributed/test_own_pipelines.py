"""``compress_pipeline`` in a script of ``torch.distributed.pipelining``, between real processes."""

import os
import signal
import time
import unittest
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed import pipelining

import thinwire as tw
from tests.distributed import own_pipelines as own
from tests.distributed.own_pipelines import RAW, SCHEDULES, Script, Training, simulate, train
from tests.distributed.worker import RankError

pytestmark = pytest.mark.timeout(200)

IO = Path("/proc/self/io")
AQ_SGD = {"forward": "delta(int4)", "backward": "int8"}
FEATURES = {
    "traced": (Script("GPipe", is_traced=True), 3),
    "accumulation": (Script(accumulates=True), 2),
    "evaluation": (Script(evaluates=True), 2),
    "loss scaling": (Script(scales_loss=True), 2),
    "FSDP2": (Script(parallelism="FSDP2"), 4),
    "tensor parallelism": (Script(parallelism="tensor"), 4),
    "mask": (Script(has_mask=True, evaluates=True), 3),
    "frozen": (Script(is_frozen=True, has_mask=True), 3),
}


def compare_with_torch(pool, script, ranks):
    """Raw links must change nothing. The default must send few bytes, and learn nearly alike."""
    by_rank = pool.run(train, script, None, RAW, {}, world_size=ranks)
    for plain, raw, default in by_rank:
        assert raw | {"reports": []} == plain
        assert default["overflows"] == plain["overflows"]
        assert default["losses"] == pytest.approx(plain["losses"], rel=0.01)
        assert default["weights"] != plain["weights"] or script.is_frozen
        report = default["reports"][-1]
        assert report["revisits"] == report["rows"] / 2
    reports = [default["reports"][-1] for _, _, default in by_rank]
    sent = sum(report["sent_bytes"] for report in reports)
    most = 0.6 if script.scales_loss else 0.25  # There, torch sends 16 bits too.
    assert sent < most * sum(report["uncompressed_bytes"] for report in reports)
    return by_rank


@pytest.mark.long_except("1F1B")
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_raw_links_change_nothing_under_a_schedule(pool, schedule):
    compare_with_torch(pool, Script(schedule), 2)


@pytest.mark.long
@pytest.mark.parametrize("feature", FEATURES)
def test_raw_links_change_nothing_with_a_feature(pool, feature):
    by_rank = compare_with_torch(pool, *FEATURES[feature])
    assert by_rank[0][0]["overflows"] == (feature == "loss scaling")


@pytest.mark.long_except("rows-True-False")
@pytest.mark.parametrize(
    ("layout", "has_mask", "is_frozen"),
    [
        ("rows", True, False),
        ("rows", True, True),
        ("positions", False, False),
        ("tokens", False, False),
    ],
)
def test_the_simulation_has_the_values_of_processes(pool, layout, has_mask, is_frozen):
    script = Script(epochs=3, layout=layout, has_mask=has_mask, is_frozen=is_frozen)
    by_rank = pool.run(train, script, {}, world_size=3)
    assert [result["weights"] for (result,) in by_rank] == simulate(script, 3, {})


@pytest.mark.long
def test_evaluation_changes_nothing_of_the_training(pool):
    quiet = pool.run(train, Script(epochs=3), {})
    evaluated = pool.run(train, Script(epochs=3, evaluates=True), {})
    assert [one["weights"] for (one,) in quiet] == [one["weights"] for (one,) in evaluated]


def pad_one_step(rank, world):
    """Return for two steps how many positions have arrived, of which only the first has lengths."""
    training = Training(Script("GPipe"), RAW)
    counts = []
    training.model[0].register_forward_pre_hook(
        lambda _, inputs: counts.append(int(inputs[0].any(-1).sum()))
    )
    batch = own.list_batches(0)[0]
    training.links.see(batch[0], [5] * own.BATCH)
    for _ in range(2):
        training.call(training.schedule.step, batch)
    return counts[-2 * own.MICROBATCHES :]


@pytest.mark.long
def test_lengths_hold_on_all_links_and_only_for_their_step(pool):
    rows = own.BATCH // own.MICROBATCHES
    expected = [rows * 5] * own.MICROBATCHES + [rows * own.POSITIONS] * own.MICROBATCHES
    assert pool.run(pad_one_step, world_size=3)[1:] == [expected] * 2


def record_start(rank, world):
    """Stages on the meta device stand for those on a GPU, whose tensors gloo can't send either."""
    stage = pipelining.PipelineStage(
        nn.Linear(8, 8, device="meta"), rank, world, torch.device("meta")
    )
    schedule = pipelining.ScheduleGPipe(stage, 2)
    tw.compress_pipeline(schedule)
    stage.get_fwd_recv_ops = mock.Mock(side_effect=InterruptedError)  # It ends the start.
    with pytest.raises(InterruptedError):
        schedule.step(*([] if rank else [torch.empty(4, 8, device="meta")]))
    return stage.device.type


@pytest.mark.long
def test_torch_starts_on_the_host_if_gloo_has_to_carry_its_messages(pool):
    assert pool.run(record_start) == ["meta", "meta"]


def train_in_a_pipeline(rank, world):
    module = own.Part(rank, world, Script())
    tokens = torch.empty(2, own.POSITIONS, dtype=torch.int64)
    hidden = torch.empty(2, own.POSITIONS, own.WIDTH, requires_grad=True)
    logits = torch.empty(2, own.POSITIONS, own.VOCABULARY, requires_grad=True)
    stage = tw.PipelineStage(
        module, rank, world, "cpu", *[(tokens, hidden), (hidden, logits)][rank]
    )
    schedule = tw.build_schedule("1F1B", [stage], own.MICROBATCHES, own.compute_loss)
    pipeline = tw.Pipeline(schedule, [stage], tw.Plan(**AQ_SGD))
    optimizer = torch.optim.SGD(module.parameters(), 0.5, foreach=False)
    for epoch in range(2):
        for x, y in own.list_batches(epoch):
            ids = (x[:, :8] * own.VOCABULARY ** torch.arange(8)).sum(1)
            pipeline.step(*([] if rank else [x]), target=y, sample_ids=ids)
            optimizer.step()
            optimizer.zero_grad()
    return own.get_weights(module)


@pytest.mark.long
def test_aq_sgd_has_the_values_of_the_whole_pipeline(pool):
    by_rank = pool.run(train, Script(), AQ_SGD)
    assert [result["weights"] for (result,) in by_rank] == pool.run(train_in_a_pipeline)


def count_written():
    return int(dict(line.split(": ") for line in IO.read_text().splitlines())["wchar"])


def compare_with_sockets(rank, world):
    training = Training(Script(), {})
    training.train_epoch(0)
    dist.barrier()
    before = count_written()
    for epoch in range(1, 9):  # Receives are posted for 64 messages at a time.
        training.train_epoch(epoch)
    first, *_, last = (report["sent_bytes"] for report in training.reports)
    return last - first, count_written() - before


@pytest.mark.long
@pytest.mark.skipif(not IO.exists(), reason="it asks Linux")
def test_the_report_has_the_bytes_of_the_sockets(pool):
    reported, written = map(sum, zip(*pool.run(compare_with_sockets), strict=True))
    assert reported == pytest.approx(written, rel=0.02)


def resume(rank, world, folder, ranks_that_load):
    def collect_state(training):
        return {f"stage{rank}": training.model, "links": training.links}

    whole = Training(Script(), {})
    whole.train_epoch(0)
    dcp.save(collect_state(whole), checkpoint_id=folder)
    resumed = Training(Script(), {})
    empty = resumed.links.state_dict()
    dcp.load(collect_state(resumed), checkpoint_id=folder)
    if rank not in ranks_that_load:
        resumed.links.load_state_dict(empty)
    for epoch in (1, 2):
        whole.train_epoch(epoch)
        resumed.train_epoch(epoch)
    return whole.summarize(), resumed.summarize()


def test_a_distributed_checkpoint_resumes_to_the_bit(pool, tmp_path):
    by_rank = pool.run(resume, tmp_path, [0, 1])
    assert all(whole["weights"] == resumed["weights"] for whole, resumed in by_rank)
    assert by_rank[0][1]["reports"][0]["revisits"] == own.SAMPLES


@pytest.mark.long
@pytest.mark.parametrize("rank", [0, 1])
def test_a_state_that_only_one_rank_loads_ends_both(pool, tmp_path, rank):
    for error in pool.run(resume, tmp_path, [rank], raises=False):
        assert "load the state of the links on all ranks" in error.message


def resume_with_more_stages(rank, world):
    saved = Training(Script(), {})
    saved.train_epoch(0)
    training = Training(Script("Interleaved1F1B"), {})
    with unittest.TestCase().assertLogs(level="WARNING") as logs:
        training.links.load_state_dict(saved.links.state_dict())
    training.train_epoch(1)
    return logs.output, training.reports[0]["revisits"]


@pytest.mark.long
def test_a_state_of_other_stages_is_dropped_with_a_warning(pool):
    for (warning,), revisits in pool.run(resume_with_more_stages):
        assert warning.endswith("for 2 stages on the ranks [0, 1]")
        assert revisits == 0


def train_with_unlike(rank, world, name, value):
    options = {name: value} if rank == 1 else {}
    script = Script(options.pop("schedule", "1F1B"))
    with pytest.raises(ValueError, match="all ranks need the same") as caught:
        Training(script, options)
    return str(caught.value)


@pytest.mark.long_except("forward-int8")
@pytest.mark.parametrize(
    ("name", "value"),
    [("forward", "int8"), ("backward", "no such"), ("ram", 1), ("seed", -1), ("schedule", "GPipe")],
)
def test_unlike_settings_end_all_ranks(pool, name, value):
    messages = pool.run(train_with_unlike, name, value, world_size=3)
    assert len(set(messages)) == 1
    assert messages[0].startswith(f"rank 1 has {name}=")


class Damaging(tw.GlooTransport):
    """Flips one bit in its twelfth message."""

    messages = 0

    def _send(self, target, channel, message):
        self.messages += 1
        if self.messages == 12:
            message.view[(message.start + message.end) // 2] ^= 1
        super()._send(target, channel, message)


def fail(rank, world, how):
    """Let the middle rank fail. The others stay alive, so that no closed socket tells them."""
    transport = Damaging() if how == "damage" and rank == 1 else tw.GlooTransport()
    training = Training(Script(), {"transport": transport, "deadline": 3.0})
    if how != "damage":
        training.train_epoch(0)

    def strike(*_):
        if how == "death":
            os.kill(os.getpid(), signal.SIGKILL)
        if how == "silence":
            time.sleep(6)
        if how == "error":
            raise KeyError("no such layer")

    if rank == 1:
        training.model[0].register_forward_hook(strike)
    start = time.monotonic()
    with pytest.raises(RuntimeError) as caught:
        [training.train_epoch(epoch) for epoch in (1, 2, 3)]
    seconds = time.monotonic() - start
    with pytest.raises(tw.LinkError, match=f"the links of rank {rank} have ended"):
        training.train_epoch(4)
    return caught.value, seconds


@pytest.mark.long
@pytest.mark.parametrize(
    ("how", "words"),
    [
        ("damage", "from rank 1 failed: damaged: the checksum does not match"),
        ("death", "rank 1 failed: "),
        ("silence", "a message from rank 1 failed: nothing arrived"),
        ("error", "a stage of rank 1 failed with KeyError: 'no such layer'"),
    ],
)
def test_a_failure_ends_all_ranks_with_its_reason(pool, how, words):
    first, middle, last = pool.run(fail, how, world_size=3, raises=False)
    assert isinstance(middle, RankError) == (how == "death")
    for error, seconds in (first, last):
        assert isinstance(error, tw.LinkError)
        assert words in str(error)
        assert seconds < 20


def fail_in_a_second_schedule(rank, world):
    def compute_loss(logits, target):
        raise KeyError("no such metric")

    training = Training(Script(), {})
    second = pipelining.ScheduleGPipe(training.stages[0], own.MICROBATCHES, compute_loss)
    assert tw.compress_pipeline(second) is training.links
    training.train_epoch(0)
    with pytest.raises((KeyError, RuntimeError), match="no such metric"):
        training.call(second.step, own.list_batches(0)[0])
    dist.barrier()


@pytest.mark.long
def test_a_second_schedule_shares_the_links_and_tells_of_its_failure(pool):
    pool.run(fail_in_a_second_schedule)


def compress_wrongly(rank, world):
    training = Training(Script(), {})
    with pytest.raises(ValueError, match=f"stage {rank} is compressed already"):
        tw.compress_pipeline(own.build_schedule(Script("GPipe"), training.stages), "int8")
    with pytest.raises(
        ValueError, match=r"not PipelineStage; for a loop of your own, use tw\.Links"
    ):
        tw.compress_pipeline(training.stages[0])
    hidden = torch.empty(2, 8, requires_grad=True)
    stage = tw.PipelineStage(nn.Linear(8, 8), rank, world, "cpu", hidden, hidden)
    with pytest.raises(ValueError, match="torch's own PipelineStage"):
        tw.compress_pipeline(tw.build_schedule("GPipe", [stage], 2, nn.MSELoss()))
    with pytest.raises(tw.SpecError, match=r"backward ef\(int4\) depends on other messages"):
        Training(Script(), {"backward": "ef(int4)"})
    training.train_epoch(0)


@pytest.mark.long
def test_a_wrong_call_is_refused_and_harms_nothing(pool):
    pool.run(compress_wrongly)
