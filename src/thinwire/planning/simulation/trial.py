"""Check that pipelines work with the installed release of torch, before a run begins."""

from __future__ import annotations

import logging

import torch
import torch.distributed as dist
from torch import nn

from thinwire.network import MemoryTransport
from thinwire.pipeline import Pipeline, PipelineStage, Plan, build_schedule, engine
from thinwire.pipeline.single_process import process_group
from thinwire.planning.simulation.order import order
from thinwire.utils.errors import EngineError

_FEATURES = 3
_ROWS = 4
_MICROBATCHES = 2
_STEPS = 2
_TOLERANCE = 1e-5


def check_engine() -> None:
    """Raise EngineError, in one line, if pipelines do not work with this release of torch.

    For tested releases it only checks that the names it needs exist. On others all schedules must
    also run on dummy stages, and two stages in this process must learn like a single model.
    """
    engine.check_hooks()
    if engine.is_tested():
        return
    log = logging.getLogger("torch.distributed.pipelining.schedules")
    level = log.level
    log.setLevel(logging.CRITICAL)  # on any error torch logs the whole schedule
    try:
        for name in engine.SCHEDULES:
            order.__wrapped__(name, 2, 2 if name in engine.SINGLE else 4, 4)
        if not dist.is_initialized():
            with process_group(), torch.random.fork_rng(devices=[]):
                _train_tiny_pipeline()
    except EngineError:
        raise
    except Exception as error:  # noqa: BLE001  whatever torch raises, it is the reason
        first = (str(error).strip().splitlines() or [""])[0]
        engine.refuse(f"a trial ended in {type(error).__name__}: {first}")
    finally:
        log.setLevel(level)


def _train_tiny_pipeline() -> None:
    """Train two stages for some steps, with evaluations between them, and check the gradients."""
    model = nn.Sequential(*(nn.Linear(_FEATURES, _FEATURES) for _ in range(2)))
    x = torch.linspace(-1, 1, _ROWS * _FEATURES).view(_ROWS, _FEATURES)
    examples = [
        torch.empty(_ROWS // _MICROBATCHES, _FEATURES, requires_grad=n > 0) for n in range(3)
    ]
    stages = [
        PipelineStage(module, n, 2, input_args=examples[n], output_args=examples[n + 1])
        for n, module in enumerate(model)
    ]
    loss = nn.MSELoss()
    schedule = build_schedule("LoopedBFS", stages, _MICROBATCHES, loss)
    pipeline = Pipeline(schedule, stages, Plan("raw", "raw"), transport=MemoryTransport())
    try:
        for _ in range(_STEPS):
            pipeline.step(x, target=x)
            pipeline.eval(x, target=x)
    finally:
        pipeline.close()
    parameters = list(model.parameters())
    expected = torch.autograd.grad(_STEPS * loss(model(x), x), parameters)
    for parameter, gradient in zip(parameters, expected, strict=True):
        if parameter.grad is None or not torch.allclose(parameter.grad, gradient, atol=_TOLERANCE):
            engine.refuse("stages in a trial did not get the gradients of the whole model")
