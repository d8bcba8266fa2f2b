"""Commands take a run, its exports, an adapter or a base model, wherever that makes sense."""

import json
import shutil
from functools import partial
from pathlib import Path

import peft
import pytest
import torch
import transformers

from tests import forks, hubs
from tests.app.generate.test_chat import FINETUNE, SYSTEM, TOKENS, chat, expected_turns, prepare
from tests.app.train_line import parse_train_args
from tests.chaos import KEY, Cluster
from thinwire.app.cli import main
from thinwire.app.cli.export import parse_export_args
from thinwire.app.cli.finetune_line import add_model_and_data
from thinwire.app.cli.stand_in import fit_to_memory, open_as_run
from thinwire.app.runs.stored_run import StoredRun

QUESTION = "one two"
ASK_AS_TRAINED = [QUESTION, f"--tokens={TOKENS}", "--json"]
ASK = [*ASK_AS_TRAINED, "--chat"]


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("trained")
    prepare(folder)
    forks.done(*FINETUNE, cwd=folder)
    shutil.copytree(folder / "run/adapter", folder / "copied")
    return folder


@pytest.fixture
def home(trained, tmp_path, monkeypatch):
    """A working folder with ``base``, ``run``, and the run's adapter as ``copied``."""
    folder = shutil.copytree(trained, tmp_path / "first")
    monkeypatch.chdir(folder)
    return folder


def list_files(folder):
    return sorted(folder.rglob("*"))


def fake_export(name, step=None):
    """Make a folder of the run that has only the card of an export, perhaps of another step."""
    card = Path("run/adapter/README.md").read_text()
    Path("run", name).mkdir()
    Path("run", name, "README.md").write_text(card.replace("step: 3", f"step: {step or 3}"))


def score_answers(model, folder):
    """Return the mean loss of the answers in the chats, as transformers computes it."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "base")
    losses = []
    for line in (folder / "chats.jsonl").read_text().splitlines():
        messages = json.loads(line)["messages"]
        ids = torch.tensor(tokenizer.apply_chat_template(messages)["input_ids"])
        prompt = tokenizer.apply_chat_template(messages[:-1], add_generation_prompt=True)
        with torch.no_grad():
            logits = model(ids[None]).logits[0, :-1]
        each = torch.nn.functional.cross_entropy(logits, ids[1:], reduction="none")
        losses.append(each[len(prompt["input_ids"]) - 1 :])
    return torch.cat(losses).mean().item()


@pytest.mark.parametrize("name", ["run", "run/adapter", "run/adapter/", "run/model"])
def test_the_folders_of_a_result_stand_for_their_run(home, name):
    with open_as_run(name, {}) as folder:
        assert folder == Path("run")
    assert parse_export_args([name])[1] == Path("run")
    assert parse_train_args(["--resume", name])[1] == Path("run")
    given = add_model_and_data({}, {}, [name, "chats.jsonl"])
    assert Path(given["lora.adapter"]) == Path("run/adapter")
    for command in ("inspect", "report", "data"):
        assert main([command, name]) == 0


def test_an_export_of_another_step_is_not_taken_for_the_result(home):
    fake_export("step-2", step=2)
    assert parse_export_args(["run/step-2"])[5] == 2
    assert main(["compensate", "run/step-2"]) == 2


def test_an_export_beside_one_of_another_type_is_named_by_its_own(home, capsys):
    def choose_folder(*words):
        return parse_export_args(["run", *words])[3].name

    assert choose_folder("--to=gguf", "--dtype=q8_0") == "export-gguf"
    fake_export("export-gguf")
    Path("run/export-gguf/model-f16.gguf").touch()
    assert choose_folder("--to=gguf", "--dtype=Q8_0") == "export-gguf-q8_0"
    assert main(["export", "run", "--to=gguf"]) == 2
    assert "export-gguf is there already" in capsys.readouterr().err
    assert main(["export", "run/adapter"]) == 0
    assert choose_folder("--dtype=bfloat16") == "export-hf-bf16"


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("chat runs/tow", "did you mean 'runs/two'?"),
        ("finetune runs/tow chats.jsonl", "did you mean 'runs/two'?"),
        ("eval rnu", "did you mean 'run'?"),
        ("chat run/adaptr", "there is no folder run/adaptr"),
        ("chat runs", "name one, as runs/two"),
        ("chat run/rank-0", "name one, as run"),
        ("chat run/export-gguf", "name its run, run"),
        ("chat base --base", "is a whole model"),
        ("chat run --model.dtype nf4", "leave --model.dtype out"),
        ("eval base", "name a file"),
        ("eval copied chats.jsonl --dtype q4_0", "name a run"),
        ("export base", "name the --out folder"),
        ("report copied", "name the --out folder"),
        ("finetune --resume copied", "name the --out folder"),
        ("finetune runs/two chats.jsonl", "thinwire export runs/two --to adapter"),
        ("run runs/two", "did you mean 'chat'?"),
    ],
)
def test_what_makes_no_sense_is_refused_with_advice(home, capsys, line, advice):
    shutil.copytree("run", "runs/two", ignore=shutil.ignore_patterns("adapter"))
    fake_export("export-gguf")
    assert main(line.split()) == 2
    (shown,) = capsys.readouterr().err.splitlines()
    assert advice in shown


@pytest.mark.long_except("base")
@pytest.mark.parametrize("name", ["base", "copied", "run/export-hf"])
def test_a_model_answers_as_in_transformers_and_leaves_nothing(home, name):
    if name == "run/export-hf":
        forks.done("export", "run", cwd=home)
    before = list_files(home)
    is_base = name == "base"
    shown = forks.done("generate", name, *(ASK if is_base else ASK_AS_TRAINED), cwd=home)
    ((text, _),) = expected_turns(home, [QUESTION], "" if is_base else SYSTEM, is_base)
    assert json.loads(shown.stdout)["text"] == text
    assert list_files(home) == before


@pytest.mark.long
@pytest.mark.parametrize(
    ("line", "reply"),
    [("/set parameter temperature 0.7", "--temperature"), ("/base", "this model has none")],
)
def test_a_chat_with_a_base_says_what_it_lacks(home, line, reply):
    with forks.Fork(partial(chat, [QUESTION, line], model="base"), home) as process:
        _, err = process.communicate(100)
    ((text, _),) = expected_turns(home, [QUESTION], "", is_base=True)
    assert text in err
    assert reply in err


@pytest.mark.long
def test_a_model_on_the_hub_answers(home, tmp_path, monkeypatch):
    from huggingface_hub import constants

    with hubs.of_folder(home / "base", tmp_path / "cache", monkeypatch):
        more = {"HF_ENDPOINT": constants.ENDPOINT, "HF_HUB_CACHE": constants.HF_HUB_CACHE}
        ask = partial(forks.command, ("generate", "owner/tiny", *ASK))
        with forks.Fork(ask, home, more | {"HF_HUB_OFFLINE": "0"}) as process:
            out, err = process.communicate(100)
    ((text, _),) = expected_turns(home, [QUESTION], "", is_base=True)
    assert json.loads(out).get("text") == text, err


@pytest.mark.long
def test_an_adapter_of_peft_is_scored_beside_its_base(home):
    base = transformers.AutoModelForCausalLM.from_pretrained("base")
    expected = {"base": score_answers(base, home)}
    tuned = peft.get_peft_model(base, peft.LoraConfig(r=4, init_lora_weights=False))
    tuned.save_pretrained("foreign")
    expected["tuned"] = score_answers(tuned, home)
    shown = forks.done("eval", "foreign", "chats.jsonl", "--base", "--json", cwd=home)
    losses = {score["model"]: score["loss"] for score in json.loads(shown.stdout)["scores"]}
    assert losses == pytest.approx(expected, rel=1e-4)


@pytest.mark.long
@pytest.mark.parametrize(("share", "nodes", "dtype"), [(0.75, 1, "bfloat16"), (0.75, 2, "float32")])
def test_a_model_is_held_in_the_first_type_that_fits(home, monkeypatch, share, nodes, dtype):
    size = 4 * transformers.AutoModelForCausalLM.from_pretrained("base").num_parameters()
    monkeypatch.setattr(
        "thinwire.app.planning.estimate.memory.physical_memory", lambda: share * size
    )
    options = {"nodes": str(nodes), "device": "cpu"}
    with open_as_run("base", options) as folder:
        fit_to_memory(folder, options)
        assert StoredRun(folder).read_config().model.dtype == dtype
    assert not folder.exists()


def run_on_two_machines(home, *words, may_leave=("thinwire-received",)):
    """Return the JSON document of a command that a machine with an empty folder joins."""
    second = home.with_name("second")
    second.mkdir()
    with Cluster(home.parent) as cluster:
        address = f"127.0.0.1:{cluster.port}"
        words = (*words, "--nodes=2", f"--address={address}", f"--listen={address}")
        for folder, line in ((second, ("join", address)), (home, words)):
            more = forks.with_own_cache(folder) | {"THINWIRE_KEY": KEY}
            process = cluster.enter_context(forks.Fork(partial(forks.command, line), folder, more))
        out, err = process.communicate(100)
    assert process.returncode == 0, err
    assert {path.name for path in second.iterdir()} <= {*may_leave}
    return json.loads(out)


@pytest.mark.long
@pytest.mark.parametrize("name", ["base", "copied"])
def test_two_machines_answer_without_a_run(home, name):
    is_base = name == "base"
    ((text, _),) = expected_turns(home, [QUESTION], "" if is_base else SYSTEM, is_base)
    document = run_on_two_machines(home, "generate", name, *(ASK if is_base else ASK_AS_TRAINED))
    assert (document["text"], document["stages"]) == (text, 2)


@pytest.mark.long
def test_two_machines_ask_a_run_as_it_was_trained(home):
    ((text, _),) = expected_turns(home, [QUESTION], SYSTEM, False)
    document = run_on_two_machines(home, "generate", "run", *ASK_AS_TRAINED, may_leave=["runs"])
    assert document["text"] == text


@pytest.mark.long
@pytest.mark.parametrize(("dtype", "tolerance"), [("float32", 1e-4), ("int8", 0.02)])
def test_two_machines_score_a_base(home, dtype, tolerance):
    words = ["eval", "base", "chats.jsonl", f"--model.dtype={dtype}", "--json"]
    document = run_on_two_machines(home, *words)
    expected = score_answers(transformers.AutoModelForCausalLM.from_pretrained("base"), home)
    assert (document["run"], document["step"]) == ("base", None)
    assert document["scores"][0]["model"] == "base"
    assert document["scores"][0]["loss"] == pytest.approx(expected, rel=tolerance)
