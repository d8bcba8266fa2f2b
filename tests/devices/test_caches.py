"""Traced stages generate with their caches on a device."""

import pytest

import thinwire as tw
from tests.devices.common import KIND, on_an_accelerator, simulated
from tests.models import test_caches
from thinwire.models.tracing.caches import keeps_cache

pytestmark = on_an_accelerator


@simulated
@pytest.mark.parametrize("name", ["Lfm2ForCausalLM", "Cohere2ForCausalLM"])
def test_a_chat_on_the_device_is_that_of_transformers_on_the_host(name):
    stages = [stage.to(KIND) for stage in tw.split(test_caches.build(name), 2)]
    assert all(map(keeps_cache, stages))
    test_caches.assert_chat_is_that_of_transformers(test_caches.build(name), stages)
