"""The remedy for each failure of a run's ranks, on one machine as on several."""

import dataclasses

import pytest

from thinwire.app.launch.failures import Failure, History, Remedy, choose_remedy

FAILURES = {
    "an error": Failure(1, ""),
    "a kill": Failure(1, "", killed=True),
    "a timeout": Failure(1, "", consequence=True),
    "the device": Failure(1, "", is_device_error=True),
    "the hub": Failure(2, "", is_hub_unreachable=True),
    "memory": Failure(1, "", memory="pass"),
    "a kill for memory": Failure(1, "", killed=True, memory="weights"),
    "the disk": Failure(1, "", is_disk_full=True),
    "the settings": Failure(2, ""),
    "a small device": Failure(2, "", memory="weights"),
    "divergence": Failure(1, "", is_not_finite=True),
    "a lost checkpoint": Failure(1, "", is_resumable=False),
}
TRAINING = History(has_trained=True, can_pause=True, outlasts_timeouts=True)
HISTORIES = {
    "before step 1": dataclasses.replace(TRAINING, has_trained=False),
    "after two restarts": dataclasses.replace(TRAINING, restarts=2),
    "after three restarts": dataclasses.replace(TRAINING, restarts=3),
    "without pauses": History(has_trained=True),
}
#: The columns are those of ``HISTORIES``.
REMEDIES = {
    "an error": "END RESTART END RESTART",
    "a kill": "RESTART RESTART END RESTART",
    "a timeout": "RESTART RESTART END END",
    "the device": "RESTART RESTART PAUSE RESTART",
    "the hub": "PAUSE PAUSE PAUSE END",
    "memory": "END PAUSE PAUSE END",
    "a kill for memory": "END PAUSE PAUSE RESTART",
    "the disk": "END PAUSE PAUSE END",
    "the settings": "END END END END",
    "a small device": "END END END END",
    "divergence": "END END END END",
    "a lost checkpoint": "END END END END",
}


@pytest.mark.parametrize("name", FAILURES)
def test_a_failure_is_retried_or_waited_out_unless_it_is_known_to_last(name):
    remedies = [choose_remedy(FAILURES[name], history).name for history in HISTORIES.values()]
    assert remedies == REMEDIES[name].split()


@pytest.mark.parametrize(
    ("facts", "remedy"),
    [
        ({"can_lower_memory": True, "restarts": 3}, Remedy.LOWER_MEMORY),
        ({"can_lower_memory": True, "is_stranger": True}, Remedy.LOWER_MEMORY),
        ({"is_stranger": True}, Remedy.TURN_AWAY),
    ],
)
def test_less_memory_is_tried_before_a_replacement_is_turned_away(facts, remedy):
    assert choose_remedy(FAILURES["memory"], dataclasses.replace(TRAINING, **facts)) is remedy


@pytest.mark.parametrize(("is_early", "remedy"), [(True, Remedy.PAUSE), (False, Remedy.END)])
def test_in_a_shortage_any_failure_before_the_next_step_is_a_part_of_it(is_early, remedy):
    history = dataclasses.replace(TRAINING, is_in_shortage=True)
    assert choose_remedy(Failure(2, "", is_early=is_early), history) is remedy
