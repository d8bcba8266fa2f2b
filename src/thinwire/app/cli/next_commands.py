"""The last lines of ``thinwire finetune``, which say how to use its result."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.config.config import CAUSAL, KINDS, QUANTIZED, ConfigError
from thinwire.app.config.spelling import KEPT
from thinwire.app.runs import inference_settings, stored_settings
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console.screen import console, say
from thinwire.utils.console.words import Detail, listed, shell_line
from thinwire.utils.units import bytes_text


def print_next_commands(code: int, folder: Path, values: Mapping[str, Any]) -> int:
    """Print the commands that use the trained model if the run has succeeded; return ``code``."""
    if not code:
        # The result may be on another machine, and the run has then said so.
        with contextlib.suppress(OSError, ValueError, KeyError):
            for line in _suggest_next_commands(folder):
                say(console(bool(values.get("json"))), line)
    return code


def _suggest_other_step(folder: Path, is_adapter: bool) -> Iterator[str]:
    """Say how to get another model than the last, if validation has not chosen the result."""
    from thinwire.app.runs.result import list_local_steps

    summary = StoredRun(folder).read_summary()
    if "lowest_validation" not in summary:
        return
    step = summary["lowest_validation"]["step"]
    others = [other for other in list_local_steps(folder) if other != summary["steps"]]
    is_last_best = step == summary["steps"]
    if is_last_best and others:
        step = others[-1]
    if step not in others:  # Of a pipeline over several machines, only the result is fetched.
        if step != summary["steps"]:
            yield f"step {step} is not here; --train.load-best-model-at-end would have kept it"
        return
    kind = ["--to", "adapter"] if is_adapter else []
    options = [*kind, "--step", str(step), "--out", str(folder / f"step-{step}")]
    line = f"for step {step} instead: {shell_line('thinwire', 'export', str(folder), *options)}"
    yield Detail(line) if is_last_best else line


def _suggest_next_commands(folder: Path) -> Iterator[str]:
    from thinwire.app.export.gguf import can_export
    from thinwire.app.export.gguf.hf_converter import find_converter
    from thinwire.app.train.checkpoint.run_data import has_learned_images

    config = StoredRun(folder).read_config()
    if config.train.save_best:
        yield from _suggest_other_step(folder, bool(config.lora.rank))
    is_causal = KINDS[config.model.kind] == CAUSAL
    machines = stored_settings.count_machines(config)
    nodes = ["--nodes", str(machines)] if machines > 1 else []
    if is_causal:
        system = RunInfo.read_if_any(folder).system
        if has_learned_images(folder):
            line = shell_line(
                "thinwire", "generate", str(folder), "PROMPT", "--image", "FILE", *nodes
            )
            yield f"to ask about an image: {line}"
        elif system or StoredRun(folder).has_learned_answers(config):
            yield f"to talk to the model: {shell_line('thinwire', 'chat', str(folder), *nodes)}"
        else:
            line = shell_line("thinwire", "generate", str(folder), "PROMPT", *nodes)
            yield f"to try the model: {line}"
    # Only a merge has the quantized base on which the adapter has learned.
    is_quantized = config.model.dtype in QUANTIZED
    model_type = json.loads((folder / KEPT / "config.json").read_bytes())["model_type"]
    has_gguf = is_causal and (can_export(model_type) or find_converter())
    if is_quantized or (config.lora.rank and not has_gguf):
        line = shell_line("thinwire", "export", str(folder))
        yield f"for transformers, with the adapter merged: {line}"
    if has_gguf:
        yield from _suggest_gguf(folder, is_quantized, nodes)


def _suggest_gguf(folder: Path, is_quantized: bool, nodes: Sequence[str]) -> Iterator[str]:
    """Suggest the GGUF file that keeps the result, and name the smaller ones.

    ``nodes`` has the options of a run on several machines.
    """
    from thinwire.app.export.pretrained import estimate_gguf_sizes

    dtypes = ["f16", "q8_0", "q5_0", "q4_0"]
    export = ["thinwire", "export", str(folder), "--to", "gguf"]
    if is_quantized:  # Such a model would not fit in 16 bits either.
        dtypes.remove("f16")
        export += ["--dtype", dtypes[0]]
    try:
        config = inference_settings.load_to_evaluate(folder, {})
        size, *sizes = map(bytes_text, estimate_gguf_sizes(config, folder, dtypes))
    except ConfigError:  # The layout of llama.cpp's converter is unknown, or the export says why.
        yield f"for Ollama and llama.cpp: {shell_line(*export)}"
        return
    yield f"about {size} for Ollama and llama.cpp: {shell_line(*export)}"
    smaller = listed([f"{dtype} ({size})" for dtype, size in zip(dtypes[1:], sizes, strict=True)])
    # Pairs have no ordinary loss, and a run may have held nothing out.
    is_validated = "val_loss" in StoredRun(folder).read_summary()
    data = [] if is_validated and not config.train.dpo else ["CHATS"]
    score = shell_line("thinwire", "eval", str(folder), *data, "--dtype", dtypes[-1], *nodes)
    yield Detail(f"{smaller} may lose what was learned; score one first: {score}")
