"""Recognizes a failure of the accelerator or its driver, which a new process may not meet."""

from __future__ import annotations

import re

import torch

from thinwire.utils.allocation import find_oom_error
from thinwire.utils.console.words import describe_error, one_line
from thinwire.utils.devices import MissingDeviceError
from thinwire.utils.errors import iter_causes

#: Drivers, their libraries and MPS raise a plain RuntimeError, so only its text tells.
_OF_DEVICE = re.compile(
    r"(CUDA|HIP)( driver| unknown)? error|CUDA driver initialization failed|cudaGetDeviceCount"
    r"|No (CUDA|HIP) GPUs are available|Found no NVIDIA driver|Triton Error \[(CUDA|HIP)\]"
    r"|(BLAS|CUDNN|SOLVER|SPARSE)_STATUS_|miopenStatus|UR_RESULT_ERROR_DEVICE"
    r"|command buffer exited with error|MTLCommandBufferError"
)
#: With these errors, a device that works refuses what the program or its data ask of it.
_OF_PROGRAM = re.compile(
    "device-side assert triggered|no kernel image|invalid configuration argument"
    "|_STATUS_(NOT_SUPPORTED|BAD_PARAM|INVALID_VALUE)"
)


def explain_device_error(error: BaseException) -> str | None:
    """Return the line for a device that has failed or is gone; None for other errors.

    The causes of ``error`` count too. A lack of memory is no failure of the device.
    """
    if find_oom_error(error) is not None:
        return None
    for cause in reversed([*iter_causes(error)]):
        if isinstance(cause, MissingDeviceError):
            return one_line(error)
        # A subclass may only quote another rank's error.
        has_words = type(cause) is RuntimeError and _OF_DEVICE.search(str(cause))
        if isinstance(cause, torch.AcceleratorError) or has_words:
            return None if _OF_PROGRAM.search(str(cause)) else describe_error(cause)
    return None
