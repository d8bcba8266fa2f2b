"""Build the content of a run's page as JSON values; all numbers are formatted here."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.config.spelling import CONFIG_FILE, read_tables
from thinwire.app.runs import migration, stored_scores
from thinwire.app.runs.metrics import replace_non_finite
from thinwire.app.runs.migration import RUN_FILE
from thinwire.app.runs.migration.summaries import add_validation_digests
from thinwire.app.runs.run_exports import find_run, has_file
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.train.report.divergences import format_kl
from thinwire.app.train.report.metric_names import is_share, read_scores
from thinwire.app.train.report.page.history import PARSE_ERRORS, History, format_plan
from thinwire.app.train.report.page.status import describe_status, has_ended_early, list_commands
from thinwire.app.train.report.saving import sum_step_traffic
from thinwire.utils.console.errors import ConfigError, blame

_DIRECTIONS = {"forward": "{0} → {1}, activations", "backward": "{1} → {0}, gradients"}
#: A run that continues an adapter has these from it, unless they are typed.
_OF_ADAPTER = ("lora.", "model.path", "model.kind", "model.commit", "model.revision")
_OF_ADAPTER_DATA = ("data.classes", "data.chat_template", "data.system", "data.thinking")


class Runs:
    """A list of run folders; any other folder stands for the runs inside it.

    Args:
        folders: The folders that the user has named.
        may_be_absent: Whether their runs may still come, or have been moved, as under ``watch``.

    Attributes:
        skipped: Why folders, or scores, were left out at the last reading.
    """

    def __init__(self, folders: Sequence[Path], may_be_absent: bool = False) -> None:
        self._folders = [*map(find_run, folders)]
        self._may_be_absent = may_be_absent
        self._histories: dict[Path, History] = {}
        self.skipped: list[str] = []

    def read_all(self) -> list[dict[str, Any]]:
        """Return each readable run as it stands now, the oldest first.

        Raises:
            ConfigError: Unless runs may be absent, a folder has none, or none is readable.
        """
        self.skipped = []
        runs = (run for parent in self._folders for run in self._find_runs(parent))
        pages = {}
        errors = []
        for folder in dict.fromkeys(run.absolute() for run in runs):
            try:
                pages[folder] = self._read_run(folder)
            except ConfigError as error:
                errors.append(error)
        self.skipped += map(str, errors)
        if not pages:
            if self._may_be_absent:
                return []
            raise errors[0]

        common = os.path.commonpath([folder.parent for folder in pages])
        for folder, page in pages.items():
            page["name"] = str(folder.relative_to(common))
            if not page.pop("has_intact_scores"):
                self.skipped.append(f"damaged lines of {page['name']}/{stored_scores.SCORES}")
        ordered = sorted(pages.values(), key=lambda page: page["started"])
        add_validation_digests([page["summary"] for page in ordered])
        return ordered

    def _find_runs(self, folder: Path) -> list[Path]:
        """Return the run in ``folder``, or else the runs in its subfolders."""
        if has_file(folder, CONFIG_FILE):
            return _expand_compared_runs(folder)
        children = []
        with contextlib.suppress(OSError):  # It may be moved at this moment.
            children = sorted(filter(os.path.isdir, folder.glob("[!.]*")))
        runs = []
        for child in children:
            if _is_run(child):
                runs += _expand_compared_runs(child)
            else:
                self.skipped.append(f"{child} is no run")
        if runs:
            return runs
        if not self._may_be_absent or os.path.isfile(folder):  # noqa: PTH113  The name may be long.
            raise ConfigError(
                f"{folder} is no run folder: it has no config.toml, and no readable run inside"
            )
        self.skipped.append(f"{folder} has no run now; it is shown as soon as it has one")
        return []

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
    has_ended = not summary and has_ended_early(folder, history, run_info)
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
        "state": describe_status(folder, history, run_info, summary, has_ended),
        "commands": list_commands(folder, summary, has_ended),
        "layout": _describe_layout(settings, run_info),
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
        "is_validation_compressed": _is_validation_compressed(settings, history, summary),
        "times": history.times,
        "link_ms": _get_estimated_link_ms(settings, summary),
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


def _describe_layout(settings: Mapping[str, str], run_info: RunInfo) -> dict[str, str]:
    """Return the machines, replicas, stages and codecs of a run, by the names of their settings.

    A codec is "none" if the run has no link for it.
    """
    hosts = {rank["host"] for rank in run_info.machines.get("ranks", ())}
    layout = {"machines": settings.get("machines", str(len(hosts) or 1))}  # torchrun sets none.
    for name in ("parallel.data", "pipeline.stages", "parallel.tensor"):
        layout[name] = settings.get(name, "1")
    counts = {"forward": "pipeline.stages", "backward": "pipeline.stages"}
    for direction, count in (counts | {"gradients": "parallel.data"}).items():
        codec = settings.get(f"plan.{direction}", "none")
        if direction in settings.get("plan.auto", "").split():  # It is chosen during the run.
            codec = run_info.plan.get(direction, codec)
        layout[f"plan.{direction}"] = "none" if layout[count] == "1" else codec
    return layout


def _is_validation_compressed(
    settings: Mapping[str, str], history: History, summary: Mapping[str, Any]
) -> bool:
    """Return whether any validation in a run's charts was taken over compressed links."""
    has_codec = settings.get("plan.forward") not in ("raw", "off") or "plan.edges" in settings
    has_stages = settings.get("pipeline.stages", "1") != "1"
    if not (has_stages and has_codec) and settings.get("parallel.tensor", "1") == "1":
        return False
    if any(step != summary.get("steps") for step, _ in history.validation):
        return True
    # The last validation may have had other links than the training.
    last = summary.get("validation", {})
    return bool(last.get("passes") == 2 or last.get("links") == "compressed")


def _get_estimated_link_ms(settings: Mapping[str, str], summary: Mapping[str, Any]) -> float | None:
    """Return a complete run's time on real links, or None if the chart has measured times.

    This estimate knows all steps and replicas, so it replaces those that were made on the way.
    """
    is_emulated = settings.get("link.rate", "none") != "none"
    link_ms: float | None = None if is_emulated else summary.get("bound", {}).get("link_ms")
    return link_ms


def _headline_figures(metrics: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    traffic = metrics.get("traffic")
    if traffic and traffic["sent_bytes"]:
        sent, _, ratio = _format_traffic(sum_step_traffic(traffic))
        if ratio:
            yield ratio, f"fewer bytes in training steps, which sent {sent}"
        else:
            yield _format_bytes(traffic["sent_bytes"]), "sent in all"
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
            for how, value in _label_values(summary, split, score).items():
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


def _label_values(summary: Mapping[str, Any], split: str, score: str) -> dict[str, float | None]:
    """Return the values of a score by the words that say how each was taken."""
    name = f"{split}_{score}"
    values = {" before training": summary.get(f"{name}_before"), "": summary[name]}
    # After a pass over exact links, the summary only repeats the score under the codec's name.
    is_compressed = split == "val" and summary["validation"]["links"] == "compressed"
    if is_compressed or summary.get(f"{name}_codec") != summary[name]:
        values[", compressed links"] = summary.get(f"{name}_codec")
    return values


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
