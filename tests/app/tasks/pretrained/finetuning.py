"""``thinwire finetune`` on tiny models, and what transformers and PEFT make of its results."""

import json

import peft
import torch
import transformers

from tests import forks
from tests.app.export.gguf_runs import save_base
from tests.models import saved
from thinwire.app.runs.metrics import read_metrics

ALONE = ["--nproc=1", "--train.examples=0", "--device=cpu"]
PAIRS = [(question, "green one") for question in saved.texts(12)]


def chat(question, answer):
    return [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]


def write_rows(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def prepare(home, model_type="llama", **changes):
    """Save ``base`` and ``chats.jsonl``, and return the model."""
    write_rows(home / "chats.jsonl", [{"messages": chat(*pair)} for pair in PAIRS])
    return save_base(home, model_type, **changes)


def finetune(home, *options, model="base", data="chats.jsonl", out="run", code=0):
    """Train with the data as their own validation data, and return the output."""
    words = ["finetune", model, data, f"--out={out}", f"--data.validation={data}", *ALONE, *options]
    done = forks.done(*words, cwd=home, code=code)
    assert "Traceback" not in done.stderr
    return done.stdout + done.stderr


def tuned(home, adapter="run/adapter"):
    base = transformers.AutoModelForCausalLM.from_pretrained(home / "base")
    return peft.PeftModel.from_pretrained(base, home / adapter)


def loss_of_answers(model, home):
    """Return the mean loss of the tokens behind the generation prompt, one chat at a time."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(home / "base")
    losses = []
    for pair in PAIRS:
        messages = chat(*pair)
        prompt = tokenizer.apply_chat_template(messages[:1], add_generation_prompt=True)[
            "input_ids"
        ]
        ids = torch.tensor(tokenizer.apply_chat_template(messages)["input_ids"])
        with torch.no_grad():
            logits = model(input_ids=ids[None]).logits[0, len(prompt) - 1 : -1]
        answer = ids[len(prompt) :]
        losses.append(torch.nn.functional.cross_entropy(logits.float(), answer, reduction="none"))
    return torch.cat(losses).mean().item()


def summary_of(run):
    return json.loads((run / "summary.json").read_text())


def first_loss(run):
    return next(record["loss"] for record in read_metrics(run) if "loss" in record)
