"""The results of a study's finished runs: one line of JSON each in ``results.jsonl``."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, NotRequired, TypedDict

import msgspec

from thinwire.app.runs.metrics import read_metrics
from thinwire.app.tools.study.grid import StudyCase

RESULTS = "results.jsonl"
EXCHANGE = "exchange"  # the direction of traffic to other replicas
Result = Mapping[str, Any]

_LINK = (
    *("edge", "direction", "codec", "payload_bytes", "header_bytes", "values", "bits_per_value"),
    *("steady_bits_per_value", "gain_db"),
)

_Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 53)]
_Finite = Annotated[float, msgspec.Meta(gt=-1e100, lt=1e100)]  # Sums of squares stay finite.


class _Score(TypedDict):
    split: str
    codec: str
    loss: _Finite
    accuracy: NotRequired[_Finite]


class _Link(TypedDict):
    direction: str
    payload_bytes: _Count
    header_bytes: _Count
    values: _Count


class _Point(TypedDict):
    step: _Count
    val_loss_codec: _Finite
    bytes: dict[str, _Count]


class _FailedRun(TypedDict):
    key: str
    seed: _Count
    failed: str


class _CompleteRun(TypedDict):
    """The keys of a result that the tables need."""

    key: str
    seed: _Count
    scores: Annotated[list[_Score], msgspec.Meta(min_length=1)]
    links: list[_Link]
    curve: Annotated[list[_Point], msgspec.Meta(min_length=1)]
    compute_ms: _Finite
    stages: Annotated[int, msgspec.Meta(ge=1, lt=1 << 53)]
    microbatches: Annotated[int, msgspec.Meta(ge=1, lt=1 << 53)]


def load(folder: Path) -> dict[str, Result]:
    """Return the results in a study's folder by their case's key.

    Incomplete or invalid lines are ignored, and their runs repeated.
    """
    file = folder / RESULTS
    results: dict[str, Result] = {}
    for line in file.read_bytes().splitlines() if file.exists() else []:
        with contextlib.suppress(ValueError, RecursionError):
            result = msgspec.convert(json.loads(line), dict[str, Any])
            msgspec.convert(result, _FailedRun if "failed" in result else _CompleteRun)
            results[result["key"]] = result
    return results


def append(folder: Path, result: Result) -> None:
    """Append one result, on a new line even if the last one is incomplete."""
    file = folder / RESULTS
    begun = file.exists() and not file.read_bytes().endswith(b"\n") and file.stat().st_size > 0
    with file.open("a", encoding="utf-8") as out:
        line = json.dumps(result) + "\n"
        out.write("\n" + line if begun else line)


def from_run(
    case: StudyCase, run: Path, summary: Mapping[str, Any], more: Iterable[Mapping[str, Any]]
) -> dict[str, Any]:
    """Return the result of a complete run; ``more``: scores beyond those in its summary."""
    config = summary["config"]
    return {
        **_identify(case),
        "scores": [*scores(summary), *map(dict, more)],
        "train_loss": summary["train_loss"],
        "links": [{name: link[name] for name in _LINK} for link in _first_replica(summary)],
        "curve": curve(read_metrics(run), summary),
        "compute_ms": summary["bound"]["compute_ms"],
        "stages": config["pipeline"]["stages"],
        "microbatches": config["pipeline"]["microbatches"],
        "steps": summary["steps"],
        "epochs": summary["epochs"],
        "parameters": summary["parameters"],
        "data": summary["data"],
        "versions": summary["versions"],
    }


def scores(summary: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return a run's scores with the codec off and on, on the test split if there is one."""
    split = get_split(summary)
    scores = []
    for codec, ending in (("off", ""), ("as-trained", "_codec")):
        score = {"split": split, "codec": codec, "loss": summary[f"{split}_loss{ending}"]}
        if f"{split}_accuracy{ending}" in summary:
            score["accuracy"] = summary[f"{split}_accuracy{ending}"]
        scores.append(score)
    return scores


def get_split(summary: Mapping[str, Any]) -> str:
    """Return the split on which final scores were computed."""
    return "test" if "test_loss" in summary else "val"


def from_failure(case: StudyCase, reason: str) -> dict[str, Any]:
    """Return the result of a run that failed, for example with a non-finite loss."""
    return {**_identify(case), "failed": reason}


def _identify(case: StudyCase) -> dict[str, Any]:
    return {
        "key": case.key,
        "plan": case.plan.name,
        "seed": case.seed,
        "lr": case.lr,
        "settings": dict(case.settings),
    }


def curve(records: Sequence[Mapping[str, Any]], summary: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the state of a run after each epoch.

    That is its step, the validation loss with the codec on, and the bytes sent so far on each link,
    by ``edge direction``.
    """
    sent: dict[int, dict[str, int]] = {}
    points = []
    for entry in records:
        if "links" in entry:
            sent[entry["step"]] = _bytes(entry["links"] + _named_alike(entry["exchanges"]))
        if entry.get("val_loss_codec") is not None and entry["step"] in sent:
            points.append(_point(entry["step"], entry["val_loss_codec"], sent[entry["step"]]))
    last = _point(summary["steps"], summary["val_loss_codec"], _bytes(_first_replica(summary)))
    return [*points, last]


def _first_replica(summary: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the first replica's links, and the traffic of its ranks with other replicas."""
    links = [entry for entry in summary["links"] if not entry["replica"]]
    return links + _named_alike(entry for entry in summary["exchanges"] if not entry["replica"])


def _named_alike(exchanges: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return exchanges in the format of links, with the rank as the edge."""
    return [{**entry, "edge": entry["rank"], "direction": EXCHANGE} for entry in exchanges]


def _point(step: int, loss: float, sent: Mapping[str, int]) -> dict[str, Any]:
    return {"step": step, "val_loss_codec": loss, "bytes": dict(sent)}


def _bytes(links: Iterable[Mapping[str, Any]]) -> dict[str, int]:
    return {
        f"{link['edge']} {link['direction']}": link["payload_bytes"] + link["header_bytes"]
        for link in links
    }
