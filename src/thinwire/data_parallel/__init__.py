"""Data parallelism: replicas average their gradients or parameters in compressed form."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from thinwire.data_parallel.ddp import CompressedDDP, compress_ddp
    from thinwire.data_parallel.fsdp import CompressedFSDP, compress_fsdp
    from thinwire.data_parallel.group import ReplicaGroup
    from thinwire.data_parallel.liec import LiecReducer
    from thinwire.data_parallel.local import LocalSteps
    from thinwire.data_parallel.parameters import ParameterExchange
    from thinwire.data_parallel.reducer import GradientReducer
    from thinwire.data_parallel.replicas import averages_of

__all__ = [
    "CompressedDDP",
    "CompressedFSDP",
    "GradientReducer",
    "LiecReducer",
    "LocalSteps",
    "ParameterExchange",
    "ReplicaGroup",
    "averages_of",
    "compress_ddp",
    "compress_fsdp",
]

_HOMES = {
    "CompressedDDP": "data_parallel.ddp",
    "CompressedFSDP": "data_parallel.fsdp",
    "GradientReducer": "data_parallel.reducer",
    "LiecReducer": "data_parallel.liec",
    "LocalSteps": "data_parallel.local",
    "OneBitAdam": "optimizers",  # which programs import from here too
    "ParameterExchange": "data_parallel.parameters",
    "QuantizedAdam": "optimizers",
    "ReplicaGroup": "data_parallel.group",
    "averages_of": "data_parallel.replicas",
    "compress_ddp": "data_parallel.ddp",
    "compress_fsdp": "data_parallel.fsdp",
}


if not TYPE_CHECKING:  # it would make every unknown name pass

    def __getattr__(name: str) -> Any:
        """Import a name when it is first used: DDP and FSDP take a second that codecs can do
        without."""
        if name not in _HOMES:
            raise AttributeError(f"module 'thinwire.data_parallel' has no attribute {name!r}")
        value = globals()[name] = getattr(importlib.import_module(f"thinwire.{_HOMES[name]}"), name)
        return value
