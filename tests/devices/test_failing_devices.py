"""A device that fails its trial is left out, and a Mac stays within the RAM that is free."""

import os
from unittest import mock

import pytest
import torch

from thinwire.app.config.config import ConfigError
from thinwire.app.planning.resolve import device
from thinwire.utils import devices

MPS = torch.device("mps")


@pytest.fixture
def break_cards(monkeypatch):
    """A function that makes the trial of some of three cards end its process."""
    cuda = torch.device("cuda")
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available: cuda)
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 3)
    monkeypatch.setattr(device, "_working", {})

    def set_trial(*indices):
        trial = f"import sys; sys.exit('no kernel' if int(sys.argv[1][-1]) in {indices} else 0)"
        monkeypatch.setattr(device, "_TRIAL", trial)

    with mock.patch.dict(os.environ):
        yield set_trial


@pytest.mark.parametrize("name", ["auto", "cuda"])
@pytest.mark.parametrize(("broken", "others"), [(0, [1, 2]), (1, [0, 2])])
def test_the_processes_use_the_other_cards(name, broken, others, break_cards):
    break_cards(broken)
    (note,) = device.probe_device(name)
    assert note == f"note: cuda:{broken} is left out, since it fails its trial: no kernel"
    assert [devices.choose(name, rank).index for rank in range(4)] == 2 * others
    assert device.device_or_auto(f"cuda:{broken}") == "auto"
    assert device.probe_device(name) == []


def test_without_a_working_card_only_auto_continues(break_cards):
    break_cards(0, 1, 2)
    for name in ("cuda", "cuda:1"):
        with pytest.raises(ConfigError, match=r"does not work here.*no kernel"):
            device.probe_device(name)
    assert len(device.probe_device("auto")) == 3
    assert devices.choose("auto") == devices.CPU


@pytest.fixture
def mac(monkeypatch):
    """``torch.mps`` of a Mac with 12 GB for its GPU, 1 GB of tensors and 3 GB of free RAM."""
    mps = mock.Mock(cached=0)
    mps.recommended_max_memory = lambda: 12e9
    mps.current_allocated_memory = lambda: 1e9
    mps.driver_allocated_memory = lambda: 1e9 + mps.cached
    mps.empty_cache.side_effect = lambda: setattr(mps, "cached", 0)
    monkeypatch.setattr(torch, "mps", mps)
    monkeypatch.setattr(torch, "get_device_module", lambda device: mps)
    monkeypatch.setattr(devices, "available_memory", lambda: 3e9)
    return mps


def test_a_mac_offers_the_free_ram_and_its_own_cache(mac):
    mac.cached = 2e9
    assert devices.memory(MPS).free == 5e9


def test_the_allocator_of_a_mac_is_limited_by_the_free_ram(mac):
    devices._forbid_swapping.__wrapped__()
    mac.set_per_process_memory_fraction.assert_called_once_with(1.5 * 4 / 12)


@pytest.mark.parametrize("has_new_widths", [False, True])
def test_the_cache_of_a_mac_is_emptied_only_if_it_grows(has_new_widths, mac):
    trimmer = devices.CacheTrimmer(MPS)
    for _ in range(50):
        trimmer.begin_step()
        mac.cached = mac.cached + 1e8 if has_new_widths else 1e8
        assert mac.cached <= 2e8
    assert mac.empty_cache.called == has_new_widths
