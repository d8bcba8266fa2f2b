"""What a user types before and after ``thinwire finetune --dpo``."""

import json

import pytest
import torch
from safetensors.torch import load_file

from tests import forks
from tests.app.tasks.pretrained.finetuning import (
    PAIRS,
    chat,
    finetune,
    loss_of_answers,
    prepare,
    summary_of,
    tuned,
    write_rows,
)
from tests.app.tasks.pretrained.test_continued_adapter import save_adapter
from thinwire.app.cli import main
from thinwire.app.cli.finetune_line import split_model_and_data
from thinwire.app.config import by_name
from thinwire.app.config.config import ConfigError
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.app.runs import adapter_config

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    home = tmp_path_factory.mktemp("dpo")
    prepare(home)
    save_adapter(home, trainable_token_indices=[2, 3], lora_dropout=0.1)
    rows = [{"chosen": chat(*pair), "rejected": chat(pair[0], "red two")} for pair in PAIRS]
    write_rows(home / "pairs.jsonl", rows)
    return home


@pytest.fixture(scope="module")
def output(home):
    options = "--dpo", "--steps=3", "--train.lr=0.01", "--train.beta=0.2"
    return finetune(home, *options, model="given", data="pairs.jsonl")


def evaluate(home, *words):
    return json.loads(forks.done("eval", "run", *words, "--json", cwd=home).stdout)["scores"][0]


@pytest.mark.parametrize("line", ["--dpo gpt2 a", "gpt2 --dpo a", "--dpo true gpt2 a"])
def test_the_option_may_stand_anywhere(line):
    assert split_model_and_data(line.split(), ()) == (["gpt2", "a"], ["--dpo=true"])


@pytest.mark.parametrize(
    ("option", "answer"),
    [
        *((option, "'--train.beta'") for option in ("--beta", "--dpo_beta")),
        *((option, "'--dpo'") for option in ("--rl", "--stage")),
        ("--loss_type", "'--train.loss_type'"),
        ("--kto", "KTO is not built"),
    ],
)
def test_the_spellings_of_other_tools_lead_to_ours(option, answer, capsys):
    assert main(["finetune", "model", "pairs.jsonl", option, "dpo"]) == 2
    assert answer in capsys.readouterr().err


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"lora.rank": None}, "only adapters"),
        ({"lora.tokens": "3"}, "no rows of tokens"),
        ({"train.neftune_noise_alpha": 5.0}, "neftune"),
        ({"train.compile": "eager"}, "--train.compile"),
        ({"data.pack": True}, "--data.pack"),
        ({"model.kind": "classifier"}, "train.dpo true is a setting of causal-lm"),
        ({"plan.difference": "int99"}, "--plan.difference"),
        ({"plan.difference": "delta(int4)"}, "plain codec"),
        ({"train.dpo": False, "train.beta": 0.5}, "add --dpo"),
    ],
)
def test_what_cannot_work_is_refused_with_the_settings(home, changes, message):
    values = {"model.path": str(home / "base"), "data.path": str(home / "pairs.jsonl")}
    values |= {"train.dpo": True, "lora.rank": 4, "nproc": 1}
    with pytest.raises(ConfigError, match=message):
        resolve(by_name.build(values | changes))


def test_an_adapter_keeps_its_tokens_but_gets_no_more(home):
    values = {"lora.adapter": str(home / "given"), "train.dpo": True}
    adapter_config.complete_settings(values | {"lora.tokens": "3,2"})
    with pytest.raises(ConfigError, match="no rows of tokens"):
        adapter_config.complete_settings(values | {"lora.tokens": "2,3,4"})


@pytest.mark.long
def test_the_run_and_its_card_name_the_reference_and_the_preferred_pairs(home, output):
    wins = round(12 * summary_of(home / "run")["val_rewards/accuracies"])
    sentence = f"preferred in {wins} of 12 held-out pairs"
    for part in (sentence, "a frozen copy of", "rows stay frozen", "dropout is off", "chat run"):
        assert part in output
    card = (home / "run/adapter/README.md").read_text()
    for part in (sentence, "beta 0.2", "`given`", "apply_chat_template"):
        assert part in card


@pytest.mark.long
def test_exports_have_the_frozen_rows_but_not_the_reference(home, output):
    before, after = (
        load_file(home / name / "adapter_model.safetensors") for name in ("given", "run/adapter")
    )
    for name, tensor in before.items():
        assert torch.allclose(tensor, after[name], atol=1e-7) == ("token" in name)
    forks.done("export", "run", "--to=safetensors", "--out=plain", cwd=home)
    assert len(load_file(home / "plain/model.safetensors")) == len(after)


@pytest.mark.long
def test_eval_scores_pairs_as_the_run_did_and_chats_as_peft_does(home, output):
    assert evaluate(home)["loss"] == pytest.approx(summary_of(home / "run")["val_loss"], abs=1e-5)
    expected = loss_of_answers(tuned(home), home)
    assert evaluate(home, "chats.jsonl", "--base")["loss"] == pytest.approx(expected, abs=1e-4)
    assert "ordinary chats" in forks.done("eval", "run", "--base", cwd=home, code=2).stderr
