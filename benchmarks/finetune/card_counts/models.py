"""The models of the benchmark, with the cards and the weights that the README gives them."""

from __future__ import annotations

from typing import NamedTuple

from tests.null_cuda.build import Card

DTYPES = ("bfloat16", "int8", "int6", "int5", "nf4", "mxfp4")


class Model(NamedTuple):
    """A model of the manual."""

    name: str
    card: Card
    dtype: str  # of its weights on two such cards
    period: int  # The pattern of its layers repeats after so many.
    dtypes: tuple[str, ...] = DTYPES[:-1]  # all that are counted
    has_experts: bool = False


MODELS = {
    "qwen3": Model("Qwen3-8B", Card("RTX 3060", 12), "bfloat16", 1),
    "qwen3.5": Model("Qwen3.5-27B", Card("RTX 4060 Ti", 16, 89), "int6", 4),
    "gemma4": Model("Gemma 4 31B", Card("RTX 3090", 24), "int8", 6),
    "gpt-oss": Model("gpt-oss-20b", Card("RTX 3060", 12), "mxfp4", 2, ("nf4", "mxfp4"), True),
}
