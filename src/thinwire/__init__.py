"""thinwire: train PyTorch models over slow networks; what crosses a link is compressed."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

__version__ = "0.1.0"

if TYPE_CHECKING:
    from thinwire import optim
    from thinwire.codecs import Bits, Codec, Ragged, TensorCodec, codec, register_codec
    from thinwire.data.formats import register_format
    from thinwire.data_parallel import (
        CompressedDDP,
        CompressedFSDP,
        GradientReducer,
        LocalSteps,
        compress_ddp,
        compress_fsdp,
    )
    from thinwire.data_parallel.exchanges import register_exchange
    from thinwire.data_parallel.trainer import compress_trainer
    from thinwire.errors import (
        EngineError,
        FrameError,
        LinkError,
        NonFiniteError,
        PeerAborted,
        SpecError,
    )
    from thinwire.frame import Kind, Section, pack, unpack
    from thinwire.model_parallel.collective import Collective
    from thinwire.model_parallel.embedding import ShardedEmbedding
    from thinwire.model_parallel.routing import all_to_all
    from thinwire.model_parallel.styles import ColwiseParallel, RowwiseParallel
    from thinwire.model_parallel.torchrec import compress_torchrec
    from thinwire.models import (
        Adapter,
        Chain,
        ModelStage,
        Step,
        TextGenerator,
        Transformer,
        load,
        register_adapter,
        split,
    )
    from thinwire.models.compensator import Compensator
    from thinwire.models.merging import merge_tokens
    from thinwire.models.shrinking.compress import collaborative_compress
    from thinwire.models.shrinking.layers import apply_layout
    from thinwire.network import EmulatedTransport, GlooTransport, MemoryTransport, Transport
    from thinwire.optimizers import OneBitAdam, QuantizedAdam, register_optimizer
    from thinwire.pipeline import (
        SCHEDULES,
        ClassLoss,
        EvalResult,
        Pipeline,
        PipelineStage,
        Plan,
        StepResult,
        Storage,
        TokenLoss,
        build_schedule,
        default_forward,
        stages_of_rank,
    )
    from thinwire.schemes import (
        Receiver,
        Scheme,
        Sender,
        Value,
        Visit,
        register_scheme,
        scheme,
    )
    from thinwire.schemes.prediction import Source, register_source
    from thinwire.spec import parse

# Names are imported when first used: torch takes seconds, and the command's errors need none of it.
_HOMES = {
    "thinwire.codecs": ("Bits", "Codec", "Ragged", "TensorCodec", "codec", "register_codec"),
    "thinwire.data_parallel": (
        "CompressedDDP",
        "CompressedFSDP",
        "GradientReducer",
        "LocalSteps",
        "compress_ddp",
        "compress_fsdp",
    ),
    "thinwire.data_parallel.exchanges": ("register_exchange",),
    "thinwire.data.formats": ("register_format",),
    "thinwire.errors": (
        "EngineError",
        "FrameError",
        "LinkError",
        "NonFiniteError",
        "PeerAborted",
        "SpecError",
    ),
    "thinwire.frame": ("Kind", "Section", "pack", "unpack"),
    "thinwire.model_parallel.collective": ("Collective",),
    "thinwire.model_parallel.embedding": ("ShardedEmbedding",),
    "thinwire.model_parallel.routing": ("all_to_all",),
    "thinwire.model_parallel.styles": ("ColwiseParallel", "RowwiseParallel"),
    "thinwire.model_parallel.torchrec": ("compress_torchrec",),
    "thinwire.models.compensator": ("Compensator",),
    "thinwire.data_parallel.trainer": ("compress_trainer",),
    "thinwire.models.merging": ("merge_tokens",),
    "thinwire.models.shrinking.compress": ("collaborative_compress",),
    "thinwire.models.shrinking.layers": ("apply_layout",),
    "thinwire.models": (
        "Adapter",
        "Chain",
        "ModelStage",
        "Step",
        "TextGenerator",
        "Transformer",
        "load",
        "register_adapter",
        "split",
    ),
    "thinwire.network": ("EmulatedTransport", "GlooTransport", "MemoryTransport", "Transport"),
    "thinwire.optimizers": ("OneBitAdam", "QuantizedAdam", "register_optimizer"),
    "thinwire.pipeline": (
        "SCHEDULES",
        "ClassLoss",
        "EvalResult",
        "Pipeline",
        "PipelineStage",
        "Plan",
        "StepResult",
        "Storage",
        "TokenLoss",
        "build_schedule",
        "default_forward",
        "stages_of_rank",
    ),
    "thinwire.schemes.prediction": ("Source", "register_source"),
    "thinwire.schemes": (
        "Receiver",
        "Scheme",
        "Sender",
        "Value",
        "Visit",
        "parse",
        "register_scheme",
        "scheme",
    ),
}
_HOME_OF = {name: home for home, names in _HOMES.items() for name in names}


if not TYPE_CHECKING:  # it would make every unknown name pass

    def __getattr__(name: str) -> Any:
        if name == "optim":
            return importlib.import_module("thinwire.optim")
        if name not in _HOME_OF:
            raise AttributeError(f"module 'thinwire' has no attribute {name!r}")
        home = _HOME_OF[name]
        if home != "thinwire.errors":
            # so that every spec has its name
            importlib.import_module("thinwire.data_parallel.exchanges")
        value = getattr(importlib.import_module(home), name)
        globals()[name] = value
        return value


def __dir__() -> list[str]:
    return sorted([*__all__, "__version__"])


__all__ = [
    "SCHEDULES",
    "Adapter",
    "Bits",
    "Chain",
    "ClassLoss",
    "Codec",
    "Collective",
    "ColwiseParallel",
    "Compensator",
    "CompressedDDP",
    "CompressedFSDP",
    "EmulatedTransport",
    "EngineError",
    "EvalResult",
    "FrameError",
    "GlooTransport",
    "GradientReducer",
    "Kind",
    "LinkError",
    "LocalSteps",
    "MemoryTransport",
    "ModelStage",
    "NonFiniteError",
    "OneBitAdam",
    "PeerAborted",
    "Pipeline",
    "PipelineStage",
    "Plan",
    "QuantizedAdam",
    "Ragged",
    "Receiver",
    "RowwiseParallel",
    "Scheme",
    "Section",
    "Sender",
    "ShardedEmbedding",
    "Source",
    "SpecError",
    "Step",
    "StepResult",
    "Storage",
    "TensorCodec",
    "TextGenerator",
    "TokenLoss",
    "Transformer",
    "Transport",
    "Value",
    "Visit",
    "all_to_all",
    "apply_layout",
    "build_schedule",
    "codec",
    "collaborative_compress",
    "compress_ddp",
    "compress_fsdp",
    "compress_torchrec",
    "compress_trainer",
    "default_forward",
    "load",
    "merge_tokens",
    "optim",
    "pack",
    "parse",
    "register_adapter",
    "register_codec",
    "register_exchange",
    "register_format",
    "register_optimizer",
    "register_scheme",
    "register_source",
    "scheme",
    "split",
    "stages_of_rank",
    "unpack",
]
