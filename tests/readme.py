"""Types the README's lines on two hosts, in the environment that its install line makes.

The model is tiny. With ``README_MODEL=HuggingFaceTB/SmolLM2-135M-Instruct`` it comes from the cache
of the hub instead, and ``README_JOINER`` may name the folder of another environment for ``join``.
"""

import functools
import json
import os
import re
import shlex
import shutil
import signal
import time
from pathlib import Path

import gguf
import peft
import pytest
import transformers
from tokenizers import pre_tokenizers

from tests.app.launch.hosts import hosts
from tests.app.launch.staying import post_question
from tests.blocks import ROOT
from tests.models import todays
from tests.plain_install import PLAIN, become, find_foreign_lines
from thinwire.app.launch.pairing import pairs

README = (ROOT / "README.md").read_text(encoding="utf-8")
CODE = "".join(re.findall(r"^```.*?^```", README, re.M | re.S))
MODEL = os.environ.get("README_MODEL")
JOINER = Path(os.environ.get("README_JOINER", PLAIN))
TIMEOUT_S = 1500 if MODEL else 300  # for a line


def save_tiny_model(folder):
    todays.save("qwen3", folder, num_hidden_layers=2)
    tokenizer = todays.tokenizer_of("qwen3")
    # llama.cpp knows only the pre-tokenizers of published models, such as this one of GPT-2.
    tokenizer.backend_tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.save_pretrained(folder)


def type_line(host, environment, line):
    """Start a line in a shell whose ``thinwire`` is that of this environment."""
    # ``chat`` reads this input.
    script = f"exec {shlex.quote(str(environment))}/bin/{line} <<END\nHello\nEND"
    return host.run(functools.partial(become, ["/bin/sh", "-c", script]))


def ask_server(server, office):
    """Wait until the server is ready, and let it answer one request."""
    end = time.monotonic() + TIMEOUT_S
    while "http://" not in server.out.read_text():
        assert server.poll() is None, server.err.read_text()
        assert time.monotonic() < end
        time.sleep(0.2)
    answer, _ = office.run(post_question).communicate(TIMEOUT_S)
    assert json.loads(answer)[0] == 200


def answer_yes():
    """Store the answer that a user types when a machine pairs. These hosts have no terminal."""
    (pair,) = pairs.list_staying()
    pairs.update_pair(pair, consent=pairs.YES)


def run_line(line, office, other):
    """Run a line, and for the first with ``--nodes`` the README's ``join``; return its stdout."""
    process = type_line(office, PLAIN, line)
    if "--nodes 2" in line and not other.started:
        office.shows("--key", TIMEOUT_S)
        join = re.search(r"thinwire join \S+ --key \S+", office.shown)
        (options,) = re.findall(r"^thinwire join office --key KEY(.*)$", CODE, re.M)
        type_line(other, JOINER, join[0] + options)
        office.shows("is now paired", TIMEOUT_S)
        assert office.run(answer_yes).wait(TIMEOUT_S) == 0
    is_server = line.startswith("thinwire serve")
    if is_server:
        ask_server(process, office)
        process.send_signal(signal.SIGINT)
    code = process.wait(TIMEOUT_S)
    output = process.out.read_text() + process.err.read_text()
    print(f"$ {line}\n{output}")
    assert code == (130 if is_server else 0)
    assert find_foreign_lines(output) == []
    return process.out.read_text()


def test_the_environment_is_made_by_the_install_line():
    (requirement,) = re.findall(r"^pip install (.+)$", README, re.M)
    assert f"/bin/pip install --no-input {requirement}\n" in (ROOT / "Makefile").read_text()


@pytest.mark.timeout(4 * TIMEOUT_S)
def test_the_lines_lead_from_chats_to_a_model(tmp_path):
    model = MODEL or "model"
    with hosts(tmp_path, "office", "home") as (office, home):
        if not MODEL:
            save_tiny_model(office.folder / model)
        shutil.copy(ROOT / "examples/chats.jsonl", office.folder)
        todays.write_chats(office.folder / "other.jsonl", 6)
        for line in re.findall(r"^thinwire (?!join).+$", CODE, re.M):
            if line.endswith("runs/two") and "finetune" in line:
                # The README's model fits no single machine, and this one would.
                line += " --parallel.pipeline 2"
            if line.startswith("thinwire chat") and not MODEL:
                line += " --tokens 8"  # A random model never ends its answer.
            assert run_line(line.replace("Qwen/Qwen3.5-27B", model), office, home)
        for log in home.folder.glob("thinwire-work/thinwire-jobs/*.log"):
            assert find_foreign_lines(log.read_text()) == []
    run = office.folder / "runs/two"
    assert len(json.loads((run / "summary.json").read_text())["memory"]) == 2
    base = transformers.AutoModelForCausalLM.from_pretrained(MODEL or office.folder / model)
    tuned = peft.PeftModel.from_pretrained(base, run / "adapter")
    # These begin as zeros, so each has come from the host that trained it.
    matrices = [x for name, x in tuned.state_dict().items() if "lora_B" in name]
    assert [bool(x.any()) for x in matrices] == [True] * 7 * base.config.num_hidden_layers
    (exported,) = run.rglob("*.gguf")
    assert len(gguf.GGUFReader(exported).tensors) > len(matrices)
