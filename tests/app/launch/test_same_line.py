"""What the machines of ``--address`` conclude from each other's cards."""

import pytest

from thinwire.app.config import by_name
from thinwire.app.config.config import ConfigError
from thinwire.app.config.requests import DoctorRequest
from thinwire.app.launch.comparing import Line, check_same_line, describe_line
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.local.board import Card
from thinwire.app.launch.local.same_line import decide_end, order_machines

LOST = Failure(1, "desk: the connection is gone", consequence=True)
KILLED = Failure(1, "laptop: rank 1 was killed", killed=True)
GONE = Failure(1, "laptop: it was ended, or its network is down")


@pytest.mark.parametrize(
    ("shards", "order"),
    [
        (((), (), ()), "abc"),
        (((0, 1), (4, 5), (2, 3)), "acb"),
        (((4,), (), ()), "bca"),
        (((0,), (0,), (9,)), "abc"),  # copies of one folder, and a shard that has no place now
        (((), (-1,), ()), "abc"),
    ],
)
def test_a_resumed_run_gives_each_machine_its_former_ranks(shards, order):
    cards = {key: Card(key, shards=ranks) for key, ranks in zip("abc", shards, strict=True)}
    assert "".join(order_machines(cards, 2)) == order


@pytest.mark.parametrize(
    ("laptop", "expected"),
    [
        (Card("laptop", failure=KILLED), KILLED),
        (Card("laptop"), GONE),
        (Card("laptop", failure=Failure(130, "laptop: stopped")), Failure(1, "laptop: stopped")),
        (Card("laptop", failure=Failure(2, "laptop: no data")), Failure(2, "laptop: no data")),
    ],
)
def test_a_lost_connection_is_blamed_on_its_cause(laptop, expected):
    assert decide_end([Card("desk", failure=LOST), laptop], may_continue=False) == expected


def test_a_run_outlasts_a_failed_machine_only_with_keep_going():
    desk = Card("desk", code=0)
    members = [Card("laptop", failure=KILLED), desk]
    assert decide_end(members, may_continue=True) is desk
    assert decide_end(members, may_continue=False) == KILLED


def test_only_the_machine_with_rank_0_has_to_reach_the_end():
    desk = Card("desk", code=0)
    assert decide_end([desk, Card("laptop")], may_continue=False) is desk
    assert decide_end([Card("laptop"), desk], may_continue=False) == GONE


@pytest.mark.parametrize(
    ("other", "difference"),
    [
        (Line("laptop", "1", {"train.steps": "4"}, ""), "train.steps is 8 on desk and 4 on laptop"),
        (Line("laptop", "1", {}, ""), "train.steps is 8 on desk and not given on laptop"),
        (Line("laptop", "1", {"train.steps": "8"}, "ab"), "plugins on desk and laptop differ"),
        (Line("laptop", "2", {}, ""), "thinwire is 1 on desk and 2 on laptop"),
    ],
)
def test_a_difference_is_named_with_both_machines(other, difference):
    with pytest.raises(ConfigError, match=difference):
        check_same_line(Line("desk", "1", {"train.steps": "8"}, ""), other)


def test_machines_may_differ_in_their_own_settings_but_not_in_their_command():
    config = by_name.build({"threads": 3, "out": "here"})
    check_same_line(describe_line(config, None), describe_line(by_name.build({}), None))
    with pytest.raises(ConfigError, match="the command is train on"):
        check_same_line(describe_line(config, None), describe_line(config, DoctorRequest()))
