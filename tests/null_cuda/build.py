"""Builds ``runtime.cpp`` for the torch of the plain install, and puts a process on that runtime."""

import functools
import os
import re
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

from tests.plain_install import PLAIN

HERE = Path(__file__).parent


class Card(NamedTuple):
    """A card's name, its memory in GiB, and its compute capability times ten."""

    name: str
    gib: float
    capability: int = 86


def list_functions(packages, headers):
    """Return the names of all functions that torch and Triton may ask CUDA for."""
    libraries = [*packages.glob("nvidia/*/lib/libcudart.so.*")]
    libraries += packages.glob("nvidia/*/lib/libcublas*.so.*")
    symbols = subprocess.check_output(["nm", "-D", "--defined-only", *libraries], text=True)
    names = re.findall(r" T ((?:__)?cu\w+)", symbols)
    # No package has the driver or NVML, so their names come from those who call them.
    names += re.findall(r"\bcu[A-Z]\w+", (headers / "cuda.h").read_text())
    caller = (packages / "torch/lib/libc10_cuda.so").read_text(encoding="latin-1")
    names += re.findall(r"(?<=\0)nvml\w+(?=\0)", caller, re.ASCII)
    return sorted({*names, "nvmlInit"})


@functools.cache
def build_runtime():
    """Return a temporary folder with the runtime, under the names of NVIDIA's driver."""
    (packages,) = PLAIN.glob("lib/python*/site-packages")
    (header,) = packages.glob("nvidia/*/include/cuda_runtime_api.h")
    kept = tempfile.TemporaryDirectory(prefix="null-cuda-")
    folder = Path(kept.name)
    lines = ['extern "C" int succeed() { return 0; }']
    lines += [
        f'extern "C" int {name}() __attribute__((weak, alias("succeed")));'
        for name in list_functions(packages, header.parent)
    ]
    (folder / "others.cpp").write_text("\n".join(lines))
    command = [os.environ.get("CXX", "c++"), "-std=c++17", "-O1", "-shared", "-fPIC"]
    # Triton ships the headers that NVIDIA's package leaves to the compiler's.
    command += [f"-I{header.parent}", f"-I{packages}/triton/backends/nvidia/include"]
    command += [HERE / "runtime.cpp", "others.cpp", "-Wl,-soname,libcuda.so.1", "-olibcuda.so.1"]
    subprocess.run(command, cwd=folder, check=True, timeout=300)
    for name in ("libcuda.so", "libnvidia-ml.so.1"):
        (folder / name).symlink_to("libcuda.so.1")
    return kept


def with_card(card):
    """Return the environment variables of a machine with this card, and the checkout's code."""
    folder = build_runtime().name
    return {
        "LD_PRELOAD": f"{folder}/libcuda.so.1",
        "LD_LIBRARY_PATH": folder,
        "TRITON_LIBCUDA_PATH": folder,
        # A real card must never get the choices that Triton's tuner makes here.
        "TRITON_CACHE_DIR": str(PLAIN / "triton-cache"),
        "PYTHONPATH": f"{HERE / 'site'}:{HERE.parents[1] / 'src'}",
        **describe_card(card),
    }


def describe_card(card):
    """Return the environment variables that tell the runtime which card it is."""
    return {
        "NULL_CUDA_NAME": card.name,
        "NULL_CUDA_GIB": str(card.gib),
        "NULL_CUDA_CAPABILITY": str(card.capability),
    }
