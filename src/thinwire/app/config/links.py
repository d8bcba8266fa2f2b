"""``[link]``, ``[plan]`` and ``[ref]``: the links, their codecs, and the references they cache."""

from __future__ import annotations

from dataclasses import dataclass

from thinwire.app.config.field import NOT_NEGATIVE, POSITIVE, Role, setting
from thinwire.app.config.kinds import CAUSAL, IMAGE_CLASSIFIER, TEXTS

BY_EPOCHS = "default"  # the forward scheme that suits the number of epochs
BY_FORWARD = "default"  # the backward codec that suits the forward scheme
BY_REPLICAS = "default"  # the exchange that suits gradients or local steps
AUTO = "auto"  # chosen by measuring the links and the stages
LAYERS = "layers"  # in plan.auto: the codec of the gradients may differ from layer to layer
MAX_KL = 0.005  # The default budgets of one link do about 0.004 on SmolLM2.


@dataclass(frozen=True)
class LinkConfig:
    rate: str = setting(
        "100mbit",
        "Emulated bit rate for each direction and host, or none. On several machines nothing is "
        "emulated by default",
        otherwise={"address": "none"},
    )
    latency: str = setting("5ms", "The emulated one-way latency, if link.rate is emulated")
    transport: str = setting(
        "gloo",
        "The transport between stages. With memory, all stages run in one process",
        ("gloo", "memory"),
        role=Role.PROCESSES,
    )
    interface: str | None = setting(
        None,
        "The network interface of this machine, such as wg0. Default: chosen by the route",
        per_machine=True,
    )
    ports: str | None = setting(
        None,
        "The ports on which start and join listen, such as 29500-29510. Default: 29500 for start, "
        "and any port for the ranks",
        per_machine=True,
    )


@dataclass(frozen=True)
class PlanConfig:
    forward: str = setting(
        BY_EPOCHS,
        "The codec or scheme of the activations; auto chooses by the measured links. For a "
        "pretrained text model, the default is predicted(entropy:3.2,by=token,weighted), with "
        "more bits for more links, and a delta scheme with fewer after the first epoch. "
        "Otherwise it is delta(int4) from 3 epochs on (from 2 if frozen "
        "stages can be skipped), and else tile, for the built-in GPT with a per-token prediction",
        role=Role.CODECS,
    )
    backward: str = setting(
        "int8",
        "The codec or scheme of the activations' gradients; auto chooses by the measured links. "
        "default is a budget like tokenwise:1.9 if the activations use entropy, and else int8",
        otherwise=dict.fromkeys(TEXTS, BY_FORWARD),
        role=Role.CODECS,
    )
    gradients: str = setting(
        BY_REPLICAS,
        "The codec or exchange with which replicas average gradients, or their local steps; "
        "local(int4,every=20) also sets parallel.sync_every. The default is "
        "int4:symmetric,round=stochastic, or tile for all weights of a pretrained text model, or "
        "ef(int4:symmetric) for local steps. auto, auto:lgreco, auto:gravac and auto:accordion "
        "adapt the compression during training",
        role=Role.EXCHANGE,
    )
    edges: str | None = setting(
        None,
        "Other schemes for single links, numbered by the stage before them, such as '0: off; 1: "
        "int8 / int4'",
        role=Role.STAGES,
    )
    auto: str = setting(
        "",
        "Which of forward, backward and gradients are chosen automatically; --forward auto and "
        "the like set this too",
    )
    tied: str | None = setting(
        None,
        "The codec for tied weights. raw, bf16 and fp16 also apply to the used rows of a tied "
        "embedding; any other exchange sums its whole gradient. Default: int8 for rows and "
        "ef(int4:symmetric) for whole gradients, or the links' codec if that is raw, bf16 or fp16",
    )
    dense_steps: int = setting(
        0,
        "The number of uncompressed steps at the start, which initialize the state of the schemes",
        bounds=NOT_NEGATIVE,
    )
    dense_epochs: int = setting(
        0,
        "The number of uncompressed epochs at the start; the later of this and plan.dense_steps "
        "applies",
        bounds=NOT_NEGATIVE,
    )
    merge: int = setting(
        0,
        "The number of tokens that a vision transformer merges away before each link; --forward "
        "merge:64+int4 sets it too",
        tasks=(IMAGE_CLASSIFIER,),
        bounds=NOT_NEGATIVE,
    )
    difference: str | None = setting(
        None,
        "With --dpo, the codec in which the reference's activations are sent, as their difference "
        "from the policy's. Default: entropy with 1.8 bits fewer than plan.forward has, but at "
        "least 1.4, and exact on exact links",
        tasks=(CAUSAL,),
    )
    max_kl: float | None = setting(
        MAX_KL,
        "The KL divergence for a token above which the default budgets of activations get up to 2 "
        "bits more; none, which is the default if --forward names a codec, only measures it",
        tasks=(CAUSAL,),
        bounds=POSITIVE,
    )


@dataclass(frozen=True)
class RefConfig:
    budget: str | None = setting(
        None,
        "The RAM that a rank may use for references, such as 2gb; the rest goes to disk. Default: "
        "all stay in RAM, or with a default budget of bits up to two fifths of the free RAM",
        per_machine=True,
    )
    disk: str | None = setting(
        None,
        "The disk space that a rank may use for references, such as 10gb; 0 keeps them in RAM "
        "only. Default: no limit but the free space",
        per_machine=True,
    )
