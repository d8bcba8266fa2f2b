"""The README's own lines: ``thinwire finetune MODEL DATA --nodes 2``, and ``thinwire join``.

No option lays the run out. The machines have simulated GPUs, whose memory decides what the
arrangement can choose.
"""

import json
import math
import random
import signal

import peft
import pytest
import torch
import transformers

from tests.chaos import Cluster
from tests.forks import with_device
from tests.models import saved
from thinwire.app.runs import migration
from thinwire.app.runs.metrics import read_metrics

STEPS = 6
#: The run is short, so it needs a high learning rate for its loss to fall.
SHORT = [f"--steps={STEPS}", "--train.lr=0.005", "--train.examples=0"]
FINETUNE = ["finetune", "base", "chats.jsonl", "--nodes=2", "--data.validation=held.jsonl"]
FINETUNE += ["--out=run", *SHORT]
#: The weights have bfloat16 on a GPU, and float32 where PEFT reads the adapter.
CLOSE = 0.01


def write_chats(path, count, longest):
    """Write chats with log-uniform lengths, whose answers count "one two three" again and again."""
    draw = random.Random(count)
    with path.open("w") as file:
        for _ in range(count):
            length = round(math.exp(draw.uniform(math.log(8), math.log(longest))))
            asked = draw.randrange(1, length - 1)
            question = " ".join(draw.choices(saved.WORDS, k=asked))
            answer = " ".join(["one", "two", "three"][k % 3] for k in range(length - asked))
            messages = [
                {"role": "user", "content": question},
                {"role": "assistant", "content": answer},
            ]
            print(json.dumps({"messages": messages}), file=file)


def prepare(cluster, longest, **sizes):
    """Give the starting machine a model and chats. The other machine has neither."""
    folder = cluster.folder / "first"
    saved.save(folder / "base", max_position_embeddings=1024, initializer_range=0.1, **sizes)
    # Without its line breaks, the template ends a turn with the end-of-text token alone.
    (folder / "base" / "chat_template.jinja").write_text(saved.TEMPLATE.replace("\n", " "))
    write_chats(folder / "chats.jsonl", 40, longest)
    write_chats(folder / "held.jsonl", 6, longest)


def typed(cluster, words, first_bytes, second_bytes):
    """Type ``words`` on one machine and ``join`` on another, with GPUs of these sizes."""
    words = [*words, "--address=127.0.0.1"]  # which keeps the run on loopback
    first = cluster.typed("first", *words, **with_device("cuda", first_bytes))
    address = f"127.0.0.1:{cluster.port}"
    second = cluster.typed("second", "join", address, **with_device("cuda", second_bytes))
    return first, second


def loss_of_answers(model, tokenizer, path):
    """Return the mean loss over the tokens of the answers, with each chat computed alone."""
    total = 0.0
    count = 0
    for line in path.read_text().splitlines():
        question, answer = json.loads(line)["messages"]
        prompt = tokenizer.apply_chat_template([question], add_generation_prompt=True)["input_ids"]
        learned = [*tokenizer.encode(answer["content"]), tokenizer.eos_token_id]
        tokens = torch.tensor([prompt + learned])
        labels = torch.tensor([[-100] * len(prompt) + learned])
        with torch.no_grad():
            total += len(learned) * model(input_ids=tokens, labels=labels).loss.item()
        count += len(learned)
    return total / count


def assert_peft_reads_the_trained_model(run):
    """Check that PEFT reaches the run's validation loss with the exported adapter."""
    base = run.parent / "base"
    held = run.parent / "held.jsonl"
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    model = transformers.AutoModelForCausalLM.from_pretrained(base)
    before = loss_of_answers(model, tokenizer, held)
    tuned = peft.PeftModel.from_pretrained(model, run / "adapter")
    after = loss_of_answers(tuned, tokenizer, held)
    summary = json.loads((run / "summary.json").read_text())
    assert after == pytest.approx(summary["val_loss"], abs=CLOSE)
    assert after < before - 30 * CLOSE
    # These begin as zeros, so each that is not zero has come from the machine that trained it.
    matrices = [x for name, x in tuned.state_dict().items() if "lora_B" in name]
    assert len(matrices) == 7 * model.config.num_hidden_layers
    assert all(x.any() for x in matrices)
    steps = [record["step"] for record in read_metrics(run) if "loss" in record]
    assert steps == [*range(1, STEPS + 1)]


def layout(run):
    """Return the machines, replicas and stages of a run."""
    settings = migration.read_settings(run)
    return settings["machines"], settings["parallel.data"], settings["pipeline.stages"]


@pytest.mark.long
def test_a_model_that_fits_each_machine_trains_as_replicas(tmp_path):
    with Cluster(tmp_path) as cluster:
        # The choice must not depend on how busy the cores are. A single block allows no pipeline,
        # which would be nearly as fast, and long chats make a step cost far more than the exchange.
        prepare(cluster, longest=800, num_hidden_layers=1, hidden_size=64, intermediate_size=512)
        first, second = typed(cluster, [*FINETUNE, "--train.batch=16"], 1e9, 1e9)
        cluster.completes(first, second)
        assert layout(cluster.run) == (2, 2, 1), first.out.read_text()
    assert_peft_reads_the_trained_model(cluster.run)


def test_a_model_that_fits_neither_machine_trains_as_a_pipeline_that_resumes(tmp_path):
    memory = 7e6
    with Cluster(tmp_path) as cluster:
        prepare(cluster, longest=60, hidden_size=256, intermediate_size=512)
        first, second = typed(cluster, FINETUNE, memory, memory)
        cluster.until(cluster.losses)
        first.send_signal(signal.SIGINT)
        assert (first.wait(60), second.wait(60)) == (130, 130), cluster.shown()
        assert len(cluster.losses()) < STEPS
        assert "one machine: no fit" in (cluster.run / "details.log").read_text()
        cluster.completes(*typed(cluster, ["finetune", "--resume=run"], memory, memory))
        assert "goes on after step" in cluster.started[-2].out.read_text()
    assert layout(cluster.run) == (2, 1, 2)
    assert_peft_reads_the_trained_model(cluster.run)


@pytest.mark.long
def test_a_machine_that_cannot_hold_a_block_is_left_out(tmp_path):
    with Cluster(tmp_path) as cluster:
        prepare(cluster, longest=200, num_hidden_layers=2, hidden_size=64, intermediate_size=256)
        first, second = typed(cluster, FINETUNE, 1e9, 1e5)
        cluster.completes(first, second)
        assert "this machine is left out" in second.err.read_text()
    assert layout(cluster.run) == (1, 1, 1)
    assert_peft_reads_the_trained_model(cluster.run)
