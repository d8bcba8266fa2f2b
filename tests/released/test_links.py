"""The links of ``tw.compress_pipeline`` load a release's state, and continue as it did."""

from pathlib import Path

import pytest

from tests.released import link_states

FILES = {file.stem: file for file in Path(__file__).with_name("links").glob("*.safetensors")}
pytestmark = pytest.mark.parametrize("release", sorted(FILES))
#: The defaults of a release, which today's script has to name to send the same.
DEFAULTS = {
    "530b505b": {
        "forward": "delta(entropy:4,first=entropy:6,second=entropy:5,by=mean)",
        "backward": "tokenwise:6",
    }
}


def resume_as(release, case, pool, state):
    return link_states.resume(pool, DEFAULTS[release] | link_states.CASES[case], state)


@pytest.mark.parametrize("case", link_states.CASES)
def test_stored_links_send_what_their_release_has_sent(release, case, pool):
    state, expected = link_states.read_case(FILES[release], case)
    if (release, case) == ("530b505b", "predicted"):  # It sent a token in four bytes, not in one.
        tokens = len(link_states.STEPS_AFTER) * link_states.BATCH * link_states.POSITIONS
        expected[0]["sent_bytes"] -= 3 * tokens
    assert resume_as(release, case, pool, state) == expected


def test_todays_default_finds_the_samples_that_a_releases_default_has_cached(release, pool):
    state, expected = link_states.read_case(FILES[release], "default")
    first_rank, _ = link_states.resume(pool, {}, state)
    assert first_rank["revisits"] == expected[0]["revisits"]


@pytest.mark.long
@pytest.mark.parametrize("case", link_states.CASES)
def test_the_guard_notices_links_that_have_lost_their_state(release, case, pool):
    _, (_, expected) = link_states.read_case(FILES[release], case)
    _, last_rank = resume_as(release, case, pool, None)
    assert last_rank["arrived"][0] != expected["arrived"][0]
