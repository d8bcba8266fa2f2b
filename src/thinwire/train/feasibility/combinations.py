"""The pairs of features that a run refuses, each with its reason."""

from __future__ import annotations

from thinwire.train.feasibility.traffic import is_codec
from thinwire.train.settings.config import BY_REPLICAS, Config, ConfigError

_ALL_STEPS = "an automatic plan measures every replica in every step"
_SAME_CALLS = "the ranks of a tensor-parallel stage must make the same calls, and stay equal"
_ITS_OWN = "an optimizer such as 1-bit Adam averages over replicas by itself"
_ALL_REPLICAS = "only gossip, choco and powergossip go on without a replica"
REFUSED = {
    ("keep-going", "pipeline"): "only a replica of one process can be left out",
    ("keep-going", "all-reduce"): _ALL_REPLICAS,
    (
        "local steps",
        "no all-reduce",
    ): "local steps need an exchange after which all replicas are equal",
    ("auto", "keep-going"): _ALL_STEPS,
    ("auto", "sync-seconds"): _ALL_STEPS,
    ("tensor", "auto"): _SAME_CALLS,
    ("tensor", "compile"): _SAME_CALLS,
    ("tensor", "sync-seconds"): _SAME_CALLS,
    ("tensor", "optimizer"): _SAME_CALLS,
    ("tensor", "exchange"): _SAME_CALLS,
    ("optimizer", "local steps"): _ITS_OWN,
    ("optimizer", "gradients"): _ITS_OWN,
    ("auto", "in one process"): "an automatic plan measures links between processes",
    ("tensor", "in one process"): "tensor-parallel shards are processes",
    ("compare", "export"): "a comparison trains three models, and exports none",
}


def check(config: Config) -> None:
    """Raise ConfigError for the first pair in ``REFUSED`` that ``config`` has."""
    used = _features(config)
    for (one, other), reason in REFUSED.items():
        if one in used and other in used:
            raise ConfigError(
                f"{used[one]} doesn't go with {used[other]}: {reason}; leave either out"
            )


def _features(config: Config) -> dict[str, str]:
    """Return the features that a run uses, each as the user has asked for it."""
    from thinwire.data_parallel.exchanges import Exchange, exchange
    from thinwire.optimizers import optimizer

    parallel, plan, train = config.parallel, config.plan, config.train
    is_named, has_replicas = plan.gradients != BY_REPLICAS, parallel.data > 1
    averaged = exchange(plan.gradients if is_named else "int4")
    gradients = f"--gradients {plan.gradients}"
    if "gradients" in plan.auto.split():
        is_named, gradients = True, "--gradients auto"
    features = {
        "pipeline": config.ranks > 1 and f"a pipeline of {config.ranks} processes",
        "in one process": config.link.transport == "memory" and "--link.transport memory",
        "tensor": parallel.tensor > 1 and "--parallel.tensor",
        "local steps": parallel.sync_every and "--parallel.sync-every",
        "sync-seconds": parallel.sync_seconds and "--parallel.sync-seconds",
        "keep-going": parallel.keep_going and "--parallel.keep-going",
        "gradients": has_replicas and is_named and gradients,
        "exchange": not is_codec(plan.gradients) and gradients,
        "all-reduce": type(averaged).cut_off is Exchange.cut_off and gradients,
        "no all-reduce": not (averaged.averages == "gradients" and averaged.agrees) and gradients,
        "optimizer": optimizer(train.optimizer).exchanges
        and f"--train.optimizer {train.optimizer}",
        "auto": plan.auto and "an automatic plan",
        "compile": train.compile and "--train.compile",
        "compare": config.compare and "--compare",
        "export": config.export_to and "--export-to",
    }
    return {name: text for name, text in features.items() if isinstance(text, str) and text}
