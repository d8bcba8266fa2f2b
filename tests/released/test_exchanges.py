"""The library's exchanges load a release's state, and continue as it did."""

from pathlib import Path

import pytest
import torch

from tests.released import exchange_states

FILES = {file.stem: file for file in Path(__file__).with_name("exchanges").glob("*.safetensors")}


@pytest.mark.long
@pytest.mark.parametrize("case", exchange_states.CASES)
@pytest.mark.parametrize("release", sorted(FILES))
def test_a_stored_exchange_reaches_the_weights_of_its_release(release, case, pool):
    saved, expected = exchange_states.read_case(FILES[release], case)
    torch.testing.assert_close(exchange_states.resume(pool, case, saved), expected, rtol=0, atol=0)
