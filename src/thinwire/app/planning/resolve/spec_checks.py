"""Check that the schemes, exchange, optimizer and device of a run exist and are compatible.

These checks need torch, which is imported when a function is called.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable

import thinwire as tw
from thinwire.app.config.config import (
    BY_EPOCHS,
    BY_FORWARD,
    IMAGE_CLASSIFIER,
    KINDS,
    LAYERS,
    Config,
    ConfigError,
)
from thinwire.app.config.plans import build_plan
from thinwire.app.config.traffic import split_merging
from thinwire.app.planning.resolve import combinations, replication, traffic
from thinwire.app.tasks.registry import task_of
from thinwire.utils.console.errors import blame
from thinwire.utils.spec import nearest


def check_codecs(specs: Iterable[str], config: Config, option: str = "--codec") -> None:
    """Check codecs and schemes that were given with ``option``; imports torch."""
    for spec in specs:
        merged, codec = split_merging(spec)
        if merged is not None and KINDS[config.model.kind] != IMAGE_CLASSIFIER:
            raise ConfigError(f"{option} {spec}: tokens are merged in vision transformers only")
        with blame(option, tw.SpecError):
            tw.scheme(codec)


def check_plan(config: Config) -> None:
    """Raise ConfigError for an invalid optimizer or codec string, or a pair of features that a run
    refuses. The plugins have to be loaded."""
    import torch

    replication.check_optimizer(config)
    replication.check_sync_seconds(config)
    _check_link_schemes(config)
    _check_difference(config.plan.difference)
    traffic.tensor_parallel_codecs(config)
    combinations.check_features(config)
    if config.train.compile is not None:  # the list takes long to import
        backends = torch.compiler.list_backends(exclude_tags=())
        if config.train.compile not in backends:
            hint = nearest(config.train.compile, backends)
            raise ConfigError(
                f"--train.compile: torch has no backend '{config.train.compile}'{hint}; usual is "
                "inductor"
            )


def _check_difference(spec: str | None) -> None:
    """Raise ConfigError unless ``plan.difference`` needs nothing but the tensor that it sends."""
    if spec is None:
        return
    with blame("--plan.difference", tw.SpecError):
        scheme = tw.scheme(spec)
    if scheme != scheme.stateless() or scheme.required_context or scheme.shared_mask is not None:
        raise ConfigError(
            f"--plan.difference {spec}: the difference needs a plain codec, without a cache or a "
            "prediction, such as entropy:2 or int8"
        )


def _check_link_schemes(config: Config) -> None:
    """Raise ConfigError for invalid schemes, missing inputs of predictors, and unknown edges."""
    forward = config.plan.forward
    backward = config.plan.backward
    if forward == BY_EPOCHS:  # by the text, which is not read yet; either default is well-formed
        forward = "tile"
    for direction, spec in (("forward", forward), ("backward", backward)):
        try:
            if spec not in ("off", BY_FORWARD):
                missing = tw.scheme(spec).required_context - task_of(config).context
                if missing:
                    raise ConfigError(
                        f"--{direction}: {spec} needs {', '.join(sorted(missing))}, which "
                        f"runs on {task_of(config).noun} do not have; they have "
                        f"{', '.join(sorted(task_of(config).context))}"
                    )
        except tw.SpecError as error:
            raise replication.build_spec_error(direction, spec, error) from None
    build_plan(dataclasses.replace(config.plan, forward=forward))
    unknown = set(config.plan.auto.split()) - {"forward", "backward", "gradients", LAYERS}
    if unknown:
        raise ConfigError(f"--plan.auto: '{min(unknown)}' is none of forward, backward, gradients")
