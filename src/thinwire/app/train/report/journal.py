"""Record a run while it trains: timings, metrics and the status line."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import statistics
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

import torch
from rich.console import Console
from torch import Tensor

import thinwire as tw
from thinwire.app.config.config import PlanConfig
from thinwire.app.runs.metrics import MetricsWriter, read_metrics
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.train.checkpoint.stop import Stopped
from thinwire.app.train.link_harm import LinkHarm
from thinwire.app.train.report.details import format_shares
from thinwire.app.train.report.loggers import Loggers, parse_logger_names
from thinwire.app.train.report.progress import Progress, default_log_interval
from thinwire.app.train.report.scores import Best, Evaluation, format_metrics
from thinwire.app.train.report.timeline import StepTimeLog
from thinwire.app.train.report.trace import Trace
from thinwire.app.train.report.traffic import Traffic, gather_traffic
from thinwire.utils import running
from thinwire.utils.console import status_line
from thinwire.utils.console.bar import clock_text
from thinwire.utils.console.screen import LiveLine, say, say_detail
from thinwire.utils.console.words import Status

if TYPE_CHECKING:
    from thinwire.app.train.build import Run
_COUNTED_EVERY = 10  # steps, unless train.log_every says otherwise
_PUBLISH_S = 1.0  # between two reports of the progress to other commands
_RECENT = 50  # steps, from which the time that is left is estimated


@dataclass
class StepTimeTotals:
    """The seconds that this rank spent in training steps, by activity, without evaluation.

    ``cpu_s`` is the CPU time of the whole process, and ``codec_s`` that of coding alone; the others
    are wall-clock times. The counts are those of the timed steps: ``tokens`` has their targets,
    and ``processed`` all their tokens that are not padding, or their images or texts.
    """

    steps: int = 0
    tokens: int = 0
    processed: int = 0
    step_s: float = 0.0
    cpu_s: float = 0.0
    compute_s: float = 0.0
    codec_s: float = 0.0
    wait_s: float = 0.0
    link_s: float = 0.0
    exchange_s: float = 0.0  # the exchange with other replicas, included in wait_s and codec_s
    hidden_s: float = 0.0  # exchange time that overlaps with steps
    steps_ms: list[float] = field(default_factory=list)

    def add_step(
        self, tokens: int, step_s: float, cpu_s: float, link_s: float, timers: dict[str, float]
    ) -> None:
        """Count a step.

        ``timers`` has the pipeline's timers, ``optimizer_s``, and those of the exchange between
        replicas: ``exchange_s``, of which ``average_s`` is CPU time, and ``hidden_s``, which
        overlaps with steps.
        """
        self.steps += 1
        self.tokens += tokens
        self.step_s += step_s
        self.cpu_s += cpu_s
        self.compute_s += timers["compute_s"] + timers["optimizer_s"]
        self.codec_s += timers["encode_s"] + timers["decode_s"] + timers["average_s"]
        self.wait_s += timers["wait_s"] + timers["exchange_s"] - timers["average_s"]
        self.link_s += link_s
        self.exchange_s += timers["exchange_s"]
        self.hidden_s += timers.get("hidden_s", 0.0)
        self.steps_ms.append(1e3 * step_s)

    @property
    def median_ms(self) -> float:
        """The median time of a step, or the mean if the single steps are no longer known."""
        return statistics.median(self.steps_ms or [1e3 * self.step_s / self.steps])

    def seconds_by_activity(self) -> dict[str, float]:
        """Return the seconds by name."""
        return {
            name: seconds
            for name, seconds in vars(self).items()
            if name.endswith("_s") and (seconds or name != "hidden_s")
        }


@dataclass
class CheckpointTotals:
    """The checkpoints of a run so far: their number, bytes on all ranks, and seconds they took."""

    count: int = 0
    bytes: int = 0
    seconds: float = 0.0

    def add(self, nbytes: int, seconds: float) -> None:
        self.count += 1
        self.bytes += nbytes
        self.seconds += seconds


@dataclass
class _Health:
    """The record of a run's numbers that are not finite, and of when its weights were sound.

    Attributes:
        applied: The last step that has changed the weights.
        sound: The last step whose weights then had a loss of at most ``ceiling``.
        ceiling: The loss above which the run counts as diverging; 0 before its first loss.
        skipped: The number of steps that were skipped, without those that lowered a loss scale.
        in_a_row: How many of them came after ``applied``.
    """

    applied: int = 0
    sound: int = 0
    ceiling: float = 0.0
    skipped: int = 0
    in_a_row: int = 0

    def record_good_step(self, step: int, result: tw.StepResult) -> None:
        """Record a step that has changed the weights."""
        if result.tokens:
            # This leaves room for the differences between batches, also if the first one is easy.
            self.ceiling = self.ceiling or 2 * result.loss + 1
            if result.loss <= self.ceiling:
                self.sound = step - 1
        self.applied = step
        self.in_a_row = 0


class Journal:
    """Records each step in ``metrics.jsonl``, the status line and the clock.

    Every rank has one, since gathering counters is collective; only rank 0 writes and prints.

    Keys:
        step, epoch: The step and its epoch, both counted from 1.
        loss: The training loss in nats per token or image. With ``--dpo``, it is the mean over
            pairs.
        grad_norm: The norm of the gradient over all stages, before clipping.
        lr: The learning rate.
        tokens, images, texts, pairs: The number of the batch's tokens that have a loss, or of its
            images, a classifier's texts, or preference pairs.
        *_per_s: The ``tokens`` without padding, ``images``, ``texts`` or ``pairs`` that all
            replicas process in a second.
        step_ms: The wall-clock time of the step, with the optimizer and without probes.
        timers_ms: The times of rank 0 for ``compute`` (with the loss), ``wait``, ``optimizer``, a
            ``probe``, the ``exchange`` with replicas, and the part of it that was ``hidden`` behind
            steps. ``encode``, ``decode`` and ``average`` are CPU times.
        aux_loss: The load-balancing loss of a mixture of experts, without its coefficient.
        rewards/chosen, rewards/rejected: With ``--dpo``, beta times the answer's gain in
            log-probability over the reference model. The metrics of DPO are the same as TRL's.
        rewards/margins, rewards/accuracies: The difference of these rewards, and the share of pairs
            in which it is positive.
        logps/chosen, logps/rejected: The log-probability of a whole answer.
        logits/chosen, logits/rejected: The mean logit of an answer's tokens.
        entropy, mean_token_accuracy: The mean entropy over the tokens of both answers, and the
            top-1 accuracy on the chosen one.
        traffic, links, exchanges: The totals of the first replica so far, as in ``summary.json``.
            They are written every ``train.log_every`` steps.
        fidelity: The ``relative_error``, ``cosine`` and ``outlier_ratio`` (largest magnitude over
            root mean square) of each ``edge`` and ``direction``, and with prediction ``gain_db``.
            It is written every ``train.measure_every`` steps. The residuals of error feedback and
            the gradients that ``mask=shared`` omits count as lost.
        gradients: The share of the values that each exchange sends, after an adaptive method such
            as ``lgreco`` has made a new choice.
        round_steps: The steps of each replica in a round that has ended by time.
        lost_replicas: The replicas that were just lost, under ``--parallel.keep-going``.
        replicas: The new number of replicas in elastic training. A replica has no lines for the
            steps that it has missed.
        val_*_codec: A validation's loss and other metrics with compression on, such as
            ``val_loss_codec`` and ``val_accuracy_codec``.
        replicas_apart: The relative distance between the replicas' weights at a validation.
        skipped: The reason why the step was skipped.
        checkpoint: The ``bytes`` and ``seconds`` of a checkpoint.
        probe: The ``kl``, ``tokens`` and ``samples`` of a probe of the links.
        plan: The new schemes and exchanges, which take effect after this step.
    """

    #: The metrics of the step that ``loss`` is of.
    metrics: Mapping[str, float] = MappingProxyType({})
    _paused_s = 0.0  # for a probe in the current step
    _published_at = -math.inf  # when other commands were last told the progress
    _sent = 0  # bytes of the whole run, when the links' counters were last read
    _sent_before = 0  # those of them from earlier arrangements, which the counters lack

    def __init__(self, run: Run, run_folder: RunFolder, screen: Console, done: int = 0) -> None:
        self.clock = StepTimeTotals()
        self.checkpoints = CheckpointTotals()
        self.best = Best()
        self.link_harm = LinkHarm()
        #: The newest validation that this process has made, by its step.
        self.last_validation: dict[int, Evaluation] = {}
        #: Whether the validation after ``step`` is still to come.
        self.is_unvalidated = False
        self._validated = 0  # the last step whose validation is in the records
        self.step = done
        self.tokens = 0
        self.loss = math.nan  # the last finite one of a step that had anything to predict
        self.health = _Health(applied=done, sound=done)
        self._run = run
        self._busy_s = run.busy_s
        self._unit = run.task.unit
        self._run_folder = run_folder
        self._writer: MetricsWriter | None = None
        folder = run_folder.folder if run.place.rank == 0 else None
        if folder is not None:
            self._writer = MetricsWriter(folder, done)
            self._read_earlier_records(folder)
        self._timeline = StepTimeLog(run, folder, done)
        self._trace = Trace(run, run_folder.folder, done)
        logs = run.place.rank == run.place.data_shard == 0
        logger_names = parse_logger_names(run.config) if logs else []
        self.loggers = Loggers(logger_names, run_folder, run.config, done)
        self._live = LiveLine(screen)
        self._screen = screen
        self._steps = run.steps
        self._batches = enumerate(run.sampler.iter_steps(done), done + 1)
        self._traffic = Traffic([], [], [], [])
        log_every = run.config.train.log_every
        self._counted_every = log_every or _COUNTED_EVERY
        self._shown_every = log_every or default_log_interval(run.steps)
        self._logged = (0, 0.0)  # processed tokens and step seconds at the last log
        self.compute_s = 0.0  # of the last step
        self.exchange_s = 0.0  # of the last step
        self.plan = run.config.plan  # of the steps to come
        self._lost: list[int] = []
        self.depth = run.config.pipeline.depth
        self._present = run.config.parallel.data

    def _read_earlier_records(self, folder: Path) -> None:
        for record in read_metrics(folder):
            if "val_loss_codec" in record:
                self._validated = record["step"]
            if "checkpoint" in record:
                saved = record["checkpoint"]
                self.checkpoints.add(saved["bytes"], saved["seconds"])

    def __enter__(self) -> Journal:
        self._live.__enter__()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._live.__exit__(kind, error, trace)
        if isinstance(error, Stopped):
            self._timeline.write({"step": self.step, "stopped": True})
        self._timeline.close()
        if error is not None:  # else the closing evaluation is still to come
            self.loggers.close()
        if self._writer is not None:
            self._writer.close()

    def take_over_if_leader(self) -> None:
        """Keep the records and show the output from now on, if the rank that did so is lost."""
        run = self._run
        run_folder = self._run_folder
        if self._writer is None and run.is_leader:
            self._writer = MetricsWriter(run_folder.folder, self.step)
            run_folder.has_taken_over = True
            logger_names = parse_logger_names(run.config)
            self.loggers = Loggers(logger_names, run_folder, run.config, self.step)
            self._screen.quiet = False

    def should_read_counters(self, step: int) -> bool:
        """Return whether the links' counters are read after this step; all ranks agree on it."""
        return step % self._counted_every == 0 or self._should_print(step)

    def _should_print(self, step: int) -> bool:
        """Return whether this step gets a line of its own when there is no terminal."""
        return step % self._shown_every == 0 or step in (1, self._steps)

    def begin_step(self, step: int) -> None:
        status_line.report(f"step {step} of {self._steps}")
        self._trace.begin_step(step)
        self._last_shares = self._run.replicas.exchange_shares
        self._link_s = self._busy_s() if self._busy_s else 0.0
        self._began = time.perf_counter()
        self._cpu_began = time.process_time()
        self._paused_s = 0.0

    def start_optimizer_timer(self) -> None:
        self._stepped = time.perf_counter()

    @contextlib.contextmanager
    def pause(self) -> Iterator[None]:
        """Leave this block out of the current step's times, as a validation is."""
        pipeline = self._run.pipeline
        timers = pipeline.take_timers()
        began = time.perf_counter()
        self._cpu_began -= time.process_time()
        self._link_s -= self._busy_s() if self._busy_s else 0.0
        yield
        pipeline.take_timers()
        pipeline.timers.add(timers)
        self._paused_s = time.perf_counter() - began
        self._began += self._paused_s
        self._stepped += self._paused_s
        self._cpu_began += time.process_time()
        self._link_s += self._busy_s() if self._busy_s else 0.0

    def end_step(
        self,
        step: int,
        epoch: int,
        lr: float,
        result: tw.StepResult,
        is_logged: bool,
        is_measured: bool = False,
        targets: int = 0,
    ) -> None:
        """Record a step. With ``is_logged``, all ranks also read the links' counters; with
        ``is_measured``, the coding errors are recorded. ``targets`` counts those in the batches of
        all replicas."""
        self.take_over_if_leader()
        ended = time.perf_counter()
        self.step = step
        step_s = ended - self._began
        cpu_s = time.process_time() - self._cpu_began
        timers = self._collect_timers(ended - self._stepped)
        link_s = self._busy_s() - self._link_s if self._busy_s else 0.0
        is_last = result.stop or step == self._steps
        traced = self._trace.end_step(step, is_last)
        if traced:
            say(self._screen, f"trace: {traced}; open it at ui.perfetto.dev")
        before = self.clock.seconds_by_activity()
        self.clock.add_step(result.tokens, step_s, cpu_s, link_s, timers)
        processed = self._count_step_tokens(step, result.tokens / targets if targets else 1.0)
        self.clock.processed += processed
        if is_logged:
            self._traffic = gather_traffic(self._run)
            counted_bytes = self._traffic.total["sent_bytes"]
            self._timeline.step_bytes = counted_bytes / self.clock.steps
            self._sent = self._sent_before + counted_bytes * self._run.place.tensor_size
        self._timeline.add_step(step, before, self.clock.seconds_by_activity(), is_last)
        self.compute_s = timers["compute_s"]
        self.exchange_s = timers["exchange_s"]
        self.tokens += result.tokens
        if result.tokens and math.isfinite(result.loss):
            self.loss = result.loss
            self.metrics = result.metrics
        self._show_progress(step, epoch, result, is_logged)
        if self._paused_s:
            timers["probe_s"] = self._paused_s
        record = {
            "step": step,
            "epoch": epoch,
            "loss": result.loss,
            **result.metrics,
            "grad_norm": result.grad_norm,
            "lr": lr,
            self._unit: result.tokens,
            f"{self._unit}_per_s": processed / step_s,
            "step_ms": 1e3 * step_s,
            "timers_ms": {name.removesuffix("_s"): 1e3 * s for name, s in timers.items()},
        }
        if is_logged:
            record |= self._traffic_record()
            self.loggers.log(record, result.metrics)
            self._logged = (self.clock.processed, self.clock.step_s)
        if is_measured:
            record["fidelity"] = self._run.pipeline.fidelity_reports()
        self._write_record(record | self._report_replica_changes(step))

    def _traffic_record(self) -> dict[str, Any]:
        """Return the entries of a step's record that come from the links' counters."""
        counts = ("messages", "rested", "payload_bytes", "header_bytes")
        return {
            "links": [
                {name: link[name] for name in ("edge", "direction", *counts)}
                for link in self._traffic.links
            ],
            "exchanges": [
                {name: exchange[name] for name in ("rank", *counts)}
                for exchange in self._traffic.exchanges
            ],
            "traffic": self._traffic.total,
        }

    def _count_step_tokens(self, step: int, share: float) -> int:
        """Return the tokens without padding, or the images or texts, of all replicas in a step.

        ``share`` is the fraction of the step's targets that was trained on. It differs from 1 if a
        replica is lost or leaves out steps, and the result is then an estimate. So it is if each
        replica has its own data.
        """
        per_replica = next(per_replica for at, (_, per_replica) in self._batches if at == step)
        indices = torch.cat(per_replica)
        if self._run.config.data.own_targets:
            total = len(indices)
            indices = per_replica[self._run.place.data_shard]
            share *= total / len(indices)
        samples = self._run.samples.training
        count = samples.count_tokens(indices) if self._unit == "tokens" else len(indices)
        return round(share * count)

    def _report_replica_changes(self, step: int) -> dict[str, Any]:
        """Print this step's changes among replicas, and return them for the step's record."""
        replicas = self._run.replicas
        changes: dict[str, Any] = {}
        if replicas.round_steps:
            changes["round_steps"] = replicas.round_steps
        lines = []
        shares = replicas.exchange_shares
        if shares != self._last_shares:
            changes["gradients"] = shares
            lines.append(f"gradients {format_shares(shares)}")
        lost = [replica for replica in replicas.lost if replica not in self._lost]
        if lost:
            changes["lost_replicas"] = lost
            self._lost = replicas.lost
            lines += [f"replica {replica} has ended; the others go on" for replica in lost]
        if self._run.place.coordinator and len(replicas.members) != self._present:
            self._present = len(replicas.members)
            changes["replicas"] = self._present
            slots = self._run.config.parallel.data
            lines.append(f"{self._present} of {slots} replicas train, and share all samples")
        for line in lines:
            say(self._screen, f"step {step}: {line}")
        return changes

    def _collect_timers(self, after_s: float) -> dict[str, float]:
        """Return a step's seconds by activity; ``after_s`` have passed since the pipeline's
        step."""
        replicas = self._run.replicas
        exchange = replicas.take_timers()
        later = (
            exchange["wall_s"] if replicas.exchanges_after_step else exchange.get("united_s", 0.0)
        )
        timers = self._run.pipeline.take_timers() | {
            "optimizer_s": max(after_s, self._run.stopwatch.take()) - later,
            "exchange_s": exchange["wall_s"],
            "average_s": exchange["cpu_s"],
        }
        if "hidden_s" in exchange:
            timers["hidden_s"] = exchange["hidden_s"]
        if (
            self._run.tensor_shards is not None
        ):  # to the pipeline, their sums are a part of computing
            for name, seconds in self._run.tensor_shards.collective.timers.take().items():
                timers[name] += seconds
                timers["compute_s"] -= seconds
        return timers

    def record_validation(self, step: int, epoch: int, evaluation: Evaluation) -> None:
        """Record a validation with codecs on, after an epoch or ``train.eval_steps``."""
        self.last_validation = {step: evaluation}
        divergence = self._run.replicas.divergence
        suffix = "" if divergence is None else f"; replicas were {100 * divergence:.2g} % apart"
        if self._run.config.train.eval_steps:
            when = f"step {step}"
        else:
            when = f"epoch {epoch}/{self._run.epochs}"
        say(self._screen, Status(f"{when}: validation loss {evaluation}{suffix}"))
        record: dict[str, Any] = {"step": step, "epoch": epoch, "val_loss_codec": evaluation.loss}
        if divergence is not None:
            record["replicas_apart"] = divergence
        record |= {f"val_{name}_codec": value for name, value in evaluation.metrics.items()}
        if step != self._validated:  # A resumed run may repeat its last validation.
            self.loggers.log(record)
            self._write_record(record)

    def record_skipped_step(self, step: int, reason: str) -> None:
        """Count and record a step whose loss or gradient is not finite."""
        self.health.skipped += 1
        self.health.in_a_row += 1
        self._write_record({"step": step, "skipped": reason})

    def record_plan(self, step: int, plan: PlanConfig, text: str | None = None) -> None:
        """Record the plan of the steps after this one, and print ``text``."""
        self.plan = plan
        self._run_folder.update_info(plan=dataclasses.asdict(plan))
        if text is not None:
            say(self._screen, f"step {step}: {text}")
        self._write_record({"step": step, "plan": dataclasses.asdict(plan)})

    def record_probe(self, step: int, divergence: Mapping[str, Any]) -> None:
        """Record the harm that the links have done in a step."""
        self._write_record({"step": step, "probe": divergence})

    def record_depth(self, step: int, depth: int) -> None:
        """Record how many micro-batches the stages run ahead in the steps after this one."""
        if self.depth is None:  # later changes are small, and many
            say_detail(self._screen, f"from step {step + 1} stages run {depth} micro-batches ahead")
        self.depth = depth
        self._timeline.record_depth(step, depth)

    def record_checkpoint(self, step: int, nbytes: int, seconds: float) -> None:
        """Record a checkpoint: its bytes on all ranks, and the seconds that it took."""
        self.checkpoints.add(nbytes, seconds)
        self._write_record({"step": step, "checkpoint": {"bytes": nbytes, "seconds": seconds}})

    def flush(self) -> None:
        """Flush the records to disk."""
        if self._writer is not None:
            self._writer.sync()

    def state_dict(self) -> dict[str, Any]:
        """Return the state for ``load_state_dict``, as JSON values."""
        counts = {name: getattr(self.clock, name) for name in ("steps", "tokens", "processed")}
        state: dict[str, Any] = {
            "tokens": self.tokens,
            "loss": self.loss if math.isfinite(self.loss) else None,
            "health": vars(self.health),
            "clock": self.clock.seconds_by_activity() | counts,
            "sent": self._sent,
            "sent_before": self._sent_before,
        }
        if self.metrics:
            state["metrics"] = {n: x for n, x in self.metrics.items() if math.isfinite(x)}
        if self.best.step:
            state["best"] = vars(self.best)
        if self.link_harm.tokens:
            state["link_harm"] = vars(self.link_harm)
        if self.is_unvalidated:
            state["unvalidated"] = self.step
        return state

    @property
    def steps_ms(self) -> Tensor:
        """Milliseconds of each timed step, 1-D float64."""
        return torch.tensor(self.clock.steps_ms, dtype=torch.float64)

    def load_state_dict(self, state: Mapping[str, Any], steps_ms: Sequence[float]) -> None:
        """Restore the journal from ``state`` and ``steps_ms``."""
        self.tokens = state["tokens"]
        self.loss = math.nan if state["loss"] is None else state["loss"]
        self.health = _Health(**state["health"])
        self.metrics = state.get("metrics", {})
        self._sent = state.get("sent", 0)
        self._sent_before = state.get("sent_before", 0)
        self.best = Best(**state.get("best", {}))
        self.link_harm = LinkHarm(**state.get("link_harm", {}))
        self.is_unvalidated = state.get("unvalidated") == self.step
        self.clock = StepTimeTotals(**state["clock"], steps_ms=list(steps_ms))
        self._logged = (self.clock.processed, self.clock.step_s)

    def _show_progress(self, step: int, epoch: int, result: tw.StepResult, is_logged: bool) -> None:
        processed, seconds = self._logged
        recent = self.clock.steps_ms[-_RECENT:]
        progress = Progress(
            epoch=epoch,
            epochs=self._run.epochs,
            step=step,
            steps=self._steps,
            loss=result.loss,
            per_s=(self.clock.processed - processed) / (self.clock.step_s - seconds),
            unit=self._unit,
            sent=self._sent * self._run.place.replicas,  # Each sends about as much as this one.
            left_s=(self._steps - step) * statistics.fmean(recent) / 1e3,
            metrics=format_metrics(result.metrics),
            validation=next((x.loss for x in self.last_validation.values()), None),
        )
        self._live.show(str(progress), is_logged and self._should_print(step), progress)
        is_due = time.monotonic() > self._published_at + _PUBLISH_S
        if is_due and self._run_folder.local_rank == 0:
            self._published_at = time.monotonic()
            left = clock_text(progress.left_s)
            running.publish_progress(f"step {step}/{self._steps}, {left} left")

    def _write_record(self, record: dict[str, Any]) -> None:
        if self._writer is not None:
            self._writer.write(record)
