"""``[model]`` and ``[lora]``: which model is trained, and which of its weights."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from thinwire.app.config.field import (
    FRACTION,
    LAYER_COUNT,
    LORA_RANK,
    POSITIVE,
    Bounds,
    PathKind,
    Role,
    setting,
)
from thinwire.app.config.kinds import CAUSAL, KINDS, LANGUAGE, PRETRAINED, TEXTS, VISION
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.weight_formats import FORMATS

QUANTIZED = tuple(FORMATS)


@dataclass(frozen=True)
class ModelConfig:
    kind: str = setting(
        "gpt",
        "The kind of model: the built-in GPT, a pretrained model named by model.path, or a ResNet "
        "for images",
        tuple(KINDS),
    )
    path: str | None = setting(
        None,
        "A folder with config.json and safetensors, or a model id on the Hugging Face hub. For a "
        "ResNet, the output of thinwire shrink",
        tasks=(*PRETRAINED, VISION),
        per_machine=True,
        resumable=True,
        path=PathKind.INPUT,
    )
    dtype: str = setting(
        "float32",
        "The dtype of the base weights, with LoRA. bfloat16 halves their memory; int8, int6, int5 "
        "and nf4 quantize the transformer blocks. LoRA weights stay float32",
        ("float32", "bfloat16", *QUANTIZED),
        tasks=PRETRAINED,
        role=Role.RECIPE,
    )
    layers: int = setting(
        4,
        "The number of transformer blocks in all stages together",
        tasks=(LANGUAGE,),
        bounds=LAYER_COUNT,
    )
    dim: int = setting(
        128,
        "The hidden size, which is also the width of the activations that cross a link",
        tasks=(LANGUAGE,),
        bounds=Bounds(1, 1 << 16),
    )
    heads: int = setting(
        4, "The number of attention heads, which must divide model.dim", tasks=(LANGUAGE,)
    )
    context: int = setting(
        128,
        "The sequence length in tokens; for pretrained models, the maximum. 0 takes the model's "
        "limit, or 8,192 if it has none, but at most 1,024 with packing",
        tasks=(LANGUAGE, *TEXTS),
        otherwise=dict.fromkeys(TEXTS, 0),
        bounds=Bounds(0, 1 << 24),
        role=Role.RECIPE,
    )
    tied: bool = setting(False, "Tie the token embedding to the output head", tasks=(LANGUAGE,))
    dropout: float = setting(
        0.0,
        "The dropout probability. In a pretrained model it replaces all of the model's own",
        tasks=(LANGUAGE, *PRETRAINED),
        bounds=FRACTION,
    )
    revision: str | None = setting(
        None,
        "The branch, tag or commit of a model on the hub. Default: its main branch",
        tasks=PRETRAINED,
    )
    commit: str | None = setting(
        None,
        "The commit from which a run reads its model on the hub. Default: the one that "
        "model.revision names when the run begins",
        resumable=True,
        per_machine=True,
    )
    untied_head: bool | None = setting(
        None,
        "Whether a head that the configuration ties is untied. Default: if the base stores its own",
        is_fact=True,
    )
    quantized_experts: bool | None = setting(
        None,
        "Whether a quantized model has quantized experts too. Default: it has",
        is_fact=True,
    )
    #: The folder in which a stored run keeps the model's files except its weights. It is no
    #: setting, since it follows from where the run is now.
    kept: str | None = None

    @property
    def may_untie_head(self) -> bool:
        """Whether a head that the base stores is used, although the configuration ties it."""
        return self.untied_head is not False

    @property
    def quantizes_experts(self) -> bool:
        """Whether the experts of a mixture are quantized like the linear layers."""
        return self.quantized_experts is not False

    @property
    def files(self) -> str:
        """The folder or id with the model's configuration, tokenizer and chat template."""
        return self.kept or self.source

    @property
    def source(self) -> str:
        """The folder or id of the weights, as ``Files`` takes it: ``OWNER/NAME@REVISION``."""
        assert self.path is not None
        model, _, suffix = self.path.partition("@")
        revision = self.commit or self.revision
        is_folder = Path(self.path).is_dir() or Path(self.path).is_absolute()
        if not revision or is_folder:
            return self.path
        from thinwire.utils.hub_cache import is_commit  # Most commands need none of its imports.

        # A commit that is typed behind the id is meant, and checked against that of the run.
        return self.path if is_commit(suffix) else f"{model}@{revision}"


@dataclass(frozen=True)
class LoraConfig:
    rank: int | None = setting(
        None,
        "Train LoRA adapters of this rank and freeze the other weights. Default: full fine-tuning",
        tasks=PRETRAINED,
        bounds=LORA_RANK,
        role=Role.RECIPE,
    )
    alpha: float = setting(
        16.0,
        "The output of an adapter is scaled by alpha / rank",
        tasks=PRETRAINED,
        bounds=POSITIVE,
        role=Role.RECIPE,
    )
    dropout: float = setting(
        0.0, "The dropout probability on the inputs of adapters", tasks=PRETRAINED, bounds=FRACTION
    )
    targets: str | None = setting(
        None,
        "The layers to adapt: names such as q_proj,v_proj or all-linear,lm_head, or a regular "
        "expression for whole names. Default: PEFT's for the architecture",
        tasks=PRETRAINED,
        role=Role.RECIPE,
    )
    modules_to_save: str | None = setting(
        None,
        "Layers that are trained in full and saved with the adapter, such as embed_tokens,lm_head",
        tasks=PRETRAINED,
    )
    tokens: str | None = setting(
        None,
        "The ids of tokens whose rows of the embedding and the head are trained too, such as 1,2. "
        "Default: none, but finetune takes those that the model has never learned to write",
        tasks=(CAUSAL,),
        role=Role.RECIPE,
    )
    adapter: str | None = setting(
        None,
        "A LoRA adapter to train further, as a folder or an id on the hub. It decides the base "
        "model and the other settings of LoRA",
        tasks=PRETRAINED,
        resumable=True,
        path=PathKind.FIRST_INPUT,
    )
    layout: str | None = setting(
        None,
        "Further entries of PEFT's LoraConfig as JSON, such as rank_pattern or "
        "layers_to_transform. Default: those of lora.adapter",
        tasks=PRETRAINED,
    )

    @property
    def token_ids(self) -> list[int]:
        """The ids of ``tokens`` in ascending order. Raises ConfigError."""
        if self.tokens is None:
            return []
        words = self.tokens.replace(",", " ").split()
        if not words or not all(w.isascii() and w.isdecimal() and len(w) < 10 for w in words):
            raise ConfigError(f"--lora.tokens {self.tokens}: write the ids of tokens, such as 1,2")
        return sorted({int(word) for word in words})
