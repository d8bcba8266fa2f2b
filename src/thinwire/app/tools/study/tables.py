"""A study's findings as one JSON document, and as tables in Markdown and LaTeX."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from thinwire.app.tools.study import slow_link
from thinwire.app.tools.study.grid import Grid, StudyPlan
from thinwire.app.tools.study.paired import Difference, paired
from thinwire.app.tools.study.results import EXCHANGE, Result
from thinwire.utils.console.words import printable
from thinwire.utils.units import parse_rate

_WAYS = "forward", "backward"
_MARGIN = 1.01  # the default target relative to the baseline's loss
Best = Mapping[str, float | None]


def document(grid: Grid, results: Mapping[str, Result], best: Best) -> dict[str, Any]:
    """Return a study's findings as JSON values; ``best``: the learning rate of each plan."""
    finals = {plan.name: final_results(grid, plan, results, best) for plan in grid.plans}
    baseline_runs = finals[grid.baseline]
    losses = [result["curve"][-1]["val_loss_codec"] for result in baseline_runs]
    target = grid.target or (_MARGIN * statistics.fmean(losses) if losses else None)
    equal_bytes = min(
        (_bytes(run_result) for runs in finals.values() for run_result in runs), default=0
    )
    return {
        "title": grid.title,
        "baseline": grid.baseline,
        "seeds": grid.seeds,
        "settings": dict(grid.settings),
        "split": next((s["split"] for runs in finals.values() for s in _scores(runs)), None),
        "target": target,
        "equal_bytes": equal_bytes,
        "rates": list(grid.rates),
        "deviations": list(grid.deviations),
        "not_run": grid.not_run,
        "plans": [
            {
                "name": plan.name,
                "lr": best.get(plan.name),
                **_facts(finals[plan.name], baseline_runs, equal_bytes),
                "seconds_to_target": {
                    rate: _mean(
                        slow_link.seconds_to(r, parse_rate(rate) or 0.0, target or 0.0)
                        for r in finals[plan.name]
                    )
                    for rate in grid.rates
                },
                "failed": [
                    result["failed"]
                    for case in grid.finals(plan, best.get(plan.name))
                    if "failed" in (result := results.get(case.key, {}))
                ],
            }
            for plan in grid.plans
        ],
    }


def final_results(
    grid: Grid, plan: StudyPlan, results: Mapping[str, Result], best: Best
) -> list[Result]:
    """Return the results of a plan's successful runs, by seed."""
    finals = (results.get(case.key) for case in grid.finals(plan, best.get(plan.name)))
    return [result for result in finals if result is not None and "scores" in result]


def _facts(runs: Sequence[Result], base: Sequence[Result], least: int) -> dict[str, Any]:
    if not runs:
        return {"runs": 0}
    codecs = list(dict.fromkeys(score["codec"] for score in _scores(runs)))
    return {
        "runs": len(runs),
        "scores": {codec: _score(runs, base, codec) for codec in codecs},
        "mbytes": statistics.fmean(map(_bytes, runs)) / 1e6,
        "bits": {way: _bits(runs, way) for way in (*_WAYS, EXCHANGE)},
        "gain_db": {way: _gains(runs, way) for way in _WAYS},
        "loss_at_equal_bytes": _mean(slow_link.loss_after(result, least) for result in runs),
    }


def _score(runs: Sequence[Result], base: Sequence[Result], codec: str) -> dict[str, Any]:
    """Return loss and accuracy for one codec setting in evaluation.

    These are means, and differences from the baseline with the codec off, paired by seed.
    """
    score: dict[str, Any] = {}
    for metric in ("loss", "accuracy"):
        by_seed, baseline = _get_scores(runs, codec, metric), _get_scores(base, "off", metric)
        if not by_seed:
            continue
        mean, difference = Difference(tuple(by_seed.values())), paired(by_seed, baseline)
        score[metric] = {"mean": mean.mean, "error": mean.error}
        if difference is not None:
            score[metric] |= {
                "above_baseline": difference.mean,
                "above_baseline_error": difference.error,
                "beyond_two_errors": difference.beyond,
            }
    return score


def _get_scores(runs: Sequence[Result], codec: str, metric: str) -> dict[int, float]:
    return {
        result["seed"]: score[metric]
        for result in runs
        for score in result["scores"]
        if score["codec"] == codec and metric in score
    }


def _scores(runs: Sequence[Result]) -> Iterator[Mapping[str, Any]]:
    return (score for result in runs for score in result["scores"])


def _bytes(result: Result) -> int:
    return sum(link["payload_bytes"] + link["header_bytes"] for link in result["links"])


def _bits(runs: Sequence[Result], direction: str) -> float | None:
    """Return the average bits for each value over the whole run and all links of a direction."""
    links = [link for result in runs for link in result["links"] if link["direction"] == direction]
    values = sum(link["values"] for link in links)
    sent = sum(link["payload_bytes"] + link["header_bytes"] for link in links)
    return 8 * sent / values if values else None


def _gains(runs: Sequence[Result], direction: str) -> dict[str, float]:
    """Return the gain of predictions in dB by kind: means over the links of a direction."""
    links = [link for result in runs for link in result["links"] if link["direction"] == direction]
    by_link = [link.get("gain_db", {}) for link in links]
    kinds = dict.fromkeys(kind for gains in by_link for kind in gains)
    return {
        kind: statistics.fmean(gains[kind] for gains in by_link if kind in gains) for kind in kinds
    }


def _mean(values: Iterator[float | None]) -> float | None:
    """Return the mean; None if there are no values, or one is None."""
    numbers = list(values)
    if not numbers or any(value is None for value in numbers):
        return None
    return statistics.fmean(value for value in numbers if value is not None)


# As text.


def codecs_and_metric(findings: Mapping[str, Any]) -> tuple[list[str], str]:
    """Return the codec settings that were scored, and the metric that tables and plots show."""
    scores = [plan.get("scores", {}) for plan in findings["plans"]]
    codecs = list(dict.fromkeys(codec for by_codec in scores for codec in by_codec))
    has_accuracy = any("accuracy" in score for by_codec in scores for score in by_codec.values())
    return codecs, "accuracy" if has_accuracy else "loss"


def cells(findings: Mapping[str, Any]) -> list[list[str]]:
    """Return the table: a heading, then a row for each plan."""
    codecs, metric = codecs_and_metric(findings)
    percent = 100 if metric == "accuracy" else 1
    unit = "accuracy %" if metric == "accuracy" else "loss"
    heading = ["plan", *(["learning rate"] if any(p["lr"] for p in findings["plans"]) else [])]
    heading.append("runs")
    heading += [f"{unit}, codec {codec}" for codec in codecs]
    heading += [f"less baseline, codec {codec}" for codec in codecs]
    heading += [
        "MB a run",
        "bits forward",
        "backward",
        f"loss at {findings['equal_bytes'] / 1e6:.1f} MB",
    ]
    heading += [f"s to target at {rate}" for rate in findings["rates"]]
    replicas = any(plan["runs"] and plan["bits"][EXCHANGE] for plan in findings["plans"])
    heading += ["bits to replicas"] if replicas else []
    gains = any(any(plan["gain_db"].values()) for plan in findings["plans"] if plan["runs"])
    heading += ["dB gained forward", "dB gained backward"] if gains else []
    rows = [heading]
    for plan in findings["plans"]:
        row = [plan["name"], *([f"{plan['lr']:g}"] if "learning rate" in heading else [])]
        if not plan["runs"]:
            reason = plan["failed"][0] if plan["failed"] else "not run"
            rows.append([*row, "0", reason, *[""] * (len(heading) - len(row) - 2)])
            continue
        scores = [plan["scores"].get(codec, {}).get(metric) for codec in codecs]
        row.append(str(plan["runs"]))
        row += [_plus_minus(score, "mean", "error", percent) for score in scores]
        row += [
            _plus_minus(score, "above_baseline", "above_baseline_error", percent, signed=True)
            for score in scores
        ]
        bits = plan["bits"]
        row += [f"{plan['mbytes']:.1f}", _number(bits["forward"]), _number(bits["backward"])]
        row.append(_number(plan["loss_at_equal_bytes"], 4))
        row += [_number(plan["seconds_to_target"][rate], 0) for rate in findings["rates"]]
        row += [_number(bits[EXCHANGE])] if replicas else []
        if gains:
            row += [
                ", ".join(f"{kind} {db:.1f}" for kind, db in plan["gain_db"][way].items()) or "–"
                for way in _WAYS
            ]
        rows.append(row)
    return rows


def _plus_minus(
    score: Mapping[str, Any] | None, value: str, error: str, factor: int, signed: bool = False
) -> str:
    if score is None or value not in score:
        return "–"
    decimals = 2 if factor > 1 else 4
    sign = "+" if signed and score[value] >= 0 else ""
    text = f"{sign}{factor * score[value]:.{decimals}f}"
    return text if score[error] is None else f"{text} ± {factor * score[error]:.{decimals}f}"


def _number(value: float | None, decimals: int = 2) -> str:
    return "–" if value is None else f"{value:.{decimals}f}"


def notes(findings: Mapping[str, Any]) -> list[str]:
    """Return explanations for the table."""
    lines = []
    if findings["not_run"]:
        lines.append(f"Not run here: {findings['not_run']}.")
    if settings := [f"{name}={value}" for name, value in findings["settings"].items()]:
        lines.append(printable(f"Settings of all runs: {', '.join(settings)}."))
    if findings["split"]:
        loss = findings["target"]
        target = "" if loss is None else f"; the target is a validation loss of {loss:.4f}"
        lines.append(
            f"Scores on the {findings['split']} split: means over the seeds with standard errors; "
            f"'less baseline' is paired by seed with {findings['baseline']}, codec off. Times are "
            "predicted: compute of the stages side by side, or the busiest link, whichever takes "
            f"longer{target}."
        )
        lines.append(
            "With the codec off, the trained model is scored as it would be exported; as-trained, "
            "through the compressed links. Bits are those of the whole run, first visits included."
        )
    if any(plan["runs"] and plan["bits"][EXCHANGE] for plan in findings["plans"]):
        lines.append("Bytes are those that one of the replicas has sent.")
    lines += [f"Deviation: {text}" for text in findings["deviations"]]
    lines += [
        f"{plan['name']}: {len(plan['failed'])} of its runs broke off: {plan['failed'][0]}"
        for plan in findings["plans"]
        if plan["failed"]
    ]
    return lines


def markdown(findings: Mapping[str, Any]) -> str:
    """Return the document as Markdown."""
    heading, *rows = cells(findings)
    lines = [f"# {findings['title']}", "", *[f"* {note}" for note in notes(findings)], ""]
    lines += [_row([_escape(c) for c in heading]), "|" + "---|" * len(heading)]
    lines += [_row([f"`{_escape(row[0])}`", *map(_escape, row[1:])]) for row in rows]
    return "\n".join(lines) + "\n"


def _escape(text: str) -> str:
    return printable(text).replace("|", "\\|").replace("`", "'")


def _row(row: Sequence[str]) -> str:
    return f"| {' | '.join(row)} |"


_LATEX = {
    "±": r"$\pm$",
    "–": "--",
    "\\": r"\textbackslash{}",
    **{character: rf"\{character}" for character in "%_&#{}$"},
    "^": r"\^{}",
    "~": r"\~{}",
}


def latex(findings: Mapping[str, Any]) -> str:
    """Return the document's table as LaTeX, for the package booktabs."""
    safe: Callable[[str], str] = lambda text: "".join(_LATEX.get(c, c) for c in text)  # noqa: E731
    heading, *rows = cells(findings)
    lines = [f"% {findings['title']}", *[f"% {note}" for note in notes(findings)]]
    lines += [r"\begin{tabular}{l" + "r" * (len(heading) - 1) + "}", r"\toprule"]
    lines += [" & ".join(map(safe, heading)) + r" \\", r"\midrule"]
    lines += [" & ".join([rf"\texttt{{{safe(r[0])}}}", *map(safe, r[1:])]) + r" \\" for r in rows]
    return "\n".join([*lines, r"\bottomrule", r"\end{tabular}"]) + "\n"
