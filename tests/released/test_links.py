"""The links of ``tw.compress_pipeline`` load a release's state, and continue as it did."""

from pathlib import Path

import pytest

from tests.released import link_states

FILES = {file.stem: file for file in Path(__file__).with_name("links").glob("*.safetensors")}
pytestmark = pytest.mark.parametrize("release", sorted(FILES))


@pytest.mark.parametrize("case", link_states.CASES)
def test_stored_links_send_what_their_release_has_sent(release, case, pool):
    state, expected = link_states.read_case(FILES[release], case)
    assert link_states.resume(pool, case, state) == expected


@pytest.mark.long
@pytest.mark.parametrize("case", link_states.CASES)
def test_the_guard_notices_links_that_have_lost_their_state(release, case, pool):
    _, (_, expected) = link_states.read_case(FILES[release], case)
    _, last_rank = link_states.resume(pool, case, None)
    assert last_rank["arrived"][0] != expected["arrived"][0]
