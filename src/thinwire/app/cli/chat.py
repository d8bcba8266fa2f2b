"""``thinwire chat``: talk to the model of a run. It is ``generate`` in a loop."""

from __future__ import annotations

from collections.abc import Sequence

from thinwire.app.cli import generate
from thinwire.app.config.requests import GenerateRequest
from thinwire.app.launch import launcher
from thinwire.app.launch.local import stdin

_DESCRIPTION = (
    "Talk to the model of a run, on this machine or on those that have trained it. Each line of "
    "the input is a message. /base and /tuned switch between the models, and /help lists the "
    "other commands."
)
_EXAMPLES = """examples:
  thinwire chat runs/one
  thinwire chat runs/one --system "Answer in French."
  thinwire chat runs/one --nodes 2      shows the line for the other machine
  thinwire chat Qwen/Qwen3-8B           a base model
"""
_DEFAULTS = GenerateRequest("", tokens=1024, chat=True, converses=True)


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire chat`` with these arguments, and return its exit code."""
    parser = generate.build_parser("chat", _DESCRIPTION, _EXAMPLES, _DEFAULTS)
    options = vars(parser.read(arguments))
    words = ["chat", *arguments]
    with stdin.share_stdin_with_workers(), generate.open_job(options, _DEFAULTS, words) as job:
        return launcher.launch(job)
