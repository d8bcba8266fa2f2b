"""Build the content of a run's page as JSON values; all numbers are formatted here."""

from __future__ import annotations

import dataclasses
import json
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.config.spelling import CONFIG_FILE, read_tables
from thinwire.app.runs import migration, stored_scores
from thinwire.app.runs.metrics import replace_non_finite
from thinwire.app.runs.migration import RUN_FILE
from thinwire.app.runs.migration.summaries import add_validation_digests
from thinwire.app.runs.run_exports import find_run
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.train.report.divergences import format_kl
from thinwire.app.train.report.metric_names import is_share, read_scores
from thinwire.app.train.report.page.history import PARSE_ERRORS, History, format_plan
from thinwire.utils.console.bar import clock_text
from thinwire.utils.console.errors import ConfigError, blame
from thinwire.utils.console.words import counted

_DIRECTIONS = {"forward": "{0} → {1}, activations", "backward": "{1} → {0}, gradients"}
_SUFFIX_LABELS = {"_before": " before training", "": "", "_codec": ", compressed links"}
#: A run that continues an adapter has these from it, unless they are typed.
_OF_ADAPTER = ("lora.", "model.path", "model.kind", "model.commit", "model.revision")
_OF_ADAPTER_DATA = ("data.classes", "data.chat_template", "data.system", "data.thinking")


class Runs:
    """A list of run folders; any other folder stands for the runs inside it.

    Attributes:
        skipped: Why folders inside those, or scores, were left out at the last reading.
    """

    def __init__(self, folders: Sequence[Path]) -> None:
        self._folders = [*map(find_run, folders)]
        self._histories: dict[Path, History] = {}
        self.skipped: list[str] = []

    def read_all(self) -> list[dict[str, Any]]:
        """Return each run as it stands now, the oldest first. Raises ConfigError."""
        self.skipped = []
        runs = (run for parent in self._folders for run in self._find_runs(parent))
        folders = [*dict.fromkeys(run.absolute() for run in runs)]
        common = os.path.commonpath([folder.parent for folder in folders])
        pages: list[dict[str, Any]] = [
            self._read_run(folder) | {"name": str(folder.relative_to(common))} for folder in folders
        ]
        pages.sort(key=lambda page: page["started"])
        add_validation_digests([page["summary"] for page in pages])
        for page in pages:
            if not page.pop("has_intact_scores"):
                self.skipped.append(f"damaged lines of {page['name']}/{stored_scores.SCORES}")
        return pages

    def _find_runs(self, folder: Path) -> list[Path]:
        """Return the run in ``folder``, or else the readable runs in its subfolders."""
        if (folder / CONFIG_FILE).is_file():
            return _expand_compared_runs(folder)
        runs = []
        for child in sorted(filter(os.path.isdir, folder.glob("[!.]*"))):
            if not _is_run(child):
                self.skipped.append(f"{child} is no run")
                continue
            for run in _expand_compared_runs(child):
                try:
                    self._read_run(run.absolute())
                except ConfigError as error:
                    self.skipped.append(str(error))
                else:
                    runs.append(run)
        if not runs:
            raise ConfigError(
                f"{folder} is no run folder: it has no config.toml, and no readable run inside"
            )
        return runs

    def _read_run(self, folder: Path) -> dict[str, Any]:
        if folder not in self._histories or self._histories[folder].is_rewritten:
            self._histories[folder] = History(folder)
        with blame(f"can't read the run {folder}", OSError, ArithmeticError, *PARSE_ERRORS):
            self._histories[folder].read_new_records()
            return _build_page_data(folder, self._histories[folder])


def _is_run(folder: Path) -> bool:
    """Return whether ``folder`` is a run's. Other programs have a ``config.toml`` too."""
    try:
        if (folder / CONFIG_FILE).is_file() and (folder / RUN_FILE).is_file():
            return True
        return {"model", "plan", "pipeline"} <= read_tables(folder / CONFIG_FILE).keys()
    except (OSError, ValueError):
        return False


def _expand_compared_runs(folder: Path) -> list[Path]:
    compared = [folder / name for name in ("compressed", "fp32", "bf16")]
    return [run for run in compared if (run / CONFIG_FILE).is_file()] or [folder]


def _read_summary(folder: Path) -> dict[str, Any]:
    try:
        return dict(replace_non_finite(StoredRun(folder).read_summary()))
    except FileNotFoundError:
        return {}
    except ValueError:
        raise ValueError("summary.json is damaged") from None


def _build_page_data(folder: Path, history: History) -> dict[str, Any]:
    summary = _read_summary(folder)
    # The run of a script has no such file.
    run_info = RunInfo.read(folder, is_strict=False) if (folder / RUN_FILE).exists() else RunInfo()
    metrics = history.latest | summary
    settings = dict(_format_settings(migration.read_settings(folder)))
    plan = run_info.plan
    if settings.get("pipeline.stages") == "1":
        plan = {"gradients": plan.get("gradients")}
    events = history.events
    if "plan" not in history.latest:
        events = [(0, format_plan(plan)), *events]
    traffic = metrics.get("traffic")
    kinds = [*traffic["kinds"], traffic | {"kind": "total"}] if traffic else []
    if not any(kind["sent_bytes"] for kind in kinds):
        kinds = []
    scores = [(f"{s['loss']:.4f}", f"loss, {name}") for name, s in run_info.scores.items()]
    stored, is_intact = stored_scores.read_scores(folder)
    # The run of a script does not record its start, so its oldest file stands for that.
    started = run_info.started or min(path.lstat().st_mtime for path in folder.glob("[!.]*"))
    return {
        "started": started,
        "step": run_info.result_step,
        "planned_steps": run_info.steps,
        "continues": _find_parent(settings),
        "records": run_info.records,
        "options": _list_options(run_info),
        "scores": [*map(dataclasses.asdict, stored)],
        "has_intact_scores": is_intact,
        "state": _describe_status(folder, history, run_info, summary),
        "val_loss": metrics.get("val_loss", metrics.get("val_loss_codec")),
        "headline": [*_headline_figures(metrics), *scores],
        "results": dict(_result_rows(summary)),
        "bound": summary.get("bound", {}).get("sentence", ""),
        "machines": [*_machine_rows(run_info, summary)],
        "network": _describe_network(run_info.machines),
        "interruptions": [
            [str(entry[name]) for name in ("step", "time", "cause")]
            for entry in run_info.interruptions
        ],
        "examples": [
            [str(entry.get(name) or "–") for name in ("prompt", "expected", "before", "after")]
            + ["training" if entry.get("trained") else "validation"]
            for entry in summary.get("examples", ())
        ],
        "points": history.points,
        "width": history.width,
        "sent": history.sent,
        "validation": history.validation,
        "times": history.times,
        "kinds": [[kind["kind"], *_format_traffic(kind)] for kind in kinds],
        "links": [*_link_rows(metrics, plan, settings.get("parallel.data", "1") != "1")],
        "events": sorted(event for event in events if event[1])[-200:],
        "settings": settings,
        "versions": metrics.get("versions", {}),
        "summary": summary,
    }


def _find_parent(settings: Mapping[str, str]) -> str:
    """Return the name of the run or the adapter that a run has trained further, or else ""."""
    adapter = settings.get("lora.adapter", "")
    source = Path(adapter or settings.get("model.path", ""))
    # The folder of that run may have moved.
    is_in_run = source.name in ("adapter", "export") or os.path.isfile(source.parent / RUN_FILE)  # noqa: PTH113
    return source.parent.name if source.is_absolute() and is_in_run else adapter


def _list_options(run_info: RunInfo) -> dict[str, str] | None:
    """Return the settings that the user has written, or None if the run has not recorded them."""
    given = run_info.given
    if given is None:
        return None
    if given.get("lora.adapter"):
        derived = [name for name in given if name.startswith((*_OF_ADAPTER, *_OF_ADAPTER_DATA))]
        given = given.drop({*derived} - {*given.typed})
    options = dict(_format_settings(given))
    return options | ({} if given.arrange in ("none", "auto") else {"arrange": given.arrange})


def _machine_rows(run_info: RunInfo, summary: Mapping[str, Any]) -> Iterator[list[str]]:
    """Yield each rank's machine, device, layers, memory and busy share."""
    ranks = run_info.machines.get("ranks", [])
    # A run in progress has no summary, and that of one that has lost replicas lacks ranks.
    is_measured = len(summary.get("busy", ())) == len(summary.get("memory", ())) == len(ranks)
    for number, rank in enumerate(ranks):
        peak = None
        busy = "–"
        if is_measured:
            peak_key = "ram_peak" if rank["device"] == "cpu" else "device_peak"
            peak = summary["memory"][number][peak_key]
            busy = f"{100 * summary['busy'][number]:.0f} %"
        sizes = [
            _format_bytes(size) if size else "–" for size in (rank["capacity"], rank["need"], peak)
        ]
        device = str(rank["device"])
        if device != "cpu":
            device += f" in {rank['dtype']}"
        yield [str(rank["host"]), device, str(rank["layers"]), *sizes, busy]


def _describe_network(machines: Mapping[str, Any]) -> str:
    if machines.get("latency") is None:
        return ""
    text = f"The measured latency is {1e3 * machines['latency']:.1f} ms one way"
    if machines["is_relayed"]:
        text += ", through the relay"
    if machines["bandwidth"]:
        text += f", and the slowest link carries {machines['bandwidth'] / 1e6:,.1f} Mbit/s"
    return f"{text}."


def _format_settings(settings: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for name, value in settings.items():
        if value is None:
            yield name, "none"
        elif value not in ("", (), []):
            yield name, value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _describe_status(
    folder: Path, history: History, run_info: RunInfo, summary: Mapping[str, Any]
) -> str:
    if "script" in summary:
        return f"complete: {' '.join(summary['script'])} in {clock_text(summary['train_s'])}"
    if summary:
        steps = summary["steps"]
        best = summary.get("best_step")
        how = "stopped early" if steps < summary.get("planned_steps", 0) else "complete"
        suffix = f"; the model is that of step {best:,}" if best and best != steps else ""
        return f"{how}: {counted(steps, 'step')} in {clock_text(summary['train_s'])}{suffix}"
    if not history.points and run_info.compensated:
        return f"trained with {run_info.compensated} in another folder, and compensated"
    if not history.points:
        return "no step is recorded here yet; of several machines, the first keeps the records"
    step, seconds, _ = history.points[-1]
    steps = run_info.steps
    where = f"step {step:,} of {steps or step:,}"
    if history.latest.get("stopped"):
        return f"stopped at {where}"
    idle = time.time() - (folder / "metrics.jsonl").stat().st_mtime
    if idle > 30 + 10 * seconds / step:
        return f"{where}; no step for {clock_text(idle)}"
    return f"{where}, {clock_text(max(0, (steps or step) - step) * seconds / step)} left"


def _headline_figures(metrics: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    traffic = metrics.get("traffic")
    if traffic and traffic["sent_bytes"]:
        sent, _, ratio = _format_traffic(traffic)
        yield (ratio, f"fewer bytes; {sent} sent") if ratio else (sent, "sent")
    for name, label in (("val_loss", "validation loss"), ("loss", "training loss")):
        if metrics.get(name) is not None:
            before = metrics.get(f"{name}_before")
            caption = label if before is None else f"{label}; {before:.4f} before"
            yield f"{metrics[name]:.4f}", caption
            break
    if milliseconds := metrics.get("step_ms_median", metrics.get("step_ms")):
        caption = "a step, median" if "step_ms_median" in metrics else "a step"
        yield f"{milliseconds:,.0f} ms", caption
    for name, rate in metrics.items():
        if name.endswith("_per_s") and rate:
            digits = 1 if rate < 10 else 0
            yield f"{rate:,.{digits}f}", f"{name.removesuffix('_per_s')} a second"


def _result_rows(summary: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for split, title in (("val", "validation"), ("test", "test"), ("train", "last training")):
        for score in read_scores(summary, split):
            form = "{:.4f}" if score == "loss" else "{:.2%}" if is_share(score) else "{:.4g}"
            for suffix, how in _SUFFIX_LABELS.items():
                value = summary.get(f"{split}_{score}{suffix}")
                if value is not None:
                    yield f"{title} {score}{how}", form.format(value)
    if links := summary.get("link_divergence"):
        yield "KL divergence, links", format_kl(links["kl"])
    if base := summary.get("base_divergence"):
        yield f"KL divergence, {base['dtype']} weights", format_kl(base["kl"])
    for direction, bits in summary.get("bits_per_value", {}).items():
        if bits is not None:
            yield f"bits a value, {direction}", f"{bits:.2f}"
    for name in ("steps", "best_step", "epochs", "parameters"):
        if name in summary:
            yield name.replace("_", " "), f"{summary[name]:,}"


def _format_traffic(traffic: Mapping[str, Any]) -> tuple[str, str, str]:
    sent = traffic["sent_bytes"]
    plain = traffic["uncompressed_bytes"]
    return (
        _format_bytes(sent),
        _format_bytes(plain) if plain else "–",
        f"{plain / sent:.1f}×" if plain >= 1.05 * sent > 0 else "",
    )


def _format_bytes(nbytes: float) -> str:
    if nbytes >= 1e9:
        return f"{nbytes / 1e9:,.2f} GB"
    if nbytes >= 1e6:
        return f"{nbytes / 1e6:,.2f} MB"
    return f"{nbytes / 1e3:,.2f} kB"


def _link_rows(
    metrics: Mapping[str, Any], plan: Mapping[str, Any], has_replicas: bool
) -> Iterator[list[str]]:
    links = [*metrics.get("links", ()), *metrics.get("exchanges", ()), *metrics.get("tensor", ())]
    for link in links:
        direction = link.get("direction", "exchange")
        bits = link.get("bits_per_value")
        name = f"rank {link['rank']}, {direction}" if "rank" in link else direction
        if direction in _DIRECTIONS:
            name = _DIRECTIONS[direction].format(link["edge"], link["edge"] + 1)
            if has_replicas:
                name = f"replica {link.get('replica', 0)}: {name}"
        usual = (
            "–" if plan.get("edges") else plan.get(direction.replace("exchange", "gradients"), "–")
        )
        sent = link.get("sent_bytes", link["payload_bytes"] + link["header_bytes"])
        codec = link.get("exchange", link.get("codec", usual))
        yield [name, codec, f"{bits:.2f}" if bits else "–", _format_bytes(sent)]
        kinds = link.get("kinds", {})
        if len(kinds) > 1:
            for kind, counts in kinds.items():
                nbytes = counts["payload_bytes"] + counts["header_bytes"]
                yield [f"\N{EM SPACE}of kind {kind}", "", "", _format_bytes(nbytes)]
