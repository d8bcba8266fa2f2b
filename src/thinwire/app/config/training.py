"""``[train]``: steps, optimizer and validation. The later settings have Trainer's names."""

from __future__ import annotations

from dataclasses import dataclass

from thinwire.app.config.field import (
    BATCH_SIZE,
    FRACTION,
    NOT_NEGATIVE,
    POSITIVE,
    Bounds,
    Role,
    setting,
)
from thinwire.app.config.kinds import (
    CAUSAL,
    CLASSIFIER,
    PRETRAINED,
    TEXTS,
    TOKEN_CLASSIFIER,
    VISION,
)


@dataclass(frozen=True)
class TrainConfig:
    epochs: int = setting(
        3, "The number of passes over the training data", resumable=True, role=Role.RECIPE
    )
    steps: int | None = setting(
        None, "The number of optimizer steps; it replaces train.epochs", resumable=True
    )
    samples: int | None = setting(
        None,
        "Train on this many samples only: the first of a text, or evenly spread images. Default: "
        "all",
    )
    quick: bool = setting(False, "Train on 256 samples only, and validate on 64")
    batch: int = setting(
        16,
        "The batch size: the samples of one step in all replicas together",
        otherwise={VISION: 128},
        bounds=BATCH_SIZE,
        role=Role.RECIPE,
    )
    shuffle: str = setting(
        "samples",
        "Shuffle all samples in each epoch, or only the order of fixed batches",
        ("samples", "batches"),
    )
    optimizer: str = setting(
        "adamw",
        "The optimizer with its options, such as adamw(betas=0.9/0.999): adamw, sgd (with "
        "Nesterov momentum 0.9), quantized-adam, onebit-adam, halp or a plugin's",
        otherwise={VISION: "sgd"},
    )
    lr: float = setting(
        1e-3,
        "The peak learning rate",
        otherwise={
            **dict.fromkeys(PRETRAINED, 5e-5),
            "sgd": 0.1,
            "halp": 0.05,
            "lora": 2e-4,
            "dpo": 1e-5,
        },
        bounds=POSITIVE,
        resumable=True,
        role=Role.RECIPE,
    )
    schedule: str = setting(
        "cosine",
        "The decay of the learning rate after the warm-up",
        ("cosine", "linear", "constant"),
    )
    warmup: float = setting(
        0.1, "The fraction of the steps in which the learning rate rises", bounds=FRACTION
    )
    weight_decay: float = setting(
        0.1,
        "The weight decay, which applies to matrices and convolutions only",
        otherwise={**dict.fromkeys(PRETRAINED, 0.01), "sgd": 5e-4, "halp": 5e-4},
        bounds=NOT_NEGATIVE,
    )
    frozen: int = setting(
        0,
        "Freeze this many blocks from the first on, and the layers before them",
        bounds=NOT_NEGATIVE,
    )
    clip: float = setting(
        1.0,
        "The maximum gradient norm over all stages; 0 turns clipping off",
        otherwise={VISION: 0.0, "halp": 0.0},
        bounds=NOT_NEGATIVE,
    )
    recompute: bool = setting(
        False,
        "Use activation (gradient) checkpointing in each block",
        tasks=PRETRAINED,
        role=Role.MEMORY,
    )
    precision: str = setting(
        "auto",
        "The type in which stages multiply. fastest lets each GPU choose its own, and leaves fp16 "
        "if the model overflows. auto is fastest for a quantized model, and otherwise the type "
        "of the weights. fp16 scales the loss, and skips steps whose gradient overflows. tf32 is "
        "fp32 with the faster products of NVIDIA's GPUs",
        ("auto", "fastest", "fp32", "tf32", "bf16", "fp16"),
        resumable=True,
        role=Role.RECIPE,
    )
    compile: str | None = setting(
        None, "Compile the stages with this backend of torch.compile, such as inductor"
    )
    seed: int = setting(
        0,
        "The seed of the weights, the order of the samples, dropout and augmentation",
        bounds=NOT_NEGATIVE,
    )
    log_every: int | None = setting(
        None,
        "The number of steps between progress lines. Default: ten to twenty lines in a run",
        resumable=True,
    )
    measure_every: int = setting(
        50,
        "The number of steps between measurements of the compression error on each link; the last "
        "step is measured too, and 0 turns this off",
        bounds=NOT_NEGATIVE,
        resumable=True,
    )
    accumulate: int = setting(
        1,
        "Gradient accumulation steps; this multiplies train.batch and pipeline.microbatches",
        bounds=BATCH_SIZE,
        role=Role.RECIPE,
    )
    warmup_steps: int | None = setting(
        None, "The number of warm-up steps; it replaces train.warmup"
    )
    adam_beta1: float | None = setting(
        None, "Adam's first beta. Default: the optimizer's, which is 0.9 for adamw", bounds=FRACTION
    )
    adam_beta2: float | None = setting(
        None,
        "Adam's second beta. Default: the optimizer's, which is 0.95 for adamw",
        bounds=FRACTION,
    )
    adam_epsilon: float | None = setting(
        None, "Adam's epsilon. Default: the optimizer's, which is 1e-8 for adamw", bounds=POSITIVE
    )
    eval_steps: int | None = setting(
        None,
        "The number of steps between validations. Default: once an epoch",
        resumable=True,
        role=Role.RECIPE,
    )
    load_best_model_at_end: bool = setting(
        False,
        "Keep the checkpoint with the lowest validation loss as the run's model",
        role=Role.RECIPE,
    )
    save_best: bool = setting(
        False,
        "Also save the checkpoint with the lowest validation loss, for thinwire export --step, "
        "while the last step is the run's model",
        role=Role.RECIPE,
    )
    early_stopping_patience: int | None = setting(
        None,
        "Stop after this many validations in a row without a lower loss, and keep the best "
        "checkpoint",
        resumable=True,
    )
    early_stopping_threshold: float = setting(
        0.0,
        "The decrease of the validation loss that counts as an improvement",
        bounds=NOT_NEGATIVE,
    )
    neftune_noise_alpha: float | None = setting(
        None,
        "The strength of the noise that NEFTune adds to embeddings in training, such as 5",
        tasks=TEXTS,
        bounds=NOT_NEGATIVE,
    )
    router_loss: float | None = setting(
        None,
        "The weight of the load-balancing loss of a mixture of experts; 0 turns it off. Default: "
        "the model's router_aux_loss_coef",
        tasks=(CAUSAL,),
        bounds=NOT_NEGATIVE,
    )
    warmup_rule: str = setting(
        "thinwire",
        "The tool whose warm-up is followed. With transformers and axolotl the first step has a "
        "learning rate of 0, and train.warmup is rounded up and down respectively",
        ("thinwire", "transformers", "axolotl"),
    )
    warmup_limit: int | None = setting(
        None, "The maximum number of steps that train.warmup may come to. Default: no limit"
    )
    min_lr_ratio: float = setting(
        0.0,
        "The fraction of train.lr to which the cosine or linear schedule decays",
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
        "Use activation checkpointing, and keep the inputs of blocks in RAM instead of on the GPU",
        tasks=PRETRAINED,
        resumable=True,
    )
    examples: int = setting(
        0,
        "The number of prompts whose answers before and after training are shown",
        resumable=True,
        tasks=(CAUSAL,),
        bounds=Bounds(0, 100),
    )
    recompute_above: str | None = setting(
        None,
        "Use activation checkpointing only in a micro-batch of more than this many tokens, and in "
        "so many blocks that it needs no more memory than one of this size. Give one number, or "
        "one for each process, such as 600,2048",
        tasks=(CAUSAL, CLASSIFIER, TOKEN_CLASSIFIER),
        role=Role.MEMORY,
    )

    offload_embeddings: bool = setting(
        False,
        "Keep frozen embedding tables in RAM instead of on the GPU, and upload the rows that a "
        "pass needs. The results do not change",
        tasks=TEXTS,
        role=Role.MEMORY,
    )
    probe_base: bool = setting(
        True,
        "Before the first step, measure the KL divergence of quantized weights from the original "
        "ones, which reads these once more",
        tasks=(CAUSAL,),
        resumable=True,
    )
    probe_links: bool = setting(
        True,
        "Now and then, measure the KL divergence that the compression of activations causes; "
        "plan.max_kl needs this",
        tasks=(CAUSAL,),
        resumable=True,
    )
    exact_validation: bool = setting(
        True,
        "At the end, validate both over the compressed links and without compression. If false, "
        "one pass suffices where probes show that the model does not need its codecs",
        tasks=(CAUSAL,),
        resumable=True,
    )
    dpo: bool = setting(
        False,
        "Train on pairs of a chosen and a rejected answer, by direct preference optimization",
        tasks=(CAUSAL,),
    )
    beta: float = setting(
        0.1,
        "With --dpo, the factor of the rewards. A larger one keeps the model nearer to its start",
        tasks=(CAUSAL,),
        bounds=POSITIVE,
    )
    loss_type: str = setting(
        "sigmoid",
        "With --dpo, the loss of a pair, as in TRL. ipo and sigmoid_norm divide by the lengths of "
        "the answers",
        ("sigmoid", "hinge", "ipo", "sigmoid_norm"),
        tasks=(CAUSAL,),
    )

    @property
    def keeps_best(self) -> bool:
        """Whether the run's model is the one with the lowest validation loss."""
        return self.load_best_model_at_end or self.early_stopping_patience is not None

    @property
    def tracks_best(self) -> bool:
        """Whether the model with the lowest validation loss is saved."""
        return self.keeps_best or self.save_best
