"""Splits ordinary PyTorch models into pipeline stages."""

from thinwire.models import architectures as _known  # registers them
from thinwire.models.adapter import Adapter, Chain, Step, Transformer
from thinwire.models.cutting import split
from thinwire.models.generate import TextGenerator, Token
from thinwire.models.loading import load
from thinwire.models.registry import find_adapter, register_adapter
from thinwire.models.stage import ModelStage, Part

__all__ = [
    "Adapter",
    "Chain",
    "ModelStage",
    "Part",
    "Step",
    "TextGenerator",
    "Token",
    "Transformer",
    "find_adapter",
    "load",
    "register_adapter",
    "split",
]
del _known
