"""Each client gets text, a tool's call and a typed object from ``thinwire serve``.

The clients dial out by themselves, so they run in the server's network namespace, which has only
a loopback device.
"""

import itertools
import json
import os
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import torch

from tests import forks
from tests.app.generate.test_serve import wait_until
from tests.models import todays
from tests.suites import ROOT

PYTHON = ROOT / "build/clients/bin/python"
pytestmark = pytest.mark.skipif(
    not all(map(shutil.which, ("unshare", "nsenter", "ip", PYTHON))) or os.geteuid() != 0,
    reason="it needs root, iproute2, and the clients: make build/clients/installed",
)
each_client = pytest.mark.parametrize(
    "client", ["openai", "litellm", "llm", "pydantic_ai", "openai_agents"]
)

GREETING = "Good day."
ADVICE = "Take an umbrella."
ARGUMENTS = {"city": "Köln", "days": 3}
CALL = f"<tool_call>\n{json.dumps({'name': 'forecast', 'arguments': ARGUMENTS})}\n</tool_call>"
#: The model gives the reply of the last cue that its prompt has. The first is in every prompt, the
#: second is the name of the tool, and the third is its result.
REPLIES = {"assistant": GREETING, "forecast": CALL, "sleet": ADVICE}
THOUGHT = ["<think>", "Let me see.", "</think>"]


def save_scripted_model(folder: Path) -> None:
    """Write a Qwen3 whose weights make it think, and then give one of the ``REPLIES``.

    Each token of the script has a dimension of the hidden state, and all others share the first.
    One attention head writes the mean of these dimensions over the prompt behind them.
    """
    tokenizer = todays.tokenizer_of("qwen3")
    script = [*THOUGHT, *REPLIES, *REPLIES.values()]
    tokenizer.add_tokens(script)
    tokenizer.save_pretrained(folder)
    ids = tokenizer.get_vocab()
    dimensions = {text: place for place, text in enumerate(script, start=1)}
    model = todays.build("qwen3", num_hidden_layers=2, max_position_embeddings=4096)
    for name, weight in model.requires_grad_(False).named_parameters():
        weight.fill_(1 if "norm" in name else 0)

    table = model.get_input_embeddings().weight
    table[:, 0] = 1
    for text, dimension in dimensions.items():
        table[ids[text]] = torch.eye(table.shape[1])[dimension]
    attention = model.model.layers[0].self_attn
    width = attention.head_dim
    attention.v_proj.weight[:width, :width] = torch.eye(width)
    attention.o_proj.weight[width : 2 * width, :width] = torch.eye(width)

    # A cue outweighs the earlier ones in a prompt of any length, and a fixed successor all cues.
    head = model.lm_head.weight
    for rank, (cue, reply) in enumerate(REPLIES.items(), start=1):
        head[ids[reply], width + dimensions[cue]] = 1e4**rank
    certain = 1e4 ** (len(REPLIES) + 1)
    head[ids[THOUGHT[0]], 0] = certain
    endings = [(reply, tokenizer.eos_token) for reply in REPLIES.values()]
    for text, successor in [*itertools.pairwise(THOUGHT), *endings]:
        head[ids[successor], dimensions[text]] = certain
    model.save_pretrained(folder)


def serve_in_namespace(*words: str) -> None:
    script = 'ip link set lo up && exec "$@"'
    command = [sys.executable, "-m", "thinwire", "serve", *words]
    os.execvp("unshare", ["unshare", "--net", "sh", "-c", script, "sh", *command])


def run_client(server: forks.Fork, home: Path, client: str, function: str) -> dict:
    """Call a function of a client's program beside the server, and return the outcome."""
    served = json.loads(wait_until(server.out.read_text, server))
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(home),
        "OPENAI_BASE_URL": served["url"],
        "OPENAI_API_KEY": "any",
        "SERVED_MODEL": served["models"][0],
        "LITELLM_LOCAL_MODEL_COST_MAP": "True",  # It would download prices.
    }
    command = ["nsenter", f"--target={server.pid}", "--net", PYTHON, "-m", "tests.clients"]
    done = subprocess.run(
        [*command, f"with_{client}", function],
        cwd=ROOT,
        env=environment,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr + server.err.read_text()
    return json.loads(done.stdout.splitlines()[-1])


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("clients")
    save_scripted_model(folder / "guide")
    words = ["guide", "--nproc=2", "--tokens=300", "--json"]
    with forks.Fork(partial(serve_in_namespace, *words), folder) as server:
        yield partial(run_client, server, folder)
        assert "Traceback" not in server.err.read_text()


@each_client
def test_a_client_gets_text_without_the_thought(run, client):
    assert run(client, "get_text")["result"] == GREETING


@each_client
def test_a_client_calls_its_tool_and_the_model_answers_the_result(run, client):
    outcome = run(client, "use_tool")
    assert (outcome["calls"], outcome["result"]) == ([ARGUMENTS], ADVICE)


@each_client
def test_a_client_gets_a_typed_object_from_a_model_that_knows_no_json(run, client):
    assert run(client, "get_object")["type"] == "Trip"


def test_litellm_recognizes_a_prompt_that_is_too_long(run):
    assert run("litellm", "exceed_context")["result"] == "ContextWindowExceededError"
