"""What stays on the terminals of ``finetune``, ``join`` and ``chat``, beside stored screens.

After a change that is meant, STORE_SCREENS=1 writes the files in ``screens`` again.
"""

import json
import os
import re
import signal
import time
from pathlib import Path

import pytest

from tests import forks
from tests.app.launch.test_finetune import loss_of_answers, prepare
from tests.app.launch.test_long_runs import plugin
from tests.chaos import KEY, Cluster
from tests.terminals import Terminal
from thinwire.app.train.report.page.content import Runs

STORED = Path(__file__).with_name("screens")
#: A step waits for as long as a file of its number exists, so that the test can look at it.
HELD_STEPS = """
@before(trainer.Trainer, "train_step")
def hold(self, step, *_):
    while Path(f"hold-{step}").exists():
        time.sleep(0.05)

@before(tw.TextGenerator, "predict_tokens")
def hold_answer(*_):
    while Path("hold-answer").exists():
        Path("answers").touch()
        time.sleep(0.05)
"""
#: What differs from run to run, and what is stored in its place.
VARYING = {
    r"(?m)^(epoch \S+ +)?(step \S+) .* loss .* tokens/s .* left.*": r"\2 BAR",
    r"(?m)^ *(prompt:|expected:|before:|after:|sending) .*(\n {8}.*)*": r"\1 …",
    r"(?<= before); over\s+compressed\s+links\s+\S+": "",
    r"(?m)^the model is that of the last step, .*(\n  .*)*\n": "",
    r"(?m)^(for step \d+ instead|step \d+ is not here).*(\n  .*)*\n": "",
    r"(?m)^note: (with \d+ micro|started on).*(\n  .*)*\n": "",
    r"(?<=warm\n)\S*\n": "TOKEN\n",
    r"(this machine keeps) [^:]*:": r"\1 …",  # Its sizes decide where the row breaks.
    r"(?m)^training takes about .* on 2 machines;\s+one\s.*(\n  .*)*": "training takes about …",
    r"(?m)^traffic: .*(\n  .*)*": "traffic: …",
    r"(?m)^\[\d+:\d\d\]": "[CLOCK]",
    r"(?m)^(model +base in) \w+": r"\1 DTYPE",
    r"(?<=bfloat16, )layers? [\d-]+(, [\d-]+(?=,))*": "LAYERS",
    r"[\d.]+ [kMG]?B\b": "SIZE",
    r"127.0.0.1:\d+": "ADDRESS",
    r"perplexity [\d.]+|[\d,]+\.\d+": "NUMBER",
    r"(?<=\S) {2,}": " ",
}


def assert_as_stored(name, *terminals):
    shown = "".join(f"--- {terminal.host}\n{terminal.text}\n" for terminal in terminals)
    print(shown)
    assert all(terminal.is_unbroken for terminal in terminals)
    for pattern, replacement in VARYING.items():
        shown = re.sub(pattern, replacement, shown)
    if os.environ.get("STORE_SCREENS"):
        (STORED / f"{name}.txt").write_text(shown)
    assert shown == (STORED / f"{name}.txt").read_text()


def typed(cluster, host, *words):
    """Type a command on a new terminal; returns that and the process."""
    terminal = cluster.enter_context(Terminal(host))
    home = cluster.folder / {"desk": "first", "laptop": "second"}[host]
    home.mkdir(exist_ok=True)
    more = forks.with_device("cuda", 7e6) | {"THINWIRE_KEY": KEY}
    return terminal, cluster.enter_context(forks.Fork(terminal.command(*words), home, more))


def joined(cluster):
    return typed(cluster, "laptop", "join", f"127.0.0.1:{cluster.port}", "--allow-code")


def start_lose_and_stop(cluster):
    home = cluster.folder / "first"
    address = f"127.0.0.1:{cluster.port}"
    words = ["finetune", "base", "chats.jsonl", "--nodes=2", "--out=run", "--steps=6"]
    words += ["--data.validation=held.jsonl", "--train.lr=0.005", "--train.examples=1"]
    words += [f"--address={address}", f"--listen={address}", "--checkpoint.every=1"]
    for step in (3, 4):
        (home / f"hold-{step}").touch()
    desk, first = typed(cluster, "desk", *words, plugin(home, HELD_STEPS))
    desk.shows("waiting for 1 more machine")
    laptop, second = joined(cluster)
    for terminal in (desk, laptop):
        assert len(terminal.shows("step 2/6").splitlines()) <= 20
    cluster.until(lambda: json.loads((cluster.run / "run.json").read_text()).get("committed") == 2)
    for terminal in (desk, laptop):
        terminal.shows("step 2/6")
    assert_as_stored("start", desk, laptop)

    second.end()
    desk.shows("laptop is silent")
    laptop, second = joined(cluster)
    desk.shows("the run resumes")
    (home / "hold-3").unlink()
    cluster.until(lambda: json.loads((cluster.run / "run.json").read_text())["committed"] == 3)
    for terminal in (desk, laptop):
        terminal.shows("step 3/6")
    assert_as_stored("recovery", desk, laptop)

    first.send_signal(signal.SIGINT)
    desk.shows("saving and stopping")
    (home / "hold-4").unlink()
    assert (first.wait(60), second.wait(60)) == (130, 130)
    assert_as_stored("stop", desk, laptop)


def converse(cluster):
    desk, first = typed(cluster, "desk", "chat", "run", "--nodes=2", "--tokens=1000")
    desk.shows("thinwire join")
    laptop, second = joined(cluster)
    desk.shows(">>>")
    desk.types("/base")
    desk.shows("base>")
    home = cluster.folder / "first"
    (home / "hold-answer").touch()
    desk.types("red is warm")
    cluster.until((home / "answers").exists)
    first.send_signal(signal.SIGINT)  # This ends only the answer, after its first token.
    time.sleep(2)
    (home / "hold-answer").unlink()
    desk.shows("base>", count=2)
    desk.types("/bye")
    assert (first.wait(60), second.wait(60)) == (0, 0), desk.text
    assert_as_stored("chat", desk, laptop)


@pytest.mark.long
def test_the_screens_and_the_report_of_a_start_a_recovery_a_stop_and_an_end(tmp_path):
    with Cluster(tmp_path) as cluster:
        prepare(cluster, longest=60, hidden_size=256, intermediate_size=512)
        start_lose_and_stop(cluster)
        desk, first = typed(cluster, "desk", "finetune", "--resume", "run", "--nodes", "2")
        desk.shows("thinwire join")
        laptop, second = joined(cluster)
        assert (first.wait(100), second.wait(60)) == (0, 0), desk.text
        assert_as_stored("end", desk, laptop)
        converse(cluster)
    (page,) = Runs([cluster.run]).read_all()
    device = "cuda:0 in bfloat16"
    assert [row[:2] for row in page["machines"]] == [["desk", device], ["laptop", device]]
    assert [row[0] for row in page["interruptions"]] == ["2", "4"]
    assert page["summary"]["bound"]["latency_ms"] > 0
    assert len(page["examples"]) == 1


@pytest.mark.long
def test_the_loss_before_is_that_of_the_base_and_changes_no_step(tmp_path):
    import transformers

    prepare(Cluster(tmp_path), longest=60)
    home = tmp_path / "first"
    words = ["finetune", "base", "chats.jsonl", "--data.validation=held.jsonl", "--steps=3"]
    words += ["--nproc=2", "--device=cpu", "--forward=raw", "--backward=int2:round=stochastic"]
    without, with_examples = (
        json.loads(
            forks.done(*words, f"--train.examples={n}", f"--out={n}", "--json", cwd=home).stdout
        )
        for n in (0, 1)
    )
    assert with_examples["val_loss"] == without["val_loss"]
    model = transformers.AutoModelForCausalLM.from_pretrained(home / "base")
    tokenizer = transformers.AutoTokenizer.from_pretrained(home / "base")
    expected = loss_of_answers(model, tokenizer, home / "held.jsonl")
    assert with_examples["val_loss_before"] == pytest.approx(expected, abs=1e-5)


@pytest.mark.long
def test_the_screen_of_a_quick_run_and_what_verbose_adds(tmp_path):
    words = ["train", "--quick", "--steps=2", "--device=cpu"]
    with Cluster(tmp_path) as cluster:
        calm, process = typed(cluster, "desk", *words, "--out=run")
        assert process.wait(100) == 0
        assert_as_stored("quick", calm)
        verbose, process = typed(cluster, "desk", *words, "--verbose")
        assert process.wait(100) == 0
        assert "What crossed the links" in verbose.text
        assert "sha256" in verbose.text
