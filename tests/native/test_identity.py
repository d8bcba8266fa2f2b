"""The same bytes on every ISA, device, thread count and default dtype."""

import json
import os
import subprocess
import sys

import pytest
import torch

from tests.native import digest as script
from tests.native import test_tile
from tests.native.digest import GOLDEN, digest
from thinwire.codecs import codec


@pytest.mark.long
@pytest.mark.parametrize("capability", ["default", "avx2"])  # this process has the best one
def test_bytes_do_not_depend_on_the_isa(capability):
    code = (
        "import json; from tests.native import digest, test_tile as tile; "
        "print(json.dumps([digest.digest(), tile.digest()]))"
    )
    path = os.pathsep.join(p for p in sys.path if p)
    done = subprocess.run(
        [sys.executable, "-c", code],
        env={**os.environ, "PYTHONPATH": path, "ATEN_CPU_CAPABILITY": capability},
        capture_output=True,
        text=True,
        timeout=100,
        check=True,
    )
    assert json.loads(done.stdout) == [GOLDEN, test_tile.GOLDEN]


def test_bytes_do_not_depend_on_the_device(device):
    assert digest(device) == GOLDEN


def test_bytes_do_not_depend_on_the_default_dtype():
    torch.set_default_dtype(torch.float64)
    try:
        assert digest() == GOLDEN
    finally:
        torch.set_default_dtype(torch.float32)


@pytest.mark.parametrize("spec", ["int4", "int2", "int2:round=stochastic", "int6:scale=std"])
def test_bytes_do_not_depend_on_the_number_of_threads(spec):
    x = script.integers(40 * 2048, 3).to(torch.float32).view(40, 2048)
    threads = torch.get_num_threads()
    payloads = []
    for count in (1, 2):
        torch.set_num_threads(count)
        payloads.append(codec(spec).encode(x))
    torch.set_num_threads(threads)
    assert torch.equal(*payloads)
