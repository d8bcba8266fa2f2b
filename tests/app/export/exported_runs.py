"""Runs of one step on chats, trained and exported by their commands in the process of the test."""

import json

from tests.app import one_process
from thinwire.app.cli.export import run as run_export


def train_on_chats(home, *options, system="", thought=""):
    """Train ``home / "base"`` in the folder ``home / "run"``, and return that."""
    opening = [{"role": "system", "content": system}] if system else []
    answer = {"role": "assistant", "content": "moon"}
    if thought:
        answer["reasoning_content"] = thought
    chats = [[*opening, {"role": "user", "content": word}, answer] for word in ("apple", "bread")]
    data = home / "chats.jsonl"
    data.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    words = [f"--model.path={home / 'base'}", "--model.kind=causal-lm", "--pipeline.stages=1"]
    words += [f"--data.path={data}", "--data.loss=assistant", "--data.pack=false"]
    words += ["--data.validation=0", "--model.context=512", "--train.examples=0"]
    words += ["--train.steps=1", "--train.batch=2", "--lora.rank=2", "--lora.targets=o_proj"]
    one_process.train(home / "run", [*words, *one_process.IN_MEMORY, *options])
    return home / "run"


def export(run, form, *options):
    """Export a run into a folder beside it, and return that."""
    out = run.with_name(form)
    assert run_export([str(run), f"--to={form}", f"--out={out}", *options]) == 0
    return out
