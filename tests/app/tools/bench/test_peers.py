"""Whether the peers do what they are compared for."""

from __future__ import annotations

import functools

import pytest
import torch
from torch import Tensor

from thinwire.app.tools.bench import peers
from thinwire.app.tools.bench.codecs import BenchCase, Data
from thinwire.app.tools.bench.peers import Peer
from thinwire.codecs import codec

NUMEL = 256 * 1024
#: Peer, codec that it is compared to, and its root mean square error on Gaussian values at most.
DECODERS: dict[str, tuple[type[Peer], str, float]] = {
    "fbgemm at 2 bits": (peers.Fbgemm, "int2:group=1024", 0.7),
    "fbgemm at 4 bits": (peers.Fbgemm, "int4", 0.12),
    "fbgemm at 8 bits": (peers.Fbgemm, "int8", 0.01),
    "torch's cast": (peers.TorchCast, "bf16", 0.005),
}


@functools.cache
def data() -> Data:
    return Data(NUMEL)


def error(y: object, x: Tensor) -> float:
    assert isinstance(y, Tensor)
    return float((y.view(-1) - x.view(-1)).square().mean().sqrt())


@pytest.mark.parametrize("what", DECODERS)
def test_a_peer_decodes_what_it_encoded(what: str) -> None:
    cls, spec, most = DECODERS[what]
    assert cls.fits(codec(spec))
    peer = cls(codec(spec), data())
    assert isinstance(peer, peers.Fbgemm | peers.TorchCast)
    peer.encode()
    assert 0 < error(peer.decode(), peer.x) < most


@pytest.mark.parametrize("share", ["0.01", "0.3"])
def test_torch_keeps_as_many_values_as_ours(share: str) -> None:
    coder = codec(f"topk:{share}")
    theirs = peers.TorchTopK(coder, data()).decode()
    x = data().inputs["fp32"][0].view(1, -1)
    ours = coder.decode(coder.encode(x), x.shape, x.dtype)
    assert isinstance(theirs, Tensor)
    assert torch.equal(theirs.view(1, -1), ours)


def test_a_step_takes_the_reference_towards_the_input() -> None:
    here = Data(NUMEL)
    m = here.reference("fp32").kept
    before = error(m, here.inputs["fp32"][1])
    peers.Fbgemm(codec("int4"), here).delta_encode()
    assert error(m, here.inputs["fp32"][1]) < 0.2 * before


def test_decoding_a_change_and_its_opposite_returns_to_the_start() -> None:
    here = Data(NUMEL)
    peer = peers.Fbgemm(codec("int4"), here)
    peer.delta_decode()
    assert error(peer.delta_decode(), here.inputs["fp32"][0]) < 0.02


@pytest.mark.parametrize("spec", ["int4:symmetric", "int4:round=stochastic", "int3", "tile"])
def test_codecs_that_no_peer_has_are_measured_alone(spec: str) -> None:
    assert list(peers.Peers(data()).tasks(BenchCase("encode", codec(spec), "fp32"))) == []


def test_no_peer_is_set_against_bf16() -> None:
    assert list(peers.Peers(data()).tasks(BenchCase("encode", codec("int4"), "bf16"))) == []
