"""``thinwire generate``: answer a prompt with the model of a run."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import functools
import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.cli import several_machines
from thinwire.app.cli.run_options import build_run_parser, extract_settings
from thinwire.app.cli.stand_in import open_as_run
from thinwire.app.config.config import CAUSAL, KINDS, Config, ConfigError
from thinwire.app.config.requests import OFF, GenerateRequest
from thinwire.app.launch import launcher
from thinwire.app.launch.job import Job
from thinwire.app.runs import inference_settings
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console.parser import Parser

_EXAMPLES = """examples:
  thinwire generate runs/one "What is 2 plus 2?"
  thinwire generate runs/one "The import statement" --no-chat
  thinwire generate runs/one "Hello" --link.rate 10mbit --link.latency 50ms
  thinwire generate runs/one "What is the total?" --image receipt.jpg
  thinwire generate runs/one "…" --nodes 2      shows the line for the other machine
"""
_DESCRIPTION = (
    "Answer a prompt with the model of a run, which is asked as it was trained. Reports the time "
    "per token, and how much of it is spent on the links."
)
_DEFAULTS = GenerateRequest("")


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire generate`` with these arguments, and return its exit code."""
    words = ["generate", *arguments]
    with several_machines.share_errors_unless_joined(words):
        options = _parse_options(arguments)
        with open_job(options, _DEFAULTS, words) as job:
            return launcher.launch(job)


def _parse_options(arguments: Sequence[str]) -> dict[str, Any]:
    parser = build_parser("generate", _DESCRIPTION, _EXAMPLES, _DEFAULTS)
    parser.add_argument("prompt", metavar="PROMPT", help="the message, or the text to continue")
    return vars(parser.read(arguments))


def build_parser(
    command: str, description: str, examples: str, defaults: GenerateRequest
) -> Parser:
    """Return a parser with the options that ``generate``, ``chat`` and ``serve`` share."""
    nproc = "processes to start, each with a stage (default: as in training)"
    parser = build_run_parser(command, description, examples, nproc)
    system = 'the system prompt, or "" for none (default: that of most training chats)'
    if not defaults.converses:
        text = "use the chat template, or continue plain text (default: as in training)"
        parser.add_argument("--chat", action=argparse.BooleanOptionalAction, help=text)
        system += "; it implies --chat"
    parser.add_argument("--system", metavar="TEXT", help=system)
    if not defaults.serves:  # There, each request names its model.
        parser.add_argument("--base", action="store_true", help="answer without the run's adapters")
    for name, kind, meaning in (
        ("tokens", int, "maximum number of new tokens"),
        ("temperature", float, "sampling temperature; 0 always takes the most likely token"),
        ("top_p", float, "sample from the most likely tokens whose probabilities add up to this"),
        ("seed", int, "random seed for sampling"),
    ):
        flags = dict.fromkeys((f"--{name.replace('_', '-')}", f"--{name}"))
        default = getattr(defaults, name)
        text = f"{meaning} (default {default})"
        if default is None:
            text = f"{meaning} (default: the model's own, which also gives top_k and min_p)"
        parser.add_argument(*flags, dest=name, type=kind, metavar="VALUE", help=text)
    # The other commands know the option only to say where it belongs.
    text = "an image that the prompt shows, before it or at an <image>; it implies --chat"
    text = argparse.SUPPRESS if defaults.converses else f"{text}, and may be repeated"
    parser.add_argument("--image", dest="images", action="append", metavar="FILE", help=text)
    text = "codec for hidden states, such as int8 for long prompts on a slow link"
    parser.add_argument("--codec", help=f"{text} (default: raw, or the run's own if it is sparse)")
    several_machines.add_options(parser)
    return parser


def _build_request(
    options: dict[str, Any], defaults: GenerateRequest
) -> tuple[dict[str, Any], GenerateRequest]:
    """Return the settings among the options, and the request."""
    fields = {name: options.pop(name) for name in vars(defaults) if name in options}
    if fields.get("codec") == OFF:
        fields["codec"] = "raw"
    if fields.keys() & {"system", "images"}:
        if fields.get("chat") is False:
            raise ConfigError("--system and --image need the chat template; leave --no-chat out")
        fields["chat"] = True
    request = dataclasses.replace(defaults, **fields)
    _validate_request(request)
    return extract_settings(options), request


def _load_config(folder: Path, values: dict[str, Any], request: GenerateRequest) -> Config:
    config = inference_settings.load_to_generate(folder, values)
    if request.base and config.lora.rank is None:
        raise ConfigError(f"--base is for adapters, but {folder} has trained all weights")
    if request.converses and KINDS[config.model.kind] != CAUSAL:
        raise ConfigError(
            f"thinwire chat is for pretrained causal language models, but this one is a "
            f"{config.model.kind}; use thinwire generate or thinwire eval"
        )
    return config


@contextlib.contextmanager
def open_job(
    options: dict[str, Any], defaults: GenerateRequest, words: Sequence[str]
) -> Iterator[Job]:
    """Yield the job that generates on this machine, or with those that join it."""
    with open_as_run(options["run"], options) as folder:
        values, request = _build_request(dict(options), defaults)
        load_config = functools.partial(_load_config, folder, request=request)
        if request.converses:
            values.setdefault("link.rate", "none")  # Nobody wants to talk over an emulated link.
        has_address = request.converses and "address" in values
        nodes = several_machines.count_nodes(folder, options, has_address)
        if nodes == 1 and request.converses:  # Further processes are of use only for further GPUs.
            stored = StoredRun(folder).read_config()
            ranks = min(stored.ranks, len(stored.get_ranks(0)))
            values.setdefault("nproc", 1 if stored.device == "cpu" else ranks)
        load_config(values)  # Its errors need no torch.
        with several_machines.open_stored_job(words, folder, options, nodes) as job:
            yield several_machines.complete_job(job, request, values, load_config)


def _validate_request(request: GenerateRequest) -> None:
    """Raise ConfigError if a number is out of its range, or the prompt is no text."""
    for name, is_valid, expected in (
        ("tokens", 0 < request.tokens < 2**31, "a number above 0"),
        ("temperature", 0 <= request.temperature < math.inf, "a number from 0 on"),
        ("top_p", request.top_p is None or 0 < request.top_p <= 1, "above 0, and at most 1"),
        ("seed", 0 <= request.seed < 2**63, "a number from 0 on"),
    ):
        if not is_valid:
            raise ConfigError(f"--{name} is {getattr(request, name)}; write {expected}")
    if request.images and request.converses:
        raise ConfigError("chat and serve take no images; ask with thinwire generate --image")
    if not (request.prompt or request.converses or request.images):
        raise ConfigError("the prompt is empty; write how the text begins")
    # Python turns the bytes of an argument that are not UTF-8 into surrogates.
    if any("\ud800" <= character <= "\udfff" for character in f"{request.prompt}{request.system}"):
        raise ConfigError("the prompt is not UTF-8 text")
