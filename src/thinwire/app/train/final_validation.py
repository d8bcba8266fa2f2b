"""Evaluates the model that a run delivers, in one pass over the links or in two.

Two passes give the loss with the run's codecs and without them. Unless the run asks for
``train.exact_validation``, one pass stands for both where probes have shown that the codecs do
little harm. The links of that pass are so fine that its loss is within ``_TOLERANCE`` of the exact
one.
"""

from __future__ import annotations

import enum
import math

import torch

from thinwire import ranks
from thinwire.app.planning.resolve import budgets
from thinwire.app.tasks.batches import Samples
from thinwire.app.train.build import Run
from thinwire.app.train.evaluation import evaluate
from thinwire.app.train.link_probes import LinkProbes
from thinwire.app.train.report.scores import Evaluation

_TOLERANCE = 0.002
_STANDARD_ERRORS = 2.5
#: A model whose links do more harm than this KL divergence may have come to need its codecs.
_MAX_KL = 0.02
#: In 16 bits, any change of the activations makes all later layers round differently. That changes
#: the loss of a token by this standard deviation, as measured with SmolLM2-135M.
_ROUNDING_NOISE = 0.038
_ROUNDING_KL = 0.002  # A probe reads up to so much for that reason alone.
_COUNTED_SAMPLES = 256  # from which the targets of all are estimated


class _Passes(enum.Enum):
    """The passes that evaluate a split."""

    AS_TRAINED = enum.auto()  # one, since the links of training are exact
    BOTH = enum.auto()  # one over the links of training, and one without compression
    FINE = enum.auto()  # one, in which the default budgets have all their bits
    EXACT = enum.auto()  # one without compression

    def describe(self) -> dict[str, int | str]:
        """Return their number, and the links of the one that gives the loss."""
        return {
            "passes": 2 if self is _Passes.BOTH else 1,
            "links": "compressed" if self is _Passes.FINE else "uncompressed",
        }


class FinalValidation:
    """Evaluates the last step of a run, and its result. All methods are collective.

    Attributes:
        summary: The entry of the run's summary that says how ``val_loss`` was taken, once it was.
    """

    def __init__(self, run: Run, probes: LinkProbes) -> None:
        self._run = run
        self._probes = probes
        self._of_last_step: Evaluation | None = None
        self.summary: dict[str, dict[str, int | str]] = {}

    def validate_last_step(self) -> Evaluation:
        """Return the validation by which the last step competes for the best model."""
        samples = self._run.samples.validation
        self._of_last_step = self._make_first_pass(samples, self._choose_passes(samples))
        return self._of_last_step

    def evaluate_splits(self, validation: Evaluation | None) -> dict[str, float]:
        """Return the scores of the validation and test splits, named as in the summary.

        ``validation`` is that of the present weights, if the training loop has made one.
        """
        scores: dict[str, float] = {}
        for name, samples in self._run.samples.eval_splits.items():
            if not len(samples):
                continue
            passes = self._choose_passes(samples)
            coded = None
            if name == "val":
                coded = validation
                self.summary = {"validation": passes.describe()}
            # A run that stops early has validated over the links of training.
            has_other_links = passes in (_Passes.FINE, _Passes.EXACT)
            if coded is None or (has_other_links and coded is not self._of_last_step):
                coded = self._make_first_pass(samples, passes)
            exact = coded
            if passes is _Passes.BOTH:
                exact = evaluate(self._run, samples, codec=False)
            for suffix, evaluation in (("", exact), ("_codec", coded)):
                scores |= {f"{name}_{key}{suffix}": x for key, x in evaluation.scores.items()}
        return scores

    def _make_first_pass(self, samples: Samples, passes: _Passes) -> Evaluation:
        if passes is _Passes.FINE:
            with self._probes.use_all_bits():
                return evaluate(self._run, samples, codec=True)
        return evaluate(self._run, samples, codec=passes is not _Passes.EXACT)

    def _choose_passes(self, samples: Samples) -> _Passes:
        run = self._run
        config = run.config
        is_raw = config.plan.forward in ("raw", "off") and not config.plan.edges
        if (is_raw or config.num_stages == 1) and run.tensor_shards is None:
            return _Passes.AS_TRAINED
        if config.train.exact_validation:
            return _Passes.BOTH

        harm = self._probes.harm
        # Each replica has probed its own links.
        estimates = ranks.gather_json(harm.estimate if harm.tokens else None)
        is_sparse = any(pair and pair[0].sparse for pair in run.pipeline.link_schemes.pairs)
        if is_sparse or not all(kl is not None and kl <= _MAX_KL for kl in estimates):
            return _Passes.BOTH

        spare_bits = budgets.count_spare_bits(self._probes.plan)
        # The errors within a pair of answers add up.
        if spare_bits is None or config.train.dpo:
            return _Passes.EXACT
        error = self._estimate_error(samples, max(estimates), spare_bits - harm.added_bits)
        # The errors of few tokens do not average out, but then exact links cost little.
        return _Passes.FINE if error <= _TOLERANCE else _Passes.EXACT

    def _estimate_error(self, samples: Samples, kl: float, spare_bits: float) -> float:
        """Return how far links with all their bits may move the mean loss of ``samples``.

        Probes have measured the divergence ``kl`` without the ``spare_bits``.
        """
        config = self._run.config
        variance = 0.0  # of the change in the loss of a token
        if config.model.dtype != "float32" or config.train.precision not in ("auto", "fp32"):
            variance = _ROUNDING_NOISE**2
            kl -= _ROUNDING_KL
        kl = max(kl, 0) / 4 ** max(spare_bits, 0)  # A bit divides the harm by four.
        variance += 2 * kl
        counted = torch.arange(min(len(samples), _COUNTED_SAMPLES))
        targets = samples.count_targets(counted) * len(samples) / len(counted)
        return kl + _STANDARD_ERRORS * math.sqrt(variance / max(targets, 1))
