"""Measures what the rounding of a quantized base costs, before the first step of a run."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator

from rich.console import Console
from torch import Tensor

from thinwire import ranks
from thinwire.config.config import QUANTIZED
from thinwire.config.run_info import RunInfo
from thinwire.models.files import Files
from thinwire.models.stage import ModelStage
from thinwire.models.stored_weights import StoredWeights
from thinwire.models.substitution import list_quantized, substitute_weights
from thinwire.tasks.pretrained.model import build_meta_model
from thinwire.train import probe
from thinwire.train.build import Run
from thinwire.train.checkpoint.run_folder import RunFolder
from thinwire.train.report.divergences import describe_base_cost
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import say, waiting


def probe_base(run: Run, run_folder: RunFolder, screen: Console, step: int) -> None:
    """Compare the held weights with the original ones, once before the first step (collective)."""
    config = run.config
    dtype = config.model.dtype
    if step or not (config.train.probe_base and dtype in QUANTIZED and probe.can_probe(run)):
        return
    stored = RunInfo.read(run_folder.folder).base_divergence
    if any(ranks.gather_json(stored.get("dtype") == dtype)):
        return
    files = Files(config.model.source)
    if any(ranks.gather_json(files.partial is not None)):
        say(
            screen,
            f"note: the cost of {dtype} is not measured, since a machine was sent only quantized "
            "weights; for that, each needs its own copy of the model",
        )
        return
    # The run's own model no longer has the names of the quantized tensors.
    originals = StoredWeights(build_meta_model(config), files)
    what = f"comparing {dtype} with the original weights"
    batches = probe.choose_batches(run, run.samples.training)
    passes = run.model.forward_passes * sum(len(probe.list_shapes(run, *x)) for x in batches)
    layers = sum(len(list_quantized(stage)) for stage in run.stages)
    with waiting(screen, f"{what} …"), Bar(what, passes * layers) as bar:
        divergence = probe.compare_ways(
            run, batches, exact=lambda: _use_originals(run, originals, bar)
        )
    if divergence is None:
        say(screen, f"note: the cost of {dtype} is not known, since the outputs are not finite")
        return
    figures = {"dtype": dtype, **dataclasses.asdict(divergence)}
    run_folder.update_info(base_divergence=figures)
    say(screen, describe_base_cost(figures))


@contextlib.contextmanager
def _use_originals(run: Run, originals: StoredWeights, bar: Bar) -> Iterator[None]:
    def read(name: str) -> Tensor:
        ((_, weight),) = originals.read([name])
        bar.advance()
        return weight

    with contextlib.ExitStack() as stack:
        for stage in run.stages:
            assert isinstance(stage, ModelStage)
            stack.enter_context(substitute_weights(stage, list_quantized(stage), read))
        yield
