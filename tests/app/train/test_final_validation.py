"""One pass at the end of a run gives the loss of transformers, unless two are needed."""

import pytest
import torch
import transformers

from tests.app import one_process
from tests.app.tasks.pretrained.test_prefixes import losses, options, write_chats
from thinwire.app.runs.metrics import read_metrics
from thinwire.app.train import final_validation
from thinwire.app.train.build import Run

ONCE = "--train.exact-validation=false"
#: The changes to a run, its passes at the end (with codecs or without), and the links of its loss.
CASES = {
    "default": ([ONCE], [True], "compressed"),
    "no best": ([ONCE, "--train.save-best=false"], [True], "compressed"),
    "own codec": ([ONCE, "--forward=int8"], [False], "uncompressed"),
    "few tokens": ([ONCE, "--model.dtype=bfloat16"], [False], "uncompressed"),
    "train": ([], [True, False], "uncompressed"),
    "sparse": ([ONCE, "--forward=topk:0.99"], [True, False], "uncompressed"),
    "harmful": ([ONCE, "--forward=int1"], [True, False], "uncompressed"),
    "unprobed": ([ONCE, "--train.probe-links=false"], [True, False], "uncompressed"),
}


@pytest.fixture
def words(tmp_path):
    """The options of a run whose adapters stay zero, so that its loss is that of the base."""
    write_chats(tmp_path / "chats.jsonl", range(1, 9))
    words = options(tmp_path, hidden_size=64, num_hidden_layers=2, initializer_range=0.05)
    words += ["--lora.rank=2", "--train.batch=4", "--train.lr=1e-12", "--train.save-best=true"]
    return [*words, "--forward=default", f"--data.validation={tmp_path / 'held.jsonl'}"]


def compute_loss(folder, chats):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    each = []
    for messages in chats:
        row = tokenizer.apply_chat_template(messages, return_assistant_tokens_mask=True)
        ids = torch.tensor(row["input_ids"])
        logits = model(ids[None]).logits[0, :-1]
        token_losses = torch.nn.functional.cross_entropy(logits, ids[1:], reduction="none")
        each.append(token_losses[torch.tensor(row["assistant_masks"][1:]).bool()])
    return torch.cat(each).mean().item()


@pytest.mark.long_except("default", "harmful")
@pytest.mark.parametrize("case", CASES)
def test_a_run_makes_only_the_passes_that_it_needs(case, words, tmp_path, monkeypatch):
    changes, expected, links = CASES[case]
    held = write_chats(tmp_path / "held.jsonl", range(20, 24), rest=100)
    passes = []
    evaluate_batch = Run.evaluate_batch

    def count(run, batch, samples, codec):
        passes.append(codec)
        return evaluate_batch(run, batch, samples, codec)

    monkeypatch.setattr(Run, "evaluate_batch", count)
    one_process.train(tmp_path / "run", [*words, "--steps=2", *changes])
    summary = one_process.summary_of(tmp_path / "run")
    assert passes == expected
    assert summary["validation"] == {"passes": len(expected), "links": links}
    assert summary["val_loss"] == pytest.approx(compute_loss(tmp_path / "model", held), abs=0.002)
    assert (summary["val_loss"] == summary["val_loss_codec"]) == (len(expected) == 1)
    assert "val_perplexity_codec" in summary


@pytest.mark.long
def test_the_finer_pass_leaves_no_trace_in_a_run_that_trains_longer(words, tmp_path, monkeypatch):
    write_chats(tmp_path / "held.jsonl", range(20, 24), rest=100)
    monkeypatch.setattr(final_validation, "_MAX_KL", 1.0)
    words += ["--train.lr=1e-2", "--train.epochs=3", "--checkpoint.every=100"]
    for name, changes in (("once", [ONCE]), ("twice", [])):
        one_process.train(tmp_path / name, [*words, *changes, "--steps=3"])
        is_fine = one_process.summary_of(tmp_path / name)["validation"]["links"] == "compressed"
        assert is_fine == bool(changes)
        one_process.train(tmp_path / name, [*words, *changes, "--steps=6"], resumed=True)
    assert len(losses(tmp_path / "once")) == 6
    assert losses(tmp_path / "once") == losses(tmp_path / "twice")
    sent = [
        [record["links"] for record in read_metrics(tmp_path / name) if "links" in record]
        for name in ("once", "twice")
    ]
    assert sent[0] == sent[1]
