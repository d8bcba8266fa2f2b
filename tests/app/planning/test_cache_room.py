"""The share of the references that fits beside the download, the checkpoints and the export."""

import math

import pytest

from thinwire.app.config import by_name
from thinwire.app.planning.estimate.cache_room import CacheRoom, FreeSpace, Holder
from thinwire.app.planning.estimate.storage import Allowance, StorageNeed, choose_storage

GB = 10**9
#: 20 GB at one end of a link, and 80 MB in a step.
NEED = StorageNeed(2000, 1, 10**7, 10**7, 8 * 10**7)
TWO = [Holder(0, 1, 0.5), Holder(1, 1, 0.5)]


def room_of(*spaces, settings=None):
    """Return the room beside 1 GB of checkpoints and an export of 9 GB."""
    return CacheRoom(by_name.build(settings or {}), NEED, dict(enumerate(spaces)), GB, 9 * GB)


def disk(gigabytes, **facts):
    return FreeSpace(gigabytes * GB, download=16 * GB, **facts)


@pytest.mark.parametrize(
    ("spaces", "gigabytes"),
    [
        # The first machine has the whole model and the export, and each keeps 2 GB free.
        ((disk(64), disk(64)), (64 - 2 - 16 - 1 - 9) / 4),
        ((disk(500), disk(30)), (30 - 2 - 17 / 2) / 4),
        ((disk(500), disk(500, rank_disk=10 * GB)), 10 / 4),
        ((disk(500, rank_disk=0, ram=3 * GB), disk(500)), 3),
        ((disk(500, rank_disk=0, rank_ram=5 * GB), disk(500)), 5),
        ((disk(20), disk(500)), 0),
    ],
)
def test_the_machine_with_the_least_room_decides(spaces, gigabytes):
    assert room_of(*spaces).find_capacity(TWO) == pytest.approx(gigabytes * GB)


def test_the_ends_on_a_machine_share_its_disk():
    holders = [Holder(0, 1), Holder(0, 2), Holder(1, 1)]
    assert room_of(disk(64), disk(500)).find_capacity(holders) == pytest.approx(36 * GB / 12)


def test_copies_of_all_references_count_on_the_first_machine():
    room = room_of(disk(64), disk(64), settings={"checkpoint.copy_references": "always"})
    assert room.find_capacity(TWO) == pytest.approx(36 * GB / (4 * (1 + 2 * 2)))


def test_each_machine_is_told_what_it_lacks():
    lacking = room_of(disk(64), disk(64)).count_lacking_bytes(TWO)
    assert lacking == pytest.approx({0: (80 + 28 - 64) * GB, 1: (80 + 10.5 - 64) * GB})


@pytest.mark.parametrize(("limit", "is_worth"), [(4 * GB, False), (8 * GB, True), (math.inf, True)])
def test_a_twentieth_of_the_samples_is_not_worth_caching(limit, is_worth):
    assert room_of(*[FreeSpace(rank_disk=limit)] * 2).is_worth_caching(TWO) == is_worth


@pytest.mark.parametrize(
    ("limit", "allowed", "capacity"),
    [(None, 5000, 5000), ("8kb", 5000, 2000), ("0", 5000, 5000), (None, 0, 0), (None, GB, None)],
)
def test_a_store_keeps_to_its_allowance(limit, allowed, capacity, tmp_path):
    config = by_name.build({"ref.disk": limit})
    need = StorageNeed(10, 1, 1000, 1000, 1000)
    storage = choose_storage(config, need, tmp_path, 1, allowance=Allowance(allowed, 1))
    assert storage.capacity == capacity
