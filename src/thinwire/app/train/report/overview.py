"""The output of a run before its first step and after its last one."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch.distributed as dist
from rich.console import Console
from rich.table import Table

import thinwire as tw
from thinwire.app.config.config import BY_REPLICAS, CAUSAL, KINDS, Config, ConfigError
from thinwire.app.config.plans import forward_text
from thinwire.app.config.quantities import get_min_bytes, get_rate
from thinwire.app.planning.estimate.step_time import estimate_busy_share
from thinwire.app.planning.estimate.storage import (
    full_cache_warning,
    has_references,
    slow_disk_warning,
)
from thinwire.app.planning.resolve.choosing import build_sampler, can_skip_frozen
from thinwire.app.planning.resolve.traffic import tensor_parallel_codecs
from thinwire.app.runs.metrics import read_metrics
from thinwire.app.tasks.base import Data, Model
from thinwire.app.tasks.batches import Samples, Splits
from thinwire.app.tasks.microbatches import Microbatching, estimate_run_lengths
from thinwire.app.tasks.registry import task_of
from thinwire.app.train.report.details import format_shares
from thinwire.app.train.report.divergences import format_costs
from thinwire.app.train.report.metric_names import read_scores
from thinwire.app.train.report.opening import print_labelled
from thinwire.app.train.report.page import report
from thinwire.app.train.report.saving import is_step_traffic, sum_step_traffic
from thinwire.app.train.report.scores import format_scores
from thinwire.data_parallel.exchanges import SparseLoCo, exchange
from thinwire.network.tls.group import SealedGroup
from thinwire.utils import devices
from thinwire.utils.console.screen import console, is_verbose, say, say_detail, small_table
from thinwire.utils.console.words import Detail, counted, format_microbatches, listed, shell_line
from thinwire.utils.units import bytes_text

_MIN_VALIDATION_TOKENS = 1000  # With fewer, a difference may be chance.
_MIN_BUSY_SHARE = 0.6  # Stages that are busy for less of the time get a note.
_FILLING = 4  # So many micro-batches for each stage always keep them busier.
_FEW_ROUNDS = 30  # of SparseLoCo, which ends up to 0.13 above 4 bits after ten
_MAX_CODEC_GAP = 0.03  # nats that a model may lose with its codecs off before a note is shown
_LOSSLESS = {"raw:zstd": 4, "bf16:zstd": 2, "fp16:zstd": 2}  # bytes a value without zstd
_MAX_LEFT_OUT = 20
_MAX_CHARS = 300  # characters of a prompt or an answer
_MAX_CHARS_BRIEF = 130  # without --verbose; they fill two rows
_LARGE_SHARE = 0.05  # of all traffic, from which a kind of it is named
_FEW_STEPS = 20  # With fewer, a model hardly changes.
_MAX_VALIDATIONS = 8  # whose losses fill a row
_MAX_NOTES = 8  # on how files were read; thinwire data has all


def make_line_printer(config: Config, quiet: bool = False) -> Callable[[str], None]:
    """Return a function that prints a line on the run's console."""
    screen = console(config.json, quiet)
    return lambda line: say(screen, line)


def _format_model_data_notes(model: Model, data: Data) -> list[str]:
    """Return notes on how the model and the data are read, and on data that is left out."""
    lines: list[str] = []
    for text in (*model.notes, *data.notes[:_MAX_NOTES]):
        line = f"note: {text}"
        lines.append(Detail(line) if isinstance(text, Detail) else line)
    others = len(data.notes) - _MAX_NOTES
    if others > 0:
        lines.append(f"note: {others:,} more on how files were read: thinwire data {data.source}")
    lines += [f"left out: {item}" for item in data.left_out[:_MAX_LEFT_OUT]]
    others = len(data.left_out) - _MAX_LEFT_OUT
    if others > 0:
        lines.append(f"left out: {others:,} more, which thinwire data --json lists")
    if data.skipped and not data.left_out:
        reasons = ", ".join(f"{number:,} {reason}" for reason, number in data.skipped.items())
        lines.append(f"note: files skipped in {data.source}: {reasons}")
    return lines


def format_overview(
    config: Config, data: Data, samples: Splits, model: Model, steps: int
) -> list[str]:
    """Return the first lines of a run, which describe its model, data and links.

    Those are details which the screen has in other words, or which only say the usual.
    """
    pipeline = config.pipeline
    link = config.link
    task = task_of(config)
    noun = task.sample_noun
    training_samples = samples.training.epoch_size
    left_out = build_sampler(config, task, samples.training).num_dropped
    validated = f"{len(samples.validation):,}" if len(samples.validation) else "none"
    counts = [f"{counted(training_samples, noun)} to train", f"{validated} to validate"]
    if samples.test is not None:
        counts.append(f"{len(samples.test):,} to test")
    emulated = f"{link.rate}, {link.latency}, emulated"
    if get_rate(link) is None:
        emulated = "not emulated"
    carrier = "encrypted" if isinstance(dist.group.WORLD, SealedGroup) else link.transport
    layout = describe_layout(config)
    text: list[str] = [
        Detail(f"model: {model.num_parameters:,} parameters{model.adapter_summary} in {layout}"),
        Detail(f"{task.noun}: {data.description}, {listed(counts)}, sha256 {data.sha256[:12]}"),
        Detail(f"links: {carrier}, {emulated}{_describe_schemes(config, model)}"),
        Detail(
            f"training: {counted(steps, 'step')} of {counted(config.train.batch, noun)} on "
            f"{devices.kind_of('auto') if config.device == 'auto' else config.device}"
        ),
    ]
    if config.parallel.data > 1:
        text.append(Detail(describe_replicas(config)))
    if config.parallel.tensor > 1:
        text.append(_describe_tensor_parallel(config))
    if config.train.frozen:
        line = f"{text[-1]}; {model.frozen_summary} frozen"
        text[-1] = Detail(line) if isinstance(text[-1], Detail) else line
        variants = samples.training.variants
        recurs = 0 < variants * training_samples < steps * config.train.batch
        if recurs and can_skip_frozen(config, model) and not has_references(config.plan.forward):
            text.append(
                f"note: no frozen stage is skipped: {config.plan.forward} caches no samples"
            )
    if not samples.training.variants and has_references(config.plan.forward):
        text.append(
            f"note: {config.plan.forward} sees no sample twice, since each epoch has new "
            "variants of all; set --data.variants, as 4, or --forward tile"
        )
    if config.train.eval_steps and not len(samples.validation):
        text.append("note: --train.eval-steps has no effect, since nothing is held out")
    text += _format_model_data_notes(model, data)
    if left_out:
        text.append(
            f"note: each epoch leaves out {counted(left_out, noun)}, too few for "
            f"{counted(pipeline.microbatches, 'micro-batch')}, but not always the same"
        )
    idle_note = _idle_stages_note(config, samples.training, model)
    if idle_note:
        text.append(idle_note)
    return text


def _describe_schemes(config: Config, model: Model) -> str:
    """Return the clause on the schemes of a pipeline, which is empty for a single stage."""
    plan = config.plan
    if config.num_stages == 1:
        return ""
    forward = forward_text(plan)
    if side := model.find_side_tensor(range(config.num_stages - 1)):
        forward += f" and {side.name} in {side.choose_spec(plan.forward)}"
    edges = f"; edges {plan.edges}" if plan.edges else ""
    return f"; forward {forward}, backward {plan.backward}{edges}"


def _describe_tensor_parallel(config: Config) -> str:
    """Describe the tensor parallelism of a run, and its codecs."""
    forward, backward = tensor_parallel_codecs(config)
    text = (
        f"tensor: {config.parallel.tensor} processes share the matrices of a stage; sums "
        f"forward {forward}, backward {backward}"
    )
    if get_min_bytes(config):
        text += f", but raw below {get_min_bytes(config):,} bytes"
    return text


def few_rounds_warning(config: Config, steps: int) -> str | None:
    """Return a warning if a run ends before SparseLoCo has sent much of what it has learned."""
    every = config.parallel.sync_every
    if every is None or not isinstance(exchange(config.plan.gradients), SparseLoCo):
        return None
    rounds = math.ceil(steps / every)
    if rounds >= _FEW_ROUNDS:
        return None
    return (
        f"warning: sparseloco needs about {_FEW_ROUNDS} rounds to learn as well as 4 bits, "
        f"but this run has {rounds}; lower --parallel.sync-every, train longer, or leave "
        "--gradients out"
    )


def few_steps_warning(config: Config, samples: Splits, steps: int) -> str | None:
    """Return a warning if a run has very few steps, and the user has not asked for that."""
    train = config.train
    is_causal = KINDS[config.model.kind] == CAUSAL
    if steps >= _FEW_STEPS or train.steps is not None or train.quick:
        return None
    is_packed = is_causal and config.data.pack
    noun = "packed sample" if is_packed else task_of(config).sample_noun
    changes = []
    if is_packed:
        changes.append("set --data.pack false")
    if train.samples == samples.training.epoch_size:
        changes.append("raise --train.samples")
    if config.replica_batch > 1:
        changes.append("lower --train.batch")
    advice = "raise --train.epochs"
    if changes:
        advice = f"{', '.join(changes)} or {advice}"
    if is_causal and not train.examples:
        advice += "; thinwire finetune has defaults for fine-tuning"
    return (
        f"warning: this run has only {counted(steps, 'optimizer step')}, from "
        f"{counted(samples.training.epoch_size, noun)} in batches "
        f"of {train.batch:,} for {counted(train.epochs, 'epoch')}, so the model may learn little; "
        f"{advice}"
    )


def describe_layout(config: Config) -> str:
    """Describe the stages, processes and schedule of a resolved configuration."""
    pipeline = config.pipeline
    replicas = config.parallel.data
    processes = counted(config.ranks * config.parallel.tensor, "process")
    layout = f"{counted(config.num_stages, 'stage')} on {processes}"
    if replicas != 1:
        layout = f"{replicas} replicas, each of {layout}"
    microbatches = format_microbatches(pipeline.microbatches, pipeline.microbatch_tokens)
    return f"{layout}; {pipeline.schedule}, {microbatches}"


def _idle_stages_note(config: Config, samples: Samples, model: Model) -> str:
    """Return a line if the stages of a pipeline would mostly wait for each other."""
    if config.ranks == 1:
        return ""
    microbatching = Microbatching.from_config(config, model)
    extent = estimate_run_lengths(config, samples, model)
    tokens = microbatching.estimate_step_tokens(extent)
    if len(tokens) >= _FILLING * config.num_stages:
        return ""
    busy = estimate_busy_share(config, microbatching.sample_steps(extent))
    if busy >= _MIN_BUSY_SHARE:
        return ""
    # Each further micro-batch would need its own copy of a shared prefix.
    if len(tokens) == config.replica_batch or microbatching.estimate_prefix_saving(extent):
        remedy = "raise --train.batch"
    elif microbatching.tokens is None:
        remedy = "raise --pipeline.microbatches"
    else:
        remedy = "raise --train.batch, or lower --pipeline.microbatch-tokens"
    return (
        f"note: with {counted(len(tokens), 'micro-batch')} in a step, the stages are idle for "
        f"about {100 * (1 - busy):.0f} % of the time on any link; {remedy}"
    )


def describe_replicas(config: Config) -> str:
    """Describe how replicas split the data, and how they synchronize."""
    parallel = config.parallel
    every = config.parallel.sync_every
    if config.plan.gradients == BY_REPLICAS:
        averaged = f"as {config.train.optimizer} does"
    else:
        averaged = f"{exchange(config.plan.gradients).averages} in every step"
        if every is not None:
            averaged = f"their updates after every {counted(every, 'step')}"
        averaged += f", in {config.plan.gradients}"
        if parallel.overlap:
            averaged += f", during the next {counted(parallel.overlap, 'step')}"
        if parallel.sync_seconds:
            averaged += "; a slow one leaves out steps"
    noun = task_of(config).sample_noun
    is_redivided = [share for share, _ in config.sampled_replicas] != [*config.shares]
    sampling = "the same ones" if parallel.shards == "fixed" and not is_redivided else "any of them"
    shares = f"{counted(config.replica_batch, noun)} of a step each"
    if len({*config.shares}) > 1:
        shares = f"{listed([*map(str, config.shares)])} {noun}s of a step"
    return f"replicas: {shares}, {sampling} in all epochs; they average {averaged}"


def print_results(screen: Console, summary: Mapping[str, Any], folder: Path) -> None:
    """Print the results, the examples and the traffic at the end of a run."""
    screen.print()
    last = summary["train_loss"]
    if "val_loss_before" not in summary and last is not None:
        losses = (record["loss"] for record in read_metrics(folder) if record.get("loss"))
        first = next(losses, None)
        if first is not None:
            say(screen, f"training loss {first:.4f} in the first step, {last:.4f} in the last")
    if course := _describe_validations(folder, summary["config"]["train"]["eval_steps"]):
        say(screen, course)
    for describe in (format_results, format_costs, explain_exchange_choice, format_final_notes):
        for line in describe(summary):
            say(screen, line)
    for example in summary.get("examples", ()):
        _print_example(screen, example)
    if is_verbose():
        print_traffic(screen, summary["traffic"])
    elif summary["traffic"]["kinds"]:
        say(screen, f"traffic: {_describe_traffic(summary['traffic'])}")
    say_detail(screen, summary["bound"]["brief"])
    say(screen, f"report: {report.choose_page_path(folder)}")
    inspect_command = shell_line("thinwire", "inspect", str(folder))
    say_detail(screen, f"run folder: {folder}; details: {inspect_command}")
    config = summary["config"]
    if config["train"]["quick"] and config["model"]["kind"] == "gpt":
        line = "thinwire train --quick --compare --link.rate 10mbit"
        say(screen, f"to see how much time compression saves on a slow link: {line}")


def _describe_validations(folder: Path, eval_steps: int | None) -> str:
    """Return the line with the losses of a run's validations, or "" unless it had several."""
    records = (record for record in read_metrics(folder) if "val_loss_codec" in record)
    losses = [record["val_loss_codec"] for record in records if record["step"]]
    if len(losses) < 2:
        return ""
    texts = ["not finite" if loss is None else f"{loss:.4f}" for loss in losses]
    if len(texts) > _MAX_VALIDATIONS:  # The report has all.
        texts[1 : 2 - _MAX_VALIDATIONS] = ["…"]
    period = f"every {counted(eval_steps, 'step')}" if eval_steps else "by epoch"
    return f"validation losses {period}: {', '.join(texts)}"


def _print_example(screen: Console, example: Mapping[str, Any]) -> None:
    """Print a prompt with its answers. The expected one is left out if the model has given it."""
    names = filter(example.get, ("prompt", "expected", "before", "after"))
    texts = {name: " ".join(example[name].split()) for name in names}
    is_right = "after" in texts and texts["after"] == texts.get("expected")
    if is_right:
        del texts["expected"]
    limit = _MAX_CHARS if is_verbose() else _MAX_CHARS_BRIEF
    for name, whole in texts.items():
        text = f"{whole[:limit].rsplit(' ', 1)[0]} …" if len(whole) > limit else whole
        if name == "prompt" and example.get("trained"):
            text += " (from the training data)"
        if name == "after" and is_right:
            text += " (as expected)"
        print_labelled(screen, f"{name + ':':>9} ", text)


def _describe_traffic(total: Mapping[str, Any]) -> str:
    """Describe all traffic; the saving is that of the steps, without files and validation."""
    steps = sum_step_traffic(total)
    if not steps["sent_bytes"]:
        return bytes_text(total["sent_bytes"])
    others = [row for row in total["kinds"] if not is_step_traffic(row)]
    others.sort(key=lambda row: row["sent_bytes"], reverse=True)
    large = [row for row in others if row["sent_bytes"] >= _LARGE_SHARE * total["sent_bytes"]]
    if not large:  # The steps have sent nearly all.
        return f"training steps {_format_bytes_saved(steps)}"
    parts = [f"{row['kind']} {bytes_text(row['sent_bytes'])}" for row in large]
    parts.append(f"training steps {_format_bytes_saved(steps)}")
    return f"{bytes_text(total['sent_bytes'])} in all; {'; '.join(parts)}"


def _format_bytes_saved(total: Mapping[str, Any]) -> str:
    sent = total["sent_bytes"]
    plain = total["uncompressed_bytes"]
    if plain < 1.05 * sent:
        return bytes_text(sent)
    return f"{bytes_text(sent)} instead of {bytes_text(plain)}, {plain / sent:.1f}x fewer bytes"


def print_traffic(screen: Console, total: Mapping[str, Any]) -> None:
    """Print the bytes that compression has saved, and the table of all traffic."""
    if total["kinds"]:
        screen.print(f"traffic: {_describe_traffic(total)}", style="bold")
        screen.print(build_traffic_table(total))


def write_report(folder: Path, screen: Console) -> None:
    """Write a run's HTML report into its folder; a failure only prints a note."""
    page = report.choose_page_path(folder)
    try:
        report.write_html([folder], page)
    except ConfigError as error:
        say(screen, f"note: no report: {error}")
        return
    if page.name != report.REPORT:
        say(screen, report.describe_other_name(page))


def build_traffic_table(total: Mapping[str, Any]) -> Table:
    """Build a table of the sent and the uncompressed bytes for each kind of traffic."""
    table = small_table("What crossed the links", "sent", "uncompressed", "")
    unit, size = ("MB", 1e6) if total["sent_bytes"] < 1e10 else ("GB", 1e9)
    digits = 1 if total["sent_bytes"] >= 10 * size else 2
    for name, row in [*((row["kind"], row) for row in total["kinds"]), ("total", total)]:
        sent = row["sent_bytes"]
        uncompressed = row["uncompressed_bytes"]
        cells = [f"{count / size:,.{digits}f} {unit}" for count in (sent, uncompressed)]
        less = f"{uncompressed / sent:.1f}x less" if uncompressed >= 1.05 * sent else ""
        plain = cells[1] if uncompressed else "–"
        table.add_row(f"  {name}", cells[0], plain, less, style="bold" if row is total else "")
    return table


def format_results(summary: Mapping[str, Any]) -> list[str]:
    """Return a line for each split on which the run was evaluated."""
    lines = []
    for split, name in (("val", "validation"), ("test", "test")):
        if not _are_losses_finite(summary, split):
            lines.append(f"{name} loss is not finite for some of its samples")
        elif f"{split}_loss" in summary:
            exact = format_scores(read_scores(summary, split))
            coded = format_scores(read_scores(summary, split, "_codec"))
            suffix = "" if exact == coded else f"; over compressed links {coded}"
            before = summary.get(f"{split}_loss_before")
            if before is not None and suffix:  # That loss was measured with the codec on.
                suffix = f" (over compressed links, where it is now {coded})"
            if split == "val" and summary["validation"]["links"] == "compressed":
                suffix = " (the result over links of 6 bits; thinwire eval uses exact ones)"
            if before is None:
                lines.append(f"{name} loss {exact}{suffix}")
                continue
            lines.append(f"{name} loss {exact} after training, {before:.4f} before{suffix}")
    if "explanation" in summary:
        lines.append(summary["explanation"])
    return lines


def _are_losses_finite(summary: Mapping[str, Any], split: str) -> bool:
    """Return whether a split's losses are finite, if it has any; files have null for NaN."""
    losses = (summary.get(f"{split}_loss{codec}", 0) for codec in ("", "_codec"))
    return all(loss is not None and math.isfinite(loss) for loss in losses)


def format_final_notes(summary: Mapping[str, Any]) -> list[str]:
    """Return notes on the trained model, and on resources that the run lacked."""
    forward = summary["config"]["plan"]["forward"]
    adapted = sparse_codec_warning(forward) or codec_reliance_warning(summary)
    lines = [
        slow_disk_warning(summary["references"], summary["train_s"]),
        full_cache_warning(summary),
        first_visits_note(summary),
        slow_zstd_note(summary),
        adapted and f"note: {adapted}",
    ]
    if skipped := summary.get("skipped_steps"):
        lines.append(f"note: {counted(skipped, 'step')} skipped for numbers that were not finite")
    if lowest := summary.get("lowest_validation"):
        line = (
            f"the model is that of the last step, {summary['steps']}; the validation loss, on "
            f"{counted(lowest['samples'], 'sample')}, was lowest at step {lowest['step']}"
        )
        lines.append(Detail(line) if lowest["step"] == summary["steps"] else line)
    elif best := summary.get("best_step"):
        early = ""
        if summary["steps"] < summary["planned_steps"]:
            early = f"; stopped early after {summary['steps']}, by --train.early-stopping-patience"
        lines.append(f"the model is that of step {best}, the best in validation{early}")
    if merged := summary["config"]["plan"].get("merge"):
        lines.append(
            f"note: all figures, 'uncompressed' too, are with {merged} tokens merged away before "
            "each link; thinwire eval also reports the loss with all tokens"
        )
    apart = summary.get("replicas_apart")
    if apart is not None:
        lines.append(
            f"the model is the mean of its replicas, which ended {100 * apart:.2g} % apart"
        )
    saturation = summary.get("saturation")
    if saturation is not None:
        advice = "; a lower mu makes it wider" if saturation > 0.01 else ""
        lines.append(
            f"halp: {100 * saturation:.2g} % of all values met the end of the grid{advice}"
        )
    if lost := summary.get("lost_replicas"):
        lines.append(f"note: the run went on without replica {', '.join(map(str, lost))}")
    if steps := summary.get("replica_steps"):
        lines.append(f"steps that the replicas took: {', '.join(map(str, steps))}")
        if 2 * max(steps) < summary["steps"]:
            lines.append("note: even the fastest left out most; raise --parallel.sync-seconds")
    if hidden := summary.get("bound", {}).get("hidden_ms"):
        share = hidden / (hidden + summary["bound"]["exchange_ms"])
        lines.append(f"--parallel.overlap hid {100 * share:.0f} % of the exchanges' time")
    return [line for line in lines if line]


def explain_exchange_choice(summary: Mapping[str, Any]) -> list[str]:
    """Explain which exchange was chosen for replicas; empty if a setting determines it."""
    if not summary["exchanges"]:
        return []
    spec, shares, reason = map(summary["exchanges"][0].get, ("exchange", "shares", "reason"))
    reasons = [reason] if reason else []
    if "gradients" in summary["config"]["plan"]["auto"].split():
        reasons.insert(0, "the finest that makes steps no slower over this link")
    if not reasons:
        return []
    return [f"gradients: {format_shares(shares) if shares else spec}", f"why: {'; '.join(reasons)}"]


def sparse_codec_warning(forward: str) -> str | None:
    """Return a warning if the forward scheme has become a part of the model's function."""
    if forward == "off" or not tw.scheme(forward).sparse:
        return None
    return (
        f"the model was trained with {forward} between its stages, which is a part of what it "
        "computes: with the codec off it is another model. Use it as trained, or repair it "
        "with thinwire compensate."
    )


def codec_reliance_warning(summary: Mapping[str, Any]) -> str | None:
    """Return a warning if the model is better with its codecs than without them."""
    if not _are_losses_finite(summary, "val"):
        return None
    lost = float(summary.get("val_loss", 0) - summary.get("val_loss_codec", 0))
    if lost < _MAX_CODEC_GAP:
        return None
    if summary["data"].get("validation_tokens", _MIN_VALIDATION_TOKENS) < _MIN_VALIDATION_TOKENS:
        return None
    return (
        f"the model has adapted to its codecs: exported, its loss is {lost:.2f} higher than as "
        "trained; a finer --forward, as int8 or bf16, keeps the two alike"
    )


def first_visits_note(summary: Mapping[str, Any]) -> str | None:
    """Return a note if a scheme that sends changes has sent only first visits so far."""
    kinds = [link["kinds"].keys() for link in summary["links"]]
    changes = any(k & {"change", "second", "reseed"} for k in kinds)
    has_skipped = any(link["rested"] for link in summary["links"])
    if not any("first" in k for k in kinds) or changes or has_skipped:
        return None
    return (
        "note: no sample was visited twice since the links began to cache, so only first "
        "visits were sent; traffic and speed of later epochs are not shown here"
    )


def slow_zstd_note(summary: Mapping[str, Any]) -> str | None:
    """Return a note if lossless coding took longer than sending the saved bytes would have."""
    sent = 0
    saved = 0
    for link in (*summary["links"], *summary["exchanges"], *summary.get("tensor", ())):
        sent += link["payload_bytes"]
        width = _LOSSLESS.get(link.get("exchange", link["codec"]))
        if width:
            saved += width * link["values"] - link["payload_bytes"]
    if not saved:
        return None
    saved_ms = summary["bound"]["link_ms"] * saved / sent
    codec_ms = summary["bound"]["codec_ms"]
    if saved_ms >= codec_ms:
        return None
    return (
        f"note: zstd does not pay on this link: coding takes {codec_ms:.1f} ms a step, and saves "
        f"{saved_ms:.1f} ms of sending; leave :zstd out"
    )
