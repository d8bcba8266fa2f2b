"""Data parallelism: replicas average their gradients or parameters in compressed form."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from thinwire.utils import lazy_imports

if TYPE_CHECKING:
    from thinwire.data_parallel.ddp import CompressedDDP as CompressedDDP
    from thinwire.data_parallel.ddp import compress_ddp as compress_ddp
    from thinwire.data_parallel.fsdp import CompressedFSDP as CompressedFSDP
    from thinwire.data_parallel.fsdp import compress_fsdp as compress_fsdp
    from thinwire.data_parallel.group import ReplicaGroup as ReplicaGroup
    from thinwire.data_parallel.liec import LiecReducer as LiecReducer
    from thinwire.data_parallel.local import LocalSteps as LocalSteps
    from thinwire.data_parallel.parameters import ParameterExchange as ParameterExchange
    from thinwire.data_parallel.reducer import GradientReducer as GradientReducer
    from thinwire.data_parallel.replicas import averages_of as averages_of

_HOMES = lazy_imports.read_homes(__file__)


if not TYPE_CHECKING:  # it would make every unknown name pass
    __all__ = sorted(_HOMES)  # noqa: PLE0605

    def __getattr__(name: str) -> Any:
        """Import a name when it is first used: DDP and FSDP take a second that codecs can do
        without."""
        if name not in _HOMES:
            raise AttributeError(f"module 'thinwire.data_parallel' has no attribute {name!r}")
        value = globals()[name] = getattr(importlib.import_module(_HOMES[name]), name)
        return value
