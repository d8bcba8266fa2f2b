"""``[train]``: steps, optimizer and validation; the later ones are named as Trainer has them."""

from __future__ import annotations

from dataclasses import dataclass

from thinwire.train.settings.field import (
    FRACTION,
    NOT_NEGATIVE,
    POSITIVE,
    Bounds,
    setting,
)
from thinwire.train.settings.kinds import CAUSAL, PRETRAINED, TEXTS, VISION


@dataclass(frozen=True)
class TrainConfig:
    epochs: int = setting(3, "passes over the training data", resumable=True)
    steps: int | None = setting(None, "optimizer steps; replaces epochs", resumable=True)
    samples: int | None = setting(
        None, "train on so many samples only: a text's first, images spread evenly; none: all"
    )
    quick: bool = setting(False, "train on 256 samples only, validate on 64")
    batch: int = setting(16, "samples in a step", otherwise={VISION: 128})
    shuffle: str = setting(
        "samples",
        "what each epoch has in an order of its own: all samples, or batches that stay the same",
        ("samples", "batches"),
    )
    optimizer: str = setting(
        "adamw",
        "adamw, sgd with Nesterov momentum of 0.9, quantized-adam, onebit-adam, halp or your own, "
        "with its options, as adamw(betas=0.9/0.999); default: that of the model's kind",
        otherwise={VISION: "sgd"},
    )
    lr: float = setting(
        1e-3,
        "peak learning rate",
        otherwise={**dict.fromkeys(PRETRAINED, 5e-5), "sgd": 0.1, "halp": 0.05, "lora": 2e-4},
        bounds=POSITIVE,
    )
    schedule: str = setting(
        "cosine",
        "how the learning rate decays after the warm-up, if at all",
        ("cosine", "linear", "constant"),
    )
    warmup: float = setting(
        0.1, "fraction of the steps in which the learning rate rises", bounds=FRACTION
    )
    weight_decay: float = setting(
        0.1,
        "weight decay, on matrices and convolutions only",
        otherwise={**dict.fromkeys(PRETRAINED, 0.01), "sgd": 5e-4, "halp": 5e-4},
        bounds=NOT_NEGATIVE,
    )
    frozen: int = setting(
        0,
        "so many blocks from the first on, and what is before them, are not trained",
        bounds=NOT_NEGATIVE,
    )
    clip: float = setting(
        1.0,
        "largest gradient norm over all stages; 0: no clipping",
        otherwise={VISION: 0.0, "halp": 0.0},
        bounds=NOT_NEGATIVE,
    )
    recompute: bool = setting(
        False,
        "keep no activations within blocks, and compute them again in the backward pass",
        tasks=PRETRAINED,
    )
    precision: str = setting(
        "auto",
        "The type in which stages multiply. auto is bf16 for an int8 or nf4 model on a GPU that "
        "supports it, and fp32 otherwise. fp16 scales the loss, and skips steps whose gradient "
        "overflows. tf32 is fp32 with the faster products of NVIDIA's GPUs",
        ("auto", "fp32", "tf32", "bf16", "fp16"),
    )
    compile: str | None = setting(
        None, "compile stages with this backend of torch.compile, as inductor; none: run as written"
    )
    seed: int = setting(
        0, "of the weights, the order of the samples, dropout and augmentation", bounds=NOT_NEGATIVE
    )
    log_every: int | None = setting(
        None,
        "steps between two progress lines; none: ten to twenty of them in a run",
        resumable=True,
    )
    measure_every: int = setting(
        50,
        "steps between two measurements of what coding loses on each link, and the last; 0: none",
        bounds=NOT_NEGATIVE,
        resumable=True,
    )
    accumulate: int = setting(1, "batches in a step: multiplies batch and pipeline.microbatches")
    warmup_steps: int | None = setting(
        None, "steps in which the learning rate rises; replaces warmup"
    )
    adam_beta1: float | None = setting(None, "none: the optimizer's, of adamw 0.9", bounds=FRACTION)
    adam_beta2: float | None = setting(
        None, "none: the optimizer's, of adamw 0.95", bounds=FRACTION
    )
    adam_epsilon: float | None = setting(
        None, "none: the optimizer's, of adamw 1e-8", bounds=POSITIVE
    )
    eval_steps: int | None = setting(
        None, "steps between two validations; none: an epoch", resumable=True
    )
    load_best_model_at_end: bool = setting(
        False, "keep the checkpoint of the lowest validation loss, as the run's model"
    )
    early_stopping_patience: int | None = setting(
        None,
        "end after so many validations in a row without a lower loss, and keep the best",
        resumable=True,
    )
    early_stopping_threshold: float = setting(
        0.0, "by how much it has to be lower for that", bounds=NOT_NEGATIVE
    )
    neftune_noise_alpha: float | None = setting(
        None,
        "add noise of this strength to embeddings in training (NEFTune), as 5",
        tasks=TEXTS,
        bounds=NOT_NEGATIVE,
    )
    router_loss: float | None = setting(
        None,
        "the weight of the load-balancing loss of a mixture of experts; 0: off; none: the model's "
        "router_aux_loss_coef",
        tasks=(CAUSAL,),
        bounds=NOT_NEGATIVE,
    )
    warmup_rule: str = setting(
        "thinwire",
        "whose warm-up to follow; with transformers and axolotl the first step has a learning rate "
        "of 0, and the fraction train.warmup is rounded up and down respectively",
        ("thinwire", "transformers", "axolotl"),
    )
    warmup_limit: int | None = setting(
        None, "the most steps that the fraction train.warmup may come to; none: no limit"
    )
    min_lr_ratio: float = setting(
        0.0,
        "the fraction of train.lr that the cosine or linear schedule decays to",
        bounds=Bounds(0, 1),
    )
    check_memory: bool = setting(
        True,
        "Refuse a run whose estimated memory exceeds that of its device",
        tasks=PRETRAINED,
        per_machine=True,
        resumable=True,
    )
    offload: bool = setting(
        False,
        "checkpoint activations as recompute does, and keep the inputs of blocks in RAM instead of "
        "on the GPU",
        tasks=PRETRAINED,
        resumable=True,
    )

    @property
    def keeps_best(self) -> bool:
        return self.load_best_model_at_end or self.early_stopping_patience is not None
