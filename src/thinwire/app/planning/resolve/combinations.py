"""The pairs of features that a run refuses, each with its reason."""

from __future__ import annotations

from thinwire.app.config.config import BY_REPLICAS, Config, ConfigError
from thinwire.app.planning.resolve.traffic import is_per_tensor_codec

_OWN_AVERAGING = (
    "an optimizer such as 1-bit Adam averages over all replicas by itself, in every step"
)
_SAME_CALLS = (
    "the ranks of a tensor-parallel stage must call their collectives in the same order, and keep "
    "their shared weights equal"
)
_ALL_SIZES = "the steps and the validation are planned for the data of all machines together"
REFUSED = {
    ("optimizer", "local steps"): _OWN_AVERAGING,
    ("optimizer", "gradients"): _OWN_AVERAGING,
    ("optimizer", "keep-going"): _OWN_AVERAGING,
    ("optimizer", "elastic"): _OWN_AVERAGING,
    ("local steps", "liec"): "LIEC compensates its errors in the very next step",
    ("tensor", "compile"): _SAME_CALLS,
    ("tensor", "sparse gradients"): _SAME_CALLS,
    ("elastic", "auto gradients"): (
        "the exchange is chosen by measuring at the start, when some replicas have not yet joined"
    ),
    ("elastic", "shared machine"): "each replica leaves and joins with a machine of its own",
    ("auto", "in one process"): "an automatic plan measures links between processes",
    ("tensor", "in one process"): "each tensor-parallel shard needs a process of its own",
    ("compare", "export"): "a comparison trains three models, and exports none",
    ("own data", "elastic"): _ALL_SIZES,
    ("own data", "keep-going"): _ALL_SIZES,
    ("own data", "timed rounds"): _ALL_SIZES,
    ("own data", "split replica"): "all stages of a replica must read the same samples",
    ("dpo", "neftune"): "NEFTune's noise would hide the small difference from the reference model",
    ("dpo", "compile"): (
        "a stage runs the reference model by swapping its weights, which a compiled stage cannot do"
    ),
    ("dpo", "packing"): "a chosen and a rejected answer together form a sample of their own",
}


class Refused(ConfigError):
    """Raised for two ``features`` that do not combine, each named as the user has asked for it."""

    def __init__(self, first: str, second: str, reason: str) -> None:
        super().__init__(f"{first} doesn't go with {second}: {reason}; leave either out")
        self.features = first, second


def check_features(config: Config) -> None:
    """Raise ConfigError for the first pair in ``REFUSED`` that ``config`` has."""
    used = _list_used_features(config)
    for (first, second), reason in REFUSED.items():
        if first in used and second in used:
            raise Refused(used[first], used[second], reason)


def _has_split_replicas(config: Config) -> bool:
    size = config.processes // config.parallel.data
    return any(config.get_ranks(machine).stop % size for machine in range(config.machines or 1))


def _list_used_features(config: Config) -> dict[str, str]:
    """Return the features that a run uses, each as the user has asked for it."""
    from thinwire.data_parallel.exchanges import exchange
    from thinwire.data_parallel.exchanges.local import suits_local_steps
    from thinwire.optim import optimizer

    parallel = config.parallel
    plan = config.plan
    train = config.train
    is_named = plan.gradients != BY_REPLICAS
    has_replicas = parallel.data > 1
    averaged = exchange(plan.gradients if is_named else "int4")
    gradients = f"--gradients {plan.gradients}"
    if "gradients" in plan.auto.split():
        is_named = True
        gradients = "--gradients auto"
    features = {
        "in one process": config.link.transport == "memory" and "--link.transport memory",
        "tensor": parallel.tensor > 1 and "--parallel.tensor",
        "local steps": parallel.sync_every and "--parallel.sync-every",
        "elastic": parallel.elastic and "--parallel.elastic",
        "shared machine": (config.nprocs or config.processes // parallel.data % (config.nproc or 1))
        and "several replicas on a machine",
        "keep-going": parallel.keep_going and "--parallel.keep-going",
        "gradients": has_replicas and is_named and gradients,
        "auto gradients": "gradients" in plan.auto.split() and gradients,
        "sparse gradients": averaged.averages != "parameters"
        and not is_per_tensor_codec(plan.gradients)
        and gradients,
        "liec": not suits_local_steps(averaged) and gradients,
        "optimizer": optimizer(train.optimizer).exchanges
        and f"--train.optimizer {train.optimizer}",
        "auto": plan.auto and "an automatic plan",
        "own data": config.data.own and "--data.own",
        "timed rounds": parallel.sync_seconds and "--parallel.sync-seconds",
        "split replica": _has_split_replicas(config) and "a replica on several machines",
        "compile": train.compile and "--train.compile",
        "dpo": train.dpo and "--dpo",
        "neftune": train.neftune_noise_alpha and "--train.neftune-noise-alpha",
        "packing": config.data.pack and "--data.pack true",
        "compare": config.compare and "--compare",
        "export": config.export_to and "--export-to",
    }
    return {name: text for name, text in features.items() if isinstance(text, str) and text}
