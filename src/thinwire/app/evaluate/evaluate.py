"""``thinwire eval`` and ``recalibrate``: evaluate a trained run with any codec on its links.

Weights are read from the newest complete checkpoint; the run's folder only gains the scores and
the answers.
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from rich.console import Console
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file

import thinwire as tw
from thinwire.app.config.config import (
    CAUSAL,
    KINDS,
    QUANTIZED,
    Config,
    ConfigError,
    PlanConfig,
    RefConfig,
    ResolvedConfig,
)
from thinwire.app.config.model_kind import read_model_json
from thinwire.app.config.plans import forward_text, read_edges, write_edges
from thinwire.app.config.requests import AS_TRAINED, HELD, OFF, EvalRequest
from thinwire.app.config.traffic import split_merging
from thinwire.app.evaluate import export_scores, own_file, statistics, trained_records
from thinwire.app.evaluate.answers import Answers, Examiner
from thinwire.app.planning.resolve import spec_checks
from thinwire.app.runs import stored_scores
from thinwire.app.runs.checkpoint.latest import LatestCheckpoint, find_checkpoint
from thinwire.app.runs.held_out import HELD_OUT
from thinwire.app.runs.metrics import replace_non_finite
from thinwire.app.runs.run_folder import RunFolder, open_read_only
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.runs.stored_scores import Score
from thinwire.app.tasks.base import Data
from thinwire.app.tasks.batches import Samples
from thinwire.app.tasks.registry import task_of
from thinwire.app.train.build import Run, build_run
from thinwire.app.train.checkpoint import base_model
from thinwire.app.train.checkpoint.earlier_samples import load_scored_data
from thinwire.app.train.checkpoint.loading import load_predictors, load_weights
from thinwire.app.train.checkpoint.run_data import describe_data_change, has_outlived_files
from thinwire.app.train.evaluation import evaluate, try_float16
from thinwire.app.train.first_weights import load_initial_adapter
from thinwire.app.train.place import RankPlace
from thinwire.app.train.probe import SLOW_PASS_S, choose_batches, compare_ways
from thinwire.app.train.report import overview
from thinwire.app.train.report.metric_names import select_shares
from thinwire.app.train.report.score_table import Column, Start, build_table, format_table
from thinwire.app.train.report.scores import Evaluation
from thinwire.app.train.token_digests import hash_split, hash_tokens
from thinwire.models.files import Files
from thinwire.pipeline.single_process import process_group
from thinwire.utils.console import status_line
from thinwire.utils.console.errors import blame
from thinwire.utils.console.screen import console, say, waiting
from thinwire.utils.console.words import Detail, counted, listed

STATISTICS = "statistics-{}.safetensors"
_AS_TRAINED_VARIANT = f"codec {AS_TRAINED}"
_CHUNK = 256  # samples whose targets are counted at a time
_MAX_REASONS = 10  # for leaving data out, that are shown


@dataclasses.dataclass
class EarlierScores:
    """The scores that a command has got so far, from all its runs.

    Attributes:
        bases: The evaluations and the generated answers of a base, by what decides them.
        losses: The loss of the base and of each run, by name, for the status line.
        answers: All generated answers.
    """

    bases: dict[object, tuple[Evaluation, Answers | None]] = dataclasses.field(default_factory=dict)
    losses: dict[str, float] = dataclasses.field(default_factory=dict)
    answers: list[Answers] = dataclasses.field(default_factory=list)

    def delete_partial_files(self) -> None:
        """Let the next command generate its answers again, since this one has ended."""
        for answers in self.answers:
            answers.file.partial.unlink(missing_ok=True)


@dataclasses.dataclass(frozen=True)
class Result:
    """The scores of a run: as JSON values, as a column, and the lines above and below the table.

    ``cuts`` are those with which its model was built.
    """

    document: dict[str, Any]
    column: Column
    heading: str
    notes: Sequence[str]
    cuts: str


def prepare_evaluation(config: Config, folder: Path, scratch: Path) -> Config:
    """Read the data before other machines join, and return the settings of those to be scored."""
    screen = console(config.json)
    with waiting(screen, "reading the data …"):
        config, data = load_scored_data(config, folder, scratch)
    with process_group():
        run_folder = open_read_only(config, folder, 0, 0)
        return own_file.prefer_held_out(config, data, run_folder, partial(say, screen))[0]


def evaluate_run(
    config: Config,
    data: Data,
    place: RankPlace,
    run_folder: RunFolder,
    request: EvalRequest,
    screen: Console,
) -> dict[str, Any]:
    """Do ``score_run``, print the scores, and return them as JSON values.

    Keys:
        run, step: The run's folder and the scored step. For a model that is no run, they are its
            name and null.
        split, samples: The scored split, and the number of its samples.
        digest: A hash of the scored tokens, as in ``scores.jsonl``.
        counted: The tokens that a causal model's loss counts, as a value of ``--data.loss``.
        may_be_trained, trained: Whether the run may have trained on some of the samples, and the
            number of records that are known to be training data.
        recalibrated: Whether the model was recalibrated for the evaluation.
        scores: A list of scores, each with ``model`` (``tuned``, ``base`` or ``export``),
            ``split``, ``codec``, ``plan`` and ``loss``. Some kinds of models add ``accuracy``,
            ``f1`` or ``perplexity``. An export's score also has ``dtype``, ``merge_into``, ``kl``
            and ``generated``.
        generated: With ``--generate``, the numbers of ``prompts``, of their ``chats``, of the
            answers that are ``scored`` and of the ``matches``, the share ``exact_match`` with its
            ``standard_error``, the prompts and rows ``left_out``, a ``digest``, the ``file`` of
            answers, and its lines as ``answers``. The share is null if no answer is expected.
        generated_base: The same for the base model, with ``--base``.
    """
    earlier = EarlierScores()
    result = score_run(config, data, place, run_folder, request, screen, earlier)
    print_results(screen, [result])
    earlier.delete_partial_files()
    return result.document


def score_run(
    config: Config,
    data: Data,
    place: RankPlace,
    run_folder: RunFolder,
    request: EvalRequest,
    screen: Console,
    earlier: EarlierScores,
) -> Result:
    """Evaluate a run, and store its scores (collective).

    ``earlier`` has the scores of the command's earlier runs, and gains this run's.

    Raises ConfigError on all ranks if there is no complete checkpoint, no such split, or nothing to
    recalibrate.
    """
    folder = run_folder.folder
    if config.num_stages == 1:
        config = _drop_links(config, request, folder)
    if not request.lists_all_codecs:  # Each codec costs a pass over the data.
        request = dataclasses.replace(request, codecs=(*_list_shown_codecs(request, config.plan),))
    latest, lines = find_checkpoint(run_folder, place.rank, place.world_size, with_backup=True)
    if latest is None and not run_folder.is_stand_in:
        raise ConfigError(f"{folder} has no complete checkpoint to evaluate")
    scorer = _Scorer(run_folder, latest, request, screen, earlier, [f"note: {x}" for x in lines])
    if request.base:
        _check_base(config)
    if request.dtypes:
        export_scores.check_request(config, folder, request)
    if request.finds_own_data and latest:
        config, data = own_file.prefer_held_out(config, data, run_folder, scorer.notes.append)
    # Only the first rank shows and stores the scores, and is sure to have the run's own folder.
    is_first = place.rank == 0
    if is_first:
        scorer.find_trained_samples(config, data)
        scorer.note_weights(config)
    if config.data.is_whole and config.model.kind == "image-classifier":
        _check_classes(data, folder)

    codecs = request.codecs if request.shows_codecs else (OFF,)
    for plan, group in _group_codecs(config.plan, codecs, request.base).items():
        scorer.score_plan(
            ResolvedConfig.freeze(config, plan=plan, ref=RefConfig()), data, place, group
        )

    if scorer.has_loss:
        earlier.losses[folder.name] = scorer.tuned[codecs[0]].loss
    scores = _list_scores(scorer, config, data)
    if is_first and request.data_name and latest and scores:
        # The scores as trained would double the rows of a report.
        scorer.store([x for x in scores if not (OFF in codecs and _AS_TRAINED_VARIANT in x.parts)])
    document = _build_document(scorer, config)
    heading = f"scored on {_describe_samples(scorer, config, data)}"
    if "counted" in document:
        heading += f"; the loss counts {_describe_counted(config, data)}"
    if not scorer.has_loss:
        heading = f"the questions of {data.source} have no answers, so nothing is scored"
    start = Start.of_run(bool(config.model.path), bool(config.lora.adapter))
    column = Column(document["run"], scorer.step, scores, start)
    return Result(document, column, heading, _list_notes(scorer, config, data), scorer.cuts)


def _drop_links(config: Config, request: EvalRequest, folder: Path) -> Config:
    """Return the settings of a run with one stage, without the compression that it never used.

    Raises ConfigError for a codec that needs a link.
    """
    for codec in request.codecs:
        if split_merging(codec)[1] not in (OFF, AS_TRAINED, "raw"):
            raise ConfigError(
                f"--codec {codec}: {folder} has a single stage, and so no link to compress; "
                "leave the option out"
            )
    plan = PlanConfig(OFF, OFF, merge=config.plan.merge)
    return ResolvedConfig.freeze(config, plan=plan)


def print_results(screen: Console, results: Sequence[Result]) -> None:
    """Print the scores of some runs as one table."""
    # A verdict on these scores alone would praise the run that has forgotten least.
    table = dataclasses.replace(build_table([result.column for result in results]), verdict="")
    for line in _merge_lines({result.column.name: [result.heading] for result in results}):
        say(screen, line)
    width = screen.width if screen.is_terminal else None
    for line in format_table(table, width) if table.rows else ():
        screen.print(line, soft_wrap=True, markup=False, emoji=False)
    for line in _merge_lines({result.column.name: result.notes for result in results}):
        say(screen, line)


def _merge_lines(lines: Mapping[str, Sequence[str]]) -> list[str]:
    """Return each line of some runs once, after their names unless all of them have it."""
    merged = []
    for line in dict.fromkeys(line for of_run in lines.values() for line in of_run):
        names = [name for name in lines if line in lines[name]]
        merged.append(line if len(names) == len(lines) else f"{', '.join(names)}: {line}")
    return merged


def _build_document(scorer: _Scorer, config: Config) -> dict[str, Any]:
    """Return all that a run has scored as JSON values."""
    request = scorer.request
    latest = scorer.latest

    def build_entry(model: str, codec: str, evaluation: Evaluation) -> dict[str, Any]:
        plan = forward_text(build_eval_plan(config.plan, codec))
        entry = {"split": request.split, "model": model, "codec": codec, "plan": plan}
        return {**entry, **evaluation.scores}

    model = "tuned" if latest or config.lora.adapter else "base"
    scores = [
        build_entry(model, codec, scorer.tuned[codec if request.shows_codecs else OFF])
        for codec in request.codecs
    ]
    if scorer.base is not None:
        scores.append(build_entry("base", OFF, scorer.base))
    if not scorer.has_loss:
        scores = []
    source = config.lora.adapter or config.model.path
    document: dict[str, Any] = {
        "run": str(scorer.run_folder.folder) if latest else source,
        "step": latest.key.step if latest else None,
        "split": request.split,
        "samples": scorer.samples if scorer.has_loss else 0,
        "digest": scorer.digest,
        "may_be_trained": scorer.may_be_trained,
        "trained": scorer.trained,
        "recalibrated": bool(request.recalibrate or request.statistics),
        "scores": scores + [export.to_json(config.json) for export in scorer.exports],
    }
    if KINDS[config.model.kind] == CAUSAL and not config.train.dpo:
        document["counted"] = config.data.loss
    if scorer.generated:
        document["generated"] = scorer.generated.to_json(config.json)
    if scorer.generated_base:
        document["generated_base"] = scorer.generated_base.to_json(config.json)
    return document


@dataclasses.dataclass
class _Scorer:
    """Builds the model of a run, and collects its scores and those of its base.

    Attributes:
        notes: The lines that are shown below the scores.
        tuned: The evaluation of the run's weights with each codec.
        exports: The scores of the exports that are asked for.
        samples: The number of samples that were scored.
        targets: The number of their tokens or labels that count.
        has_loss: False for a file that has only questions.
        is_whole: Whether these are all that the data have, apart from a test split.
        has_test: Whether the data have such a split.
        digest: The digest of their tokens.
        has_changed: Whether the run's own file has changed, so that other samples are split off.
        may_be_trained: Whether some of the samples may not have been held out.
        trained: The number of records that are known to be training data.
        cuts: The blocks after which the model is cut.
    """

    run_folder: RunFolder
    latest: LatestCheckpoint | None
    request: EvalRequest
    screen: Console
    earlier: EarlierScores
    notes: list[str]
    tuned: dict[str, Evaluation] = dataclasses.field(default_factory=dict)
    base: Evaluation | None = None
    examiner: Examiner | None = None
    generated: Answers | None = None
    generated_base: Answers | None = None
    exports: list[export_scores.ExportScore] = dataclasses.field(default_factory=list)
    samples: int = 0
    targets: int = 0
    has_loss: bool = True
    is_whole: bool = False
    has_test: bool = False
    digest: str = ""
    has_changed: bool = False
    may_be_trained: bool = False
    trained: int = 0
    cuts: str = ""

    @property
    def step(self) -> int:
        """The step that is scored, or 0 for a model without a run."""
        return self.latest.key.step if self.latest else 0

    def store(self, scores: Sequence[Score]) -> None:
        """Add scores to the run's folder, and to its own page."""
        folder = self.run_folder.folder
        try:
            stored_scores.append_scores(folder, scores)
        except OSError as error:
            self.notes.append(f"note: the scores are not stored in {folder}: {error.strerror}")
            return
        overview.write_report(folder, self.screen)

    def note_weights(self, config: Config) -> None:
        """Note if the scored run is not complete, or if its base has changed."""
        folder = self.run_folder.folder
        if self.latest and not StoredRun(folder).is_complete:
            self.notes.append(f"note: the run is not complete; this is its step {self.step:,}")
        change = self.request.base and base_model.describe_changed_base(config, folder)
        if change:
            self.notes.append(f"note: {change}")

    def find_trained_samples(self, config: Config, data: Data) -> None:
        """Find out and note whether the run has been trained on samples that are to be scored."""
        request = self.request
        folder = self.run_folder.folder
        self.has_changed = _note_changed_data(config, data, folder, request, self.notes.append)
        overlap = trained_records.find_overlap(config, data, folder, request.split)
        self.notes += overlap.notes
        self.trained = overlap.count
        is_learned_file = config.data.is_whole and (request.is_own_file or bool(request.learned_by))
        self.may_be_trained = self.has_changed or is_learned_file or overlap.count > 0

    def score_plan(
        self, config: ResolvedConfig, data: Data, place: RankPlace, codecs: Sequence[str]
    ) -> None:
        """Build the model with the plan of ``config``, and score it with ``codecs``."""
        request = self.request
        spec_checks.check_plan(config)
        with waiting(self.screen, "building the model …"):
            rank_folder = self.run_folder.folder / f"rank-{place.rank}"
            run = build_run(config, data, place, rank_folder, is_trained=False)
        ends = [run.model.block_range(stage).stop for stage in range(config.num_stages - 1)]
        self.cuts = ",".join(map(str, ends))
        samples = run.samples.eval_splits.get(request.split)
        if samples is None:
            raise ConfigError(f"the data have no {request.split} split; leave --split out")
        is_first = not self.samples
        if is_first:
            self._measure_samples(run, samples)
        if is_first and request.generate and len(samples):
            self.examiner = Examiner(run, self.run_folder, self.latest, request)
        if is_first and request.base:
            self._score_base(run, samples)

        if self.latest:
            load_weights(run, self.latest)
        elif config.lora.adapter:
            load_initial_adapter(run)
        if request.statistics is not None:
            _load_batch_norm_stats(run, Path(request.statistics))
        for line in load_predictors(run, self.latest) if self.latest else ():
            self.notes.append(f"note: {line}")
        if is_first:
            self.generated = self._generate(run, samples, "")
        for codec in codecs:
            if request.recalibrate:
                _recalibrate_norms(run, self.run_folder, codec, request, self.screen)
            self.tuned[codec] = self._evaluate(run, samples, codec)
        if is_first:
            self.exports = [self._score_export(run, samples, dtype) for dtype in request.dtypes]
        self.examiner = None  # It holds the stages, whose memory the next plan needs.
        run.pipeline.close()

    def _score_base(self, run: Run, samples: Samples) -> None:
        """Score the weights that a run has before its checkpoint is loaded, once for all runs."""
        config = run.config
        inputs = run.data.sha256, len(samples), self.examiner and self.examiner.digest
        # Runs on the same weights may have begun before and after an edit of config.json.
        settings = repr(read_model_json(config.model.files))
        key = inputs, settings, config.model.dtype, config.train.precision, config.train.seed
        bases = self.earlier.bases
        if key not in bases:
            generated = self._generate(run, samples, "base")
            bases[key] = self._evaluate(run, samples, OFF, "the base"), generated
        self.base, self.generated_base = bases[key]
        if self.has_loss:
            self.earlier.losses["base"] = self.base.loss

    def _measure_samples(self, run: Run, samples: Samples) -> None:
        """Record which samples are scored."""
        config = run.config
        split = self.request.split
        self.samples = len(samples)
        chunks = torch.arange(len(samples)).split(_CHUNK)
        self.targets = sum(samples.count_targets(chunk) for chunk in chunks if len(chunk))
        self.has_loss = bool(self.targets) or not config.data.unanswered
        # A folder may have a validation split of its own.
        is_as_long = len(samples) == len(run.samples.training) and split == "val"
        self.is_whole = config.data.is_whole and is_as_long
        self.has_test = bool(len(run.samples.eval_splits.get("test", ())))
        self.digest = hash_split(config, run.data, split)
        if config.train.dpo:  # This loss is relative to the model that the run began with.
            reference = config.model.path, config.lora.adapter
            loss = config.train.beta, config.train.loss_type
            self.digest = hash_tokens(run.data, [self.digest, reference, loss])

    def _score_export(self, run: Run, samples: Samples, dtype: str) -> export_scores.ExportScore:
        assert self.latest is not None
        export = export_scores.simulate(
            run, self.run_folder.folder, self.latest, dtype, self.request
        )
        with export.apply(), run.pipeline.preserve_step_state(SLOW_PASS_S):
            evaluation = self._evaluate(run, samples, OFF)
            generated = self._generate(run, samples, dtype)
        divergence = None
        if self.has_loss:
            with waiting(self.screen, "comparing the export with the run …"), run.annotate_oom():
                divergence = compare_ways(run, choose_batches(run, samples), export.apply)
        return export_scores.ExportScore(self.request, dtype, evaluation, divergence, generated)

    def _evaluate(self, run: Run, samples: Samples, codec: str, what: str = "") -> Evaluation:
        if not self.has_loss:
            return Evaluation(math.nan, {})
        # The table comes only with the last score, which may take minutes.
        losses = ", ".join(f"{name} {loss:.4f}" for name, loss in self.earlier.losses.items())
        text = f"scoring {what or self.run_folder.folder.name} …"
        if losses:
            text += f" (losses so far: {losses})"
        with waiting(self.screen, text), run.annotate_oom():
            status_screen = console(to_stderr=True)
            if losses and not (self.screen.quiet or status_screen.is_interactive):
                status_line.write_line(status_screen)
            return evaluate(run, samples, codec=codec != OFF)

    def _generate(self, run: Run, samples: Samples, label: str) -> Answers | None:
        """Do ``Examiner.ask``, if answers are asked for."""
        if self.examiner is None:
            return None
        with waiting(self.screen, "generating …"), run.annotate_oom():
            try_float16(run, samples)
            answers = self.examiner.ask(label)
        if answers:
            self.earlier.answers.append(answers)
        return answers


def _note_changed_data(
    config: Config, data: Data, folder: Path, request: EvalRequest, log: Callable[[str], None]
) -> bool:
    """Say and return if other samples are split off than in training, since a file has changed."""
    if config.data.is_whole or request.save:  # Other data are meant, or may be.
        return False
    if Path(data.source).name == HELD_OUT or has_outlived_files(config.data, folder):
        line = "the run's data have changed or are gone, so its copy of the held-out samples is"
        log(f"note: {line} scored; give an edited file another name to score all of it")
        return False
    change = describe_data_change(config, data, folder)
    if change:
        log(f"note: {change}, so the run may have been trained on the scored samples")
    return change is not None


def _list_scores(scorer: _Scorer, config: Config, data: Data) -> list[Score]:
    """Return the scores for a table. Whatever makes one special is its ``variant``."""
    request = scorer.request
    common = []
    if scorer.may_be_trained:
        common.append(stored_scores.MAYBE_TRAINED)
    if not (config.data.is_whole or scorer.has_changed):
        common.append(stored_scores.HELD_OUT)
    if request.split != "val":
        common.append(f"{request.split} split")
    if request.recalibrate or request.statistics:
        common.append("recalibrated")
    if request.system is not None and config.data.is_whole:
        common.append("given system prompt" if request.system else "no system prompt")
    blank = Score(
        request.data_name or data.source,
        # The digest of the files does not tell which of their samples a run has held out.
        sha256=(config.data.is_whole and request.data_sha256) or data.sha256,
        samples=scorer.samples,
        targets=scorer.targets,
        variant="",
        step=scorer.step,
        time=time.time(),
        value=None,
        digest=scorer.digest,
        trained=scorer.trained,
    )

    def make_loss(parts: list[str], evaluation: Evaluation, base: Evaluation | None) -> Score:
        return dataclasses.replace(
            blank,
            variant=", ".join(common + parts),
            value=replace_non_finite(evaluation.loss),
            base=replace_non_finite(base and base.loss),
            shares=replace_non_finite(select_shares(evaluation.metrics)),
            base_shares=replace_non_finite(select_shares(base.metrics if base else {})),
        )

    def make_matches(parts: list[str], generated: Answers) -> Score:
        # A quick look must not replace the score of all answers.
        limits = [counted(request.tokens, "token")] if request.tokens else []
        if generated.questions.is_cut:
            limits.append(counted(request.generate, "prompt"))
        parts = [*parts, *(stored_scores.LIMITED + limit for limit in limits)]
        count = f"{stored_scores.EXACT_MATCH}{generated.scored}"
        return dataclasses.replace(
            blank,
            variant=", ".join([*common, *parts, count]),
            value=generated.exact_match,
            base=scorer.generated_base.exact_match if scorer.generated_base else None,
            digest=generated.questions.digest,
            chats=generated.questions.chats,
        )

    scores: list[Score] = []
    if not scorer.has_loss:
        return scores
    for codec in _list_shown_codecs(request, config.plan):
        parts = [] if codec == OFF else [f"codec {codec}"]
        if config.train.dpo and config.data.is_whole:  # Its own validation has no other loss.
            parts.append(f"DPO{stored_scores.NAMED_LOSS}")
        scores.append(make_loss(parts, scorer.tuned[codec], scorer.base))
    if scorer.generated and scorer.generated.scored:
        scores.append(make_matches([], scorer.generated))
    for export in scorer.exports:
        base = "" if request.merge_into == HELD else f" on the {request.merge_into} base"
        parts = [f"{export.dtype} export{base}"]
        scores.append(make_loss(parts, export.evaluation, scorer.base))
        if export.generated and export.generated.scored:
            scores.append(make_matches(parts, export.generated))
    return scores


def _list_shown_codecs(request: EvalRequest, trained: PlanConfig) -> Sequence[str]:
    """Return the codecs that get a row: those that are asked for, or are part of the model."""
    is_part_of_model = bool(trained.merge or codec_off_warnings(trained, request))
    if request.shows_codecs and (request.names_codecs or is_part_of_model):
        return request.codecs
    return request.codecs[:1]


def _check_base(config: Config) -> None:
    """Raise ConfigError if this machine has been sent none of the base's weights."""
    partial = Files(config.model.source).partial
    if partial and not partial.names:
        raise ConfigError("--base: this machine lacks the base model; name it with --model.path")


def _check_classes(data: Data, folder: Path) -> None:
    """Raise ConfigError if images have other classes than the run, which go by their order."""
    trained = StoredRun(folder).read_classes()
    if trained and trained != tuple(data.class_names):
        raise ConfigError(
            f"{data.source} has the classes {listed(data.class_names)}, but the run has "
            f"{listed(trained)}; give a folder of images for each class of the run"
        )


def _group_codecs(
    trained: PlanConfig, codecs: Sequence[str], with_base: bool
) -> dict[PlanConfig, list[str]]:
    """Return the plans that are to be built, with their codecs.

    A plan's links can be switched off, so ``off`` and the base need no model of their own, unless
    all plans merge tokens. They are scored with the first plan.
    """
    groups: dict[PlanConfig, list[str]] = {}
    plans = {codec: build_eval_plan(trained, codec) for codec in codecs if codec != OFF}
    if OFF in codecs or with_base:
        unmerged = (plan for plan in plans.values() if not plan.merge)
        groups[next(unmerged, build_eval_plan(trained, OFF))] = [OFF] if OFF in codecs else []
    for codec, plan in plans.items():
        groups.setdefault(plan, []).append(codec)
    return groups


def _describe_samples(scorer: _Scorer, config: Config, data: Data) -> str:
    """Return how many samples were scored, and where they are from."""
    source = data.source
    if scorer.request.split == "val":
        source = config.data.validation_path or source
    samples = counted(scorer.samples, "sample")
    if scorer.has_changed:
        return f"{samples} of {source}"
    if not config.data.is_whole:
        return f"{counted(scorer.samples, 'held-out sample')} of {source}"
    if not scorer.is_whole:
        split = "validation" if scorer.request.split == "val" else "test"
        return f"only the {split} split of {source}, which has {samples}"
    if scorer.has_test:
        return f"{samples} of {source}, but not on its test split, which --split test scores"
    if scorer.samples == 1:
        return f"the 1 sample of {source}"
    return f"all {scorer.samples:,} samples of {source}"


def _describe_counted(config: Config, data: Data) -> str:
    """Return which tokens of a language model's data count."""
    if config.data.loss == "all":
        return f"all tokens, in samples of up to {data.statistics['context']:,}"
    answers = "the assistant's answers" if config.data.loss == "assistant" else "the completions"
    return f"only {answers}, and any plain texts"


def _list_notes(scorer: _Scorer, config: Config, data: Data) -> list[str]:
    """Return the lines below the table: those on the scores, and then those on the data."""
    request = scorer.request
    lines = []
    evaluation = scorer.tuned.get(OFF) or next(iter(scorer.tuned.values()))
    explanation = task_of(config).explain_scores(evaluation.scores, scorer.samples)
    if explanation and not scorer.may_be_trained:  # It calls the samples held out.
        lines.append(explanation)
    if scorer.generated:
        lines += scorer.generated.describe()
    if scorer.generated_base:
        lines.append(f"the answers of the base are in {scorer.generated_base.file.path}")
    for export in scorer.exports:
        if export.generated:
            path = export.generated.file.path
            lines.append(f"the answers of the {export.dtype} export are in {path}")
        lines += export.describe_divergence()
    for codec in _list_shown_codecs(request, config.plan):
        plan = forward_text(build_eval_plan(config.plan, codec))
        if codec not in (OFF, plan):
            lines.append(f"codec {codec} sends activations as {plan}")
    if request.shows_codecs:
        lines += [f"note: {line}" for line in codec_off_warnings(config.plan, request)]
    return [*lines, *scorer.notes, *_describe_inputs(config, data, request)]


def _describe_inputs(config: Config, data: Data, request: EvalRequest) -> list[str]:
    """Return lines on what the base is, and on how the data are read."""
    lines = []
    if request.base and config.model.kind.endswith("classifier"):
        lines.append("note: a base that has no head for these classes is scored with a random one")
    if request.base and config.lora.adapter is not None:
        lines.append(f"note: the base is scored without the adapter {config.lora.adapter}")
    if request.base and config.model.dtype in QUANTIZED:
        lines.append(f"note: the base is scored in {config.model.dtype}, as the run has loaded it")
    if config.data.is_whole and request.learned_by:
        lines.append(f"note: this run continues {request.learned_by}, which was trained on these")
    if config.data.is_whole:
        lines += [f"note: {note}" for note in data.notes if not isinstance(note, Detail)]
        if data.date:
            lines.append(f"note: the chat template writes the date {data.date}")
        if cut := data.statistics.get("cut"):
            lines.append(f"note: only the beginning of {counted(cut, 'long text')} is scored")
    if config.data.is_whole or request.generate:
        # The file of the answers has each asked row with all its columns.
        what = "not shown to the model" if config.data.unanswered else "left out of the files"
        lines += [f"{what}: {item}" for item in data.left_out[:_MAX_REASONS]]
    return lines


def _load_batch_norm_stats(run: Run, path: Path) -> None:
    """Load the batch normalization statistics that ``thinwire recalibrate`` has saved."""
    with blame(f"can't read the statistics {path}", OSError, SafetensorError):
        statistics.load_running_stats(run, load_file(path))


def codec_off_warnings(trained: PlanConfig, request: EvalRequest) -> list[str]:
    """Return a warning if the codec was switched off although it is part of the trained model."""
    line = overview.sparse_codec_warning(trained.forward)
    has_trained_statistics = not request.recalibrate and request.statistics is None
    is_off_as_trained = OFF in request.codecs and has_trained_statistics
    return [line] if line is not None and is_off_as_trained else []


def build_eval_plan(trained: PlanConfig, codec: str) -> PlanConfig:
    """Return the plan for evaluating with a codec: without references, and without gradients."""
    merged, rest = (trained.merge, codec) if codec == AS_TRAINED else split_merging(codec)
    difference = trained.difference if codec == AS_TRAINED else None
    plan = _replace_codec(trained, rest)
    return dataclasses.replace(plan, merge=merged or 0, difference=difference)


def _replace_codec(trained: PlanConfig, codec: str) -> PlanConfig:
    if codec == OFF or (codec == AS_TRAINED and trained.forward == "off"):
        return PlanConfig("raw", "raw")
    evaluated_scheme = None if trained.forward == "off" else tw.scheme(trained.forward).evaluated()
    if codec == AS_TRAINED:
        edges = {
            edge: ("raw" if forward == "off" else str(tw.scheme(forward).evaluated()), "raw")
            for edge, (forward, _) in read_edges(trained.edges or "").items()
        }
        return PlanConfig(str(evaluated_scheme), "raw", edges=write_edges(edges), tied=trained.tied)
    scheme = tw.scheme(codec)
    if scheme.evaluated() == evaluated_scheme:  # it can use the predictors that the run has trained
        return PlanConfig(str(evaluated_scheme), "raw")
    if scheme.shared_mask is not None:
        raise ConfigError(f"--codec {codec}: only gradients take their mask from activations")
    return PlanConfig(str(scheme.stateless()), "raw")


def _recalibrate_norms(
    run: Run, run_folder: RunFolder, codec: str, request: EvalRequest, screen: Console
) -> None:
    if not statistics.gather_running_stats(run):
        raise ConfigError("the model keeps no running statistics: there is nothing to recalibrate")
    statistics.recompute_running_stats(run, codec != OFF, request.recalibrate)
    if request.save:
        estimated = statistics.gather_running_stats(run)
        if run.place.rank == 0:
            name = STATISTICS.format("".join(c if c.isalnum() else "-" for c in codec))
            save_file(estimated, run_folder.folder / name)
            say(screen, f"statistics with codec {codec}: {run_folder.folder / name}")
