"""``[plan.traffic]``: a codec for each kind of traffic, and the presets of arXiv 2409.02423."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from thinwire.app.config.field import setting
from thinwire.utils.console.errors import ConfigError

TRAFFIC = "plan.traffic"
#: The codecs within a replica, whose errors repeat from layer to layer, and between replicas.
PRESETS = {
    "mzhybrid": ("raw:zstd", "zfp:8"),
    "zhybrid": ("zfp:16", "zfp:8"),
    "naive-mpc": ("raw:zstd", "raw:zstd"),
    "naive-zfp": ("zfp:8", "zfp:8"),
}
#: The setting that holds the codec of each kind of traffic.
_KEPT_IN = {
    "pipeline_forward": "plan.forward",
    "pipeline_backward": "plan.backward",
    "tensor_forward": f"{TRAFFIC}.tensor_forward",
    "tensor_backward": f"{TRAFFIC}.tensor_backward",
    "gradients": "plan.gradients",
    "embeddings": "plan.tied",
}


@dataclass(frozen=True)
class TrafficConfig:
    preset: str | None = setting(
        None, "A preset of codecs for all traffic that has no codec of its own", tuple(PRESETS)
    )
    pipeline_forward: str | None = setting(None, "The same as --forward")
    pipeline_backward: str | None = setting(None, "The same as --backward")
    tensor_forward: str | None = setting(
        None,
        "The codec of the partial sums of tensor parallelism. Default: int8, or the forward codec "
        "if that is raw, bf16 or fp16",
    )
    tensor_backward: str | None = setting(
        None,
        "The codec of the gradients that tensor-parallel shards sum. Default: "
        "int8, or the backward codec if that "
        "is raw, bf16 or fp16",
    )
    gradients: str | None = setting(None, "The same as --gradients")
    embeddings: str | None = setting(None, "The same as --plan.tied")
    min_bytes: str = setting("0", "Messages below this size, such as 64kb, are not compressed")


def unify_names(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of one file or command line with each codec under a single name, so that
    later ones replace it whichever name they use."""
    values, codecs = dict(given), {}
    if (preset := values.pop(f"{TRAFFIC}.preset", None)) is not None:
        within, between = PRESETS[preset]
        codecs = dict.fromkeys(_KEPT_IN.values(), within) | {"plan.gradients": between}
    for kind, kept_in in _KEPT_IN.items():
        if (name := f"{TRAFFIC}.{kind}") != kept_in and (spec := values.pop(name, None)):
            codecs[kept_in] = spec
    values = codecs | values
    count, codec = split_merging(values.get("plan.forward", ""))
    return values if count is None else values | {"plan.merge": count, "plan.forward": codec}


def split_merging(spec: str) -> tuple[int | None, str]:
    """Return the merged tokens and the codec of ``merge:64+int4``; None if it is a codec alone."""
    if not re.match(r"\s*merge\s*:|.*\+\s*merge\s*:", spec):
        return None, spec
    match = re.fullmatch(r"\s*merge\s*:\s*([0-9]{1,9})\s*(?:\+\s*(\S.*))?", spec)
    if match is None:
        raise ConfigError(f"'{spec}': write the number of tokens, then a codec, as merge:64+int4")
    return int(match[1]), match[2] or "raw"
