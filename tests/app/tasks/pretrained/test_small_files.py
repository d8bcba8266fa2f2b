"""``finetune`` on several small files: what it reads, shows, validates and exports."""

import json
import shlex
from pathlib import Path

import pytest
import transformers
from huggingface_hub import ModelCard
from PIL import Image

from tests import forks
from tests.app.tasks.pretrained.finetuning import chat, prepare, summary_of, write_rows
from thinwire.app.cli import main
from thinwire.app.cli.finetune_line import join_data_paths, split_model_and_data
from thinwire.app.config import by_name
from thinwire.app.data import files, records
from thinwire.app.data.columns import Wanted
from thinwire.app.launch.transfer import inputs
from thinwire.utils.console.screen import console
from thinwire.utils.errors import DataError

NAMES = ["a.jsonl", "a.jsonl, copy.jsonl", "b[1].jsonl", " c #2.jsonl"]
NAMES += [f"one-of-many-files-{number}.jsonl" for number in range(12)]
SPY = """
import torch
import thinwire as tw
from thinwire.app.train import examples  # It keeps its function, so its validation is not counted.
from thinwire.app.train import evaluation, final_validation, trainer

def counting(*arguments, evaluate=evaluation.evaluate, **options):
    with open("validations", "a") as file:
        file.write("x")
    return evaluate(*arguments, **options)

evaluation.evaluate = trainer.evaluate = final_validation.evaluate = counting

tw.register_optimizer("spy")(torch.optim.SGD)  # A plugin has to register something.
"""


@pytest.fixture
def home(tmp_path, monkeypatch):
    """A working folder with a comma in its name, and a chat in each of ``NAMES``."""
    folder = tmp_path / "my, data"
    folder.mkdir()
    monkeypatch.chdir(folder)
    for number, name in enumerate(NAMES):
        write_rows(Path(name), [{"messages": chat(f"one {number}", "red")}])
    return folder


def read(path):
    return records.load(path, Wanted(labelled=False)).train


def test_each_file_is_read_once_and_from_any_folder(home, monkeypatch):
    path = join_data_paths([*NAMES, "./a.jsonl", str(home / NAMES[2]), "one-*.jsonl"])
    assert [record.path for record in read(path)] == NAMES
    stored = files.to_absolute(path)
    assert len(read(stored)) == len(NAMES)
    stored = files.to_absolute(join_data_paths(NAMES))
    monkeypatch.chdir(home.parent)
    assert [Path(record.path).name for record in read(stored)] == NAMES


def test_a_sent_copy_has_all_files(home):
    config = by_name.build({"data.path": join_data_paths(NAMES)})
    (source,) = inputs.list_sources(config, None, ["data"], console(False))
    assert [*source.roots] == source.patterns == NAMES


@pytest.mark.usefixtures("home")
def test_an_error_names_its_file_and_line():
    with Path(NAMES[1]).open("a") as file:
        file.write('{"messages": [}\n' * 4 + json.dumps({"messages": chat("a", "b")}))
    with pytest.raises(DataError, match=r"^a\.jsonl, copy\.jsonl line 2"):
        read(join_data_paths(NAMES))


@pytest.mark.usefixtures("home")
@pytest.mark.parametrize("name", ["run.toml", "settings"])
def test_a_file_of_settings_is_no_data(name):
    Path(name).write_text("[train]\nlr = 0.1\n")
    words = ["base", "a.jsonl", name, "--steps", "3", "*.csv"]
    operands, rest = split_model_and_data(words, ())
    assert (operands, rest[0], len(rest)) == (["base", "a.jsonl", "*.csv"], name, 2)


@pytest.mark.usefixtures("home")
@pytest.mark.parametrize(("name", "text"), [("sums.txt", "x = 1\ny = 2\n"), ("a.json", '["red"]')])
def test_data_that_happen_to_be_toml_are_no_settings(name, text):
    Path(name).write_text(text)
    assert split_model_and_data(["base", "a.jsonl", name], ()) == (["base", "a.jsonl", name], [])


def test_several_files_are_previewed_without_a_model(tmp_path, capsys):
    paths = [tmp_path / "a.jsonl", tmp_path / "b.jsonl"]
    for path in paths:
        write_rows(path, [{"messages": chat(path.stem, "red")}])
    assert main(["data", *map(str, paths), "--json"]) == 0
    samples = json.loads(capsys.readouterr().out)["samples"]
    assert [sample["messages"][0]["content"] for sample in samples] == ["a", "b"]


def test_a_model_with_only_a_mix_is_not_previewed_as_data(home, capsys):
    prepare(home)
    assert main(["data", "base", "--data.mix=chats.jsonl:2", "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert main(["data", "--model.path=base", "--data.mix=chats.jsonl:2", "--json"]) == 0
    named = json.loads(capsys.readouterr().out)
    assert [part["rows"] for part in shown["mix"]] == [part["rows"] for part in named["mix"]]
    assert len(shown["mix"]) == 1


def test_the_images_of_a_pretrained_classifier_are_previewed(tmp_path, capsys):
    transformers.ViTConfig().save_pretrained(tmp_path / "vit")
    for name in "cat", "dog":
        (tmp_path / "images" / name).mkdir(parents=True)
        Image.new("RGB", (8, 8)).save(tmp_path / "images" / name / "one.png")
    model = f"--model.path={tmp_path / 'vit'}", "--model.kind=image-classifier"
    assert main(["data", str(tmp_path / "images"), *model, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["classes"] == {"cat": 1, "dog": 1}


@pytest.mark.long
def test_the_last_step_is_the_result_and_another_can_be_exported(home):
    prepare(home)
    Path("faq.csv").write_text("question,answer\none csv,red\n")
    write_rows(Path("held.jsonl"), [{"messages": chat(f"two {n}", "blue " * 9)} for n in range(3)])
    Path("spy.py").write_text(SPY)
    words = ["finetune", "base", *NAMES, "faq.csv", "--data.validation=held.jsonl", "--out=run"]
    words += ["--nproc=1", "--steps=12", "--train.eval-steps=2", "--train.lr=0.02"]
    shown = forks.done(*words, "--plugin=spy.py", cwd=home).stdout
    summary = summary_of(home / "run")
    assert (
        summary["best_step"] == ModelCard.load("run/adapter/README.md").data["thinwire_step"] == 12
    )
    assert len(Path("validations").read_text()) == 6  # after every second step
    examples = [(x["expected"].split()[0], x["trained"]) for x in summary["examples"]]
    assert examples == [("blue", False), ("blue", False), ("red", True)]

    (line,) = (line for line in shown.splitlines() if "--step" in line)
    command = shlex.split(line.partition("thinwire ")[2])
    forks.done(*command, cwd=home)
    exported = ModelCard.load(Path(command[-1], "README.md")).data["thinwire_step"]
    assert exported == summary["lowest_validation"]["step"] < 12

    forks.done(
        "finetune",
        "--resume",
        str(home / "run"),
        "--steps=13",
        "--train.examples=2",
        cwd=home.parent,
    )
    assert len(summary_of(home / "run")["examples"]) == 2
