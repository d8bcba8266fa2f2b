"""``--trace``: the steps that are traced, their events, and the clock that all ranks share."""

import json
from types import SimpleNamespace

import pytest

from tests.app.one_process import tiny_gpt, train
from thinwire.app.train.report import trace
from thinwire.app.train.report.trace import Span


class LinkToRank0:
    """A simulated link and two clocks; rank 0's is ``ahead`` seconds ahead of this rank's."""

    def __init__(self, ahead, replies):
        self.now, self._ahead, self._replies = 100.0, ahead, iter(replies)

    def send_bytes(self, data, target):
        self.now += 0.01

    def receive_bytes(self, source):
        of_rank_0 = self.now + self._ahead
        self.now += next(self._replies, 0.5)  # Other replies are held up on their way back.
        return repr(of_rank_0).encode()


def trace_of_rank_1(monkeypatch, link):
    monkeypatch.setattr(trace, "ranks", link)
    monkeypatch.setattr(trace, "time", SimpleNamespace(perf_counter=lambda: link.now))
    place = SimpleNamespace(rank=1, world_size=2)
    run = SimpleNamespace(config=SimpleNamespace(trace=1), steps=9, place=place)
    return trace.Trace(run, folder=None, done=0)


@pytest.mark.parametrize("ahead", [7.0, -7.0])
def test_a_rank_reads_the_time_of_rank_0_by_its_fastest_round_trip(ahead, monkeypatch):
    link = LinkToRank0(ahead, replies=[0.3, 0.01, 0.2])
    microseconds = trace_of_rank_1(monkeypatch, link)._now_us()
    assert microseconds == pytest.approx(1e6 * (link.now + ahead), abs=1)


def test_clocks_that_differ_by_less_than_a_message_takes_count_as_one(monkeypatch):
    link = LinkToRank0(ahead=0.008, replies=[0.01])
    microseconds = trace_of_rank_1(monkeypatch, link)._now_us()
    assert microseconds == pytest.approx(1e6 * link.now, abs=1)


@pytest.fixture
def events_of_a_message():
    sent = Span("send", "stage 0 → 1", step=4, microbatch=0, begin=1000, end=1010)
    received = Span("receive", "stage 0 → 1", step=4, microbatch=0, begin=1002, end=1050)
    return list(trace._to_chrome_events([[0, "here", [sent]], [1, "there", [received]]]))


def test_operations_are_shown_on_their_ranks_from_time_0_on(events_of_a_message):
    names = {e["pid"]: e["args"]["name"] for e in events_of_a_message if e["ph"] == "M"}
    shown = [(names[e["pid"]], e["ts"], e["dur"]) for e in events_of_a_message if e["ph"] == "X"]
    assert shown == [("rank 0 on here", 0, 10), ("rank 1 on there", 2, 48)]


def test_a_message_lasts_from_the_end_of_its_send_to_its_arrival(events_of_a_message):
    on_link = [(e["ph"], e["ts"]) for e in events_of_a_message if e.get("cat") == "link"]
    assert on_link == [("b", 10), ("e", 50)]


@pytest.fixture(scope="module")
def events(tmp_path_factory):
    folder = tmp_path_factory.mktemp("traced")
    train(folder / "run", [*tiny_gpt(folder), "--steps=6", "--trace=2"])
    return json.loads((folder / "run" / "trace.json").read_text())["traceEvents"]


def test_the_steps_after_three_steps_of_warm_up_are_traced(events):
    assert {event["args"]["step"] for event in events if event["ph"] == "X"} == {4, 5}


@pytest.mark.parametrize("name", ["forward, stage 0", "backward, stage 1", "optimizer"])
def test_each_traced_step_has_an_operation_once(name, events):
    assert [event["args"]["step"] for event in events if event["name"] == name] == [4, 5]


def test_activations_and_gradients_cross_their_link_in_turn(events):
    crossed = [event["name"] for event in events if event["ph"] == "e"]
    assert crossed == ["stage 0 → 1", "stage 1 → 0"] * 2
