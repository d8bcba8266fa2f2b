"""Build the manual's page of JSON keys from the docstrings of the code that writes them.

A dataclass describes its keys under ``Attributes:``, and any other source under ``Keys:``. An entry
may name several keys, separated by commas, and ``*`` in a key stands for any text.
``tests/test_json_keys.py`` compares the entries with the real outputs.
"""

from __future__ import annotations

import dataclasses
import inspect
import pkgutil
import re
import textwrap
from collections.abc import Iterator

_SECTION = re.compile(r"^(?:Keys|Attributes):\n((?: {4}.*\n?)+)", re.MULTILINE)


@dataclasses.dataclass(frozen=True)
class Record:
    """A kind of JSON object, which has a section on the page.

    Attributes:
        title: The heading of the section.
        introduction: The paragraph before the table of keys.
        sources: The objects whose docstrings have the keys, as ``module:name`` below ``thinwire``.
        unwritten: The attributes of a dataclass that the JSON object does not have.
    """

    title: str
    introduction: str
    sources: tuple[str, ...]
    unwritten: tuple[str, ...] = ()


@dataclasses.dataclass(frozen=True)
class Entry:
    """Some keys and their meaning, in Markdown."""

    keys: list[str]
    meaning: str


RECORDS = {
    "summary": Record(
        "`summary.json`",
        "A run writes this file when it is complete, and `train`, `finetune` and `start` print it "
        "with `--json`. The summary of your own script has only `script`, `train_s` and `traffic`.",
        ("app.train.report.summary:build_summary",),
    ),
    "link": Record(
        "The traffic of a link or an exchange",
        "The summary has such an object for each entry of `links`, `exchanges`, `tensor` and "
        "`control`. In Python, the `report()` of a gradient exchange returns one too.",
        ("counters:LinkCounters.report",),
    ),
    "cache": Record(
        "The cache of a link",
        "The summary has such an object for each entry of `references`.",
        ("pipeline.pipeline:Pipeline.reference_reports",),
    ),
    "costs": Record(
        "The costs of a step",
        "The summary's `bound` has these averages in milliseconds. The parts overlap.",
        ("app.train.report.step_costs:StepCosts",),
    ),
    "metrics": Record(
        "`metrics.jsonl`",
        "This file has a line for each step. Events have lines of their own, with the `step` and "
        "some of the keys from `val_*_codec` on.",
        ("app.train.report.journal:Journal",),
    ),
    "times": Record(
        "`times.jsonl`",
        "This file records how the ranks spend their time in the course of a run.",
        ("app.train.report.timeline:StepTimeLog",),
    ),
    "scores": Record(
        "`scores.jsonl`",
        "`thinwire eval` adds a line to this file for each score that it stores.",
        ("app.runs.stored_scores:Score",),
    ),
    "comparison": Record(
        "`comparison.json`",
        "`--compare` writes this file. With `--json`, it prints the same as `comparison`, beside "
        "the summaries of the three `runs`.",
        ("app.jobs.compare:compare_summaries",),
    ),
    "run": Record(
        "`run.json`",
        "This file has the state of a run on one machine.",
        ("app.runs.run_info:RunInfo",),
    ),
    "manifest": Record(
        "`manifest.json`",
        "Each shard of a checkpoint has this file. It holds the following keys in `manifest`, and "
        "their hash in `xxh3`.",
        ("app.runs.checkpoint.manifest",),
    ),
    "chat_setup": Record(
        "`thinwire_chat.json`",
        "The export of a causal language model records in this file how its prompts were formatted "
        "in training.",
        ("app.runs.chat_setup:ChatSetup",),
        unwritten=("template", "arguments", "stop_tokens", "sampling"),
    ),
    "failure": Record(
        "A command that fails",
        "With `--json`, a `train`, `finetune`, `start`, `chat` or `generate` that fails or is "
        "stopped prints this object instead of its result, also if only the export has failed.",
        ("utils.console.outcome:print_failure",),
    ),
    "inspect": Record(
        "`thinwire inspect`",
        "The output describes a run and its checkpoints on this machine.",
        ("app.jobs.inspect:build_run_document",),
    ),
    "data": Record(
        "`thinwire data`",
        "The output describes the data as a run would read them.",
        ("app.jobs.preview:build_data_preview",),
    ),
    "plan": Record(
        "`thinwire plan`",
        "An *arrangement* is one way to divide the run among the machines. The keys from `fits` on "
        "appear only in the plan of a fine-tuning, which names a model and data.",
        ("app.planning.arrange.report:results_to_dict", "app.jobs.forecast:forecast_run"),
    ),
    "doctor": Record(
        "`thinwire doctor`",
        "If you save the output, you can give the file to `thinwire plan --links FILE`.",
        ("app.jobs.doctor:run_doctor",),
    ),
    "eval": Record(
        "`thinwire eval`",
        "For several runs, the output has a list of such objects in `runs`, and their `verdict`.",
        ("app.evaluate.evaluate:evaluate_run",),
    ),
    "report": Record(
        "`thinwire report`",
        "The output has the comparison that the HTML page shows.",
        ("app.train.report.page.report:run",),
    ),
    "chat": Record(
        "`thinwire chat`",
        "The answers go to stderr, and this object is printed when the chat ends.",
        ("app.generate.conversation:Conversation.run_loop",),
    ),
    "serve": Record(
        "`thinwire serve`",
        "This object is printed on one line as soon as the server can answer.",
        ("app.cli.serve:run",),
    ),
    "convert": Record(
        "`thinwire convert`",
        "The output translates a YAML file of axolotl or TRL.",
        ("app.cli.convert:run",),
    ),
    "selftest": Record(
        "`thinwire selftest`",
        "The output has the result of each check of this machine.",
        ("app.tools.selftest.codec_bytes:examine",),
    ),
    "check": Record(
        "`thinwire check`",
        "The output has the result of each requirement on a plugin.",
        ("app.tools.check.report:document",),
    ),
    "bench_codecs": Record(
        "`thinwire bench codecs`",
        "The output has the times of the codecs on this machine.",
        ("app.tools.bench.run:document",),
    ),
    "bench_links": Record(
        "`thinwire bench pipeline` and `thinwire bench exchange`",
        "Both commands print this object. The next two sections describe their rows.",
        ("app.tools.bench.link_command:LinkCommand.run",),
    ),
    "pipeline_row": Record(
        "A row of `thinwire bench pipeline`",
        "All figures are converted back to the real size and speed.",
        ("app.tools.bench.pipeline.driver:links",),
    ),
    "exchange_row": Record(
        "A row of `thinwire bench exchange`",
        "The times and bytes are the medians over all rounds.",
        ("app.tools.bench.exchange.exchange_command:run",),
    ),
}


def read_entries(record: Record) -> Iterator[Entry]:
    """Yield the entries of a record's docstrings.

    Raises:
        ValueError: if a docstring has no section of keys.
    """
    for source in record.sources:
        docstring = inspect.getdoc(pkgutil.resolve_name(f"thinwire.{source}"))
        section = _SECTION.search(docstring or "")
        if section is None:
            raise ValueError(f"the docstring of {source} has neither Keys: nor Attributes:")
        for item in re.split(r"\n(?=\S)", textwrap.dedent(section[1])):
            names, _, meaning = " ".join(item.split()).partition(": ")
            if names not in record.unwritten:
                yield Entry(names.split(", "), meaning.replace("``", "`"))


def build_page() -> Iterator[str]:
    """Yield the paragraphs of ``json.md``."""
    yield "# JSON files and outputs"
    yield (
        "This page lists the keys of the JSON files in a [run folder](../formats/run-folder.md), "
        "and of the objects that commands print with `--json`. A key may be absent where it does "
        "not apply, and a number that is not finite is `null`. In the name of a key, `*` stands "
        "for any text. [Concepts](../how-it-works/concepts.md) defines terms such as link, stage "
        "and scheme."
    )
    for record in RECORDS.values():
        yield f"## {record.title}"
        yield record.introduction
        rows = ["| Key | Meaning |", "|---|---|"]
        for entry in read_entries(record):
            keys = ", ".join(f"`{key}`" for key in entry.keys)
            rows.append(f"| {keys} | {entry.meaning} |")
        yield "\n".join(rows)
