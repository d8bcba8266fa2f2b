"""Suggests the commands to type after a run, for the terminal and for the report's page."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from thinwire.app.config.config import CAUSAL, KINDS, PRETRAINED, QUANTIZED
from thinwire.app.config.llama_cpp import can_export, find_converter
from thinwire.app.config.spelling import KEPT
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.runs.stored_settings import count_machines, has_learned_images
from thinwire.utils.console.words import listed, shell_line
from thinwire.utils.units import bytes_text

#: Returns the bytes of a run's GGUF file in each of some types, or nothing if they are not known.
SizeEstimator = Callable[[Path, Sequence[str]], Sequence[int]]


@dataclasses.dataclass(frozen=True)
class Suggestion:
    """A command line and its purpose.

    Attributes:
        command: It is empty if the purpose only says why there is none.
        is_detail: Whether a terminal shows it only with ``--verbose``.
    """

    purpose: str
    command: str = ""
    is_detail: bool = False

    def __str__(self) -> str:
        return f"{self.purpose}: {self.command}" if self.command else self.purpose


def suggest_resume(folder: Path) -> Suggestion:
    """Return the command that resumes a run on as many machines as it had. Raises ConfigError."""
    run = StoredRun(folder)
    machines = run.read_config().machines or 1
    given = run.info.given
    address = given.get("address") if given else None
    purpose = "to resume the run"
    words = [run.resume_command]
    if machines > 1 and run.has_invited:
        words.append(shell_line("--nodes", str(machines)))
    elif machines > 1 and address:
        purpose += ", on each machine"
        words.append(shell_line("--address", address))
    return Suggestion(purpose, " ".join(words))


def suggest_other_step(folder: Path) -> Iterator[Suggestion]:
    """Say how to get another model than the last, if validation has not chosen the result.

    This loads torch, and verifies the run's checkpoints.
    """
    from thinwire.app.runs.result import list_local_steps

    run = StoredRun(folder)
    summary = run.read_summary()
    if "lowest_validation" not in summary:
        return
    step = summary["lowest_validation"]["step"]
    others = [other for other in list_local_steps(folder) if other != summary["steps"]]
    is_last_best = step == summary["steps"]
    if is_last_best and others:
        step = others[-1]
    if step not in others:  # Of a pipeline over several machines, only the result is fetched.
        if not is_last_best:
            option = "--train.load-best-model-at-end"
            yield Suggestion(f"step {step} is not here; {option} would have kept it")
        return
    kind = ["--to", "adapter"] if run.read_config().lora.rank else []
    options = [*kind, "--step", str(step), "--out", str(folder / f"step-{step}")]
    command = _format_command("export", folder, *options)
    yield Suggestion(f"for step {step} instead", command, is_detail=is_last_best)


def suggest_uses(folder: Path, estimate_sizes: SizeEstimator | None = None) -> Iterator[Suggestion]:
    """Yield the commands that ask, score and export the result of a complete run.

    Raises:
        OSError, ValueError, KeyError: A file of the run is damaged, or on another machine.
    """
    run = StoredRun(folder)
    config = run.read_config()
    kind = KINDS[config.model.kind]
    machines = count_machines(config)
    nodes = ["--nodes", str(machines)] if machines > 1 else []
    if kind not in PRETRAINED:
        yield Suggestion("to score the model", _format_command("eval", folder, *nodes))
        return

    if kind == CAUSAL:
        yield _suggest_question(run, nodes)
    if kind == CAUSAL and "texts" not in run.info.records:
        data = [] if run.info.records.get("held_out") else ["DATA"]
        command = _format_command("eval", folder, *data, "--generate", *nodes)
        yield Suggestion("to count its exact answers", command, is_detail=True)
    base = [] if config.train.dpo else ["--base"]  # Pairs are always scored against a reference.
    command = _format_command("eval", folder, "DATA", *base, *nodes)
    yield Suggestion("to score it on other data", command, is_detail=True)

    # Only a merge has the quantized base on which the adapter has learned.
    is_quantized = config.model.dtype in QUANTIZED
    model_type = json.loads((folder / KEPT / "config.json").read_bytes())["model_type"]
    has_gguf = kind == CAUSAL and (can_export(model_type) or find_converter())
    if is_quantized or (config.lora.rank and not has_gguf):
        command = _format_command("export", folder)
        yield Suggestion("for transformers, with the adapter merged", command)
    if has_gguf:
        yield from _suggest_gguf(run, nodes, estimate_sizes)


def _suggest_question(run: StoredRun, nodes: Sequence[str]) -> Suggestion:
    """Return the command that asks a causal language model as it was trained."""
    folder = run.folder
    if has_learned_images(folder):
        command = _format_command("generate", folder, "PROMPT", "--image", "FILE", *nodes)
        return Suggestion("to ask about an image", command)
    if run.is_asked_in_template:
        return Suggestion("to talk to the model", _format_command("chat", folder, *nodes))
    return Suggestion("to try the model", _format_command("generate", folder, "PROMPT", *nodes))


def _suggest_gguf(
    run: StoredRun, nodes: Sequence[str], estimate_sizes: SizeEstimator | None
) -> Iterator[Suggestion]:
    """Suggest the GGUF file that keeps the result, and name the smaller ones if sizes are known.

    ``nodes`` has the options of a run on several machines.
    """
    config = run.read_config()
    dtypes = ["f16", "q8_0", "q5_0", "q4_0"]
    options = ["--to", "gguf"]
    if config.model.dtype in QUANTIZED:  # Such a model would not fit in 16 bits either.
        dtypes.remove("f16")
        options += ["--dtype", dtypes[0]]
    export = _format_command("export", run.folder, *options)
    nbytes = estimate_sizes(run.folder, dtypes) if estimate_sizes else ()
    if not nbytes:
        yield Suggestion("to make a file for Ollama and llama.cpp", export)
        return

    size, *sizes = map(bytes_text, nbytes)
    yield Suggestion(f"to make a file of about {size} for Ollama and llama.cpp", export)
    smaller = listed([f"{dtype} ({size})" for dtype, size in zip(dtypes[1:], sizes, strict=True)])
    # Pairs have no ordinary loss, and a run may have held nothing out.
    is_validated = "val_loss" in run.read_summary()
    data = [] if is_validated and not config.train.dpo else ["CHATS"]
    score = _format_command("eval", run.folder, *data, "--dtype", dtypes[-1], *nodes)
    yield Suggestion(f"{smaller} may lose what was learned; score one first", score, is_detail=True)


def _format_command(name: str, folder: Path, *options: str) -> str:
    return shell_line("thinwire", name, str(folder), *options)
