"""``thinwire eval --dtype``: prepares the exports that are scored, and reports their scores."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire import ranks
from thinwire.app.config.config import QUANTIZED, Config, ConfigError
from thinwire.app.config.requests import HELD, OFF, EvalRequest
from thinwire.app.evaluate.answers import Answers
from thinwire.app.planning.waiting import wait_for_all_ranks
from thinwire.app.runs.checkpoint.latest import LatestCheckpoint
from thinwire.app.train.build import Run
from thinwire.app.train.checkpoint.loading import fetch_entries, first_replica_shards
from thinwire.app.train.probe import Divergence
from thinwire.app.train.report.divergences import LARGE_FOR_WEIGHTS
from thinwire.app.train.report.scores import Evaluation
from thinwire.models.files import Files
from thinwire.utils.console.errors import blame

if TYPE_CHECKING:
    from thinwire.app.evaluate.simulated_export import SimulatedExport


@dataclasses.dataclass(frozen=True)
class ExportScore:
    """The scores of an export in ``dtype``; ``divergence`` is that from the run's own model."""

    request: EvalRequest
    dtype: str
    evaluation: Evaluation
    divergence: Divergence | None
    generated: Answers | None

    def to_json(self, with_answers: bool) -> dict[str, Any]:
        """Return an entry for the ``scores`` of ``--json``."""
        entry = {"split": self.request.split, "model": "export", "codec": OFF, "plan": "raw"}
        entry |= {"dtype": self.dtype, "merge_into": self.request.merge_into}
        generated = {"generated": self.generated.to_json(with_answers)} if self.generated else {}
        kl = self.divergence and self.divergence.kl
        return {**entry, **self.evaluation.scores, "kl": kl, **generated}

    def describe_divergence(self) -> list[str]:
        """Return the line on the divergence, if that has been measured."""
        if not self.divergence:
            return []
        kl = f"{self.divergence.kl:.4f} a token, over {self.divergence.tokens:,} tokens"
        if self.divergence.kl > LARGE_FOR_WEIGHTS:
            kl += "; that is large, so answers will differ, whatever the loss is"
        return [f"KL divergence of the {self.dtype} export from the tuned model: {kl}"]


def check_request(config: Config, folder: Path, request: EvalRequest) -> None:
    """Raise ConfigError on all ranks if the exports of a run can't be scored (collective)."""
    from thinwire.app.export.pretrained import check_has_base, check_own_gguf

    with blame("--dtype", ConfigError):
        check_own_gguf(config, folder)
    if request.merge_into == HELD:
        return
    check_has_base(config, folder)
    is_quantized = config.model.dtype in QUANTIZED
    if is_quantized and any(ranks.gather_json(bool(Files(config.model.source).partial))):
        raise ConfigError(
            f"--merge-into: a machine has been sent the base only in {config.model.dtype}; leave "
            "the option out, or name that machine's copy of the original with --model.path"
        )


def simulate(
    run: Run, folder: Path, latest: LatestCheckpoint, dtype: str, request: EvalRequest
) -> SimulatedExport:
    """Round this rank's stages as an export of the checkpoint would (collective)."""
    from thinwire.app.evaluate.simulated_export import SimulatedExport  # It needs the gguf package.

    # Unlike the stages, the checkpoint has a tied embedding also on a rank that only borrows it.
    tensors = run.model.named_tensors(run.stages)
    entries = fetch_entries(
        run.config, tensors, first_replica_shards(latest), run.place.rank, with_state=False
    )
    weights = {name: entry.value for name, entry in entries.items()}
    with wait_for_all_ranks(run.config.pipeline.first_deadline):
        return SimulatedExport(run, weights, folder, dtype, request.merge_into == HELD)
