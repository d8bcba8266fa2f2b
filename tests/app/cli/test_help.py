"""The help of all commands, and the suggestions for options that they do not have."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.blocks import ROOT
from tests.forks import done
from tests.models import saved
from thinwire.app import cli
from thinwire.app.cli.arguments import parse_settings
from thinwire.app.cli.settings_help import FINETUNE_HELP, START_HELP
from thinwire.app.config import by_name, foreign, spelling
from thinwire.app.config.choices import Arrangement, compose
from thinwire.app.config.given import Given
from thinwire.app.runs import migration
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.parser import Parser
from thinwire.utils.console.suggestions import FOREIGN, meant
from thinwire.utils.spec import nearest

COMMANDS = ["", *cli.COMMANDS, "bench codecs", "bench pipeline", "bench exchange"]


def shown(words: str, capsys: pytest.CaptureFixture[str]) -> str:
    with pytest.raises(SystemExit, match="0"):
        cli.main(words.split())
    return capsys.readouterr().out


def flags(text: str) -> set[str]:
    return {*re.findall(r"^  (--[\w.-]+)", text, re.MULTILINE)}


@pytest.mark.parametrize("command", COMMANDS)
def test_help_begins_with_examples_and_fits_a_screen(command, capsys) -> None:
    short, whole = (shown(f"{command} {flag}", capsys) for flag in ("--help", "--help-all"))
    assert short.startswith("examples:\n  thinwire ")
    assert len(short.splitlines()) <= 60
    assert max(map(len, (short + whole).splitlines())) <= 80
    assert "--help-all" in short
    assert flags(short) <= flags(whole)


@pytest.mark.long
def test_help_imports_no_torch() -> None:
    program = f"""
import contextlib, sys
from thinwire.app.cli import main
for command in {COMMANDS}:
    with contextlib.suppress(SystemExit):
        main([*command.split(), "--help"])
    assert "torch" not in sys.modules, command
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, b"")


def test_commands_with_workers_begin_without_the_threads_of_numpy() -> None:
    program = """
import importlib, sys
from thinwire.app.cli import COMMANDS
for name, command in COMMANDS.items():
    if command.starts_ranks:
        importlib.import_module(command.function.partition(":")[0])
        assert "numpy" not in sys.modules, name
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, b"")


def test_the_short_help_of_finetune_says_how_machines_meet_and_compute(capsys) -> None:
    assert {"--address", "--device", "--train.lr"} <= {*shown("finetune --help", capsys).split()}


@pytest.mark.parametrize("command", ["train", "finetune", "start", "plan", "data", "shrink"])
def test_help_all_has_every_setting(command, capsys) -> None:
    whole = shown(f"{command} --help-all", capsys)
    assert all(f"--{entry.name} " in whole for entry in by_name.iter_settings())
    assert not re.search(r"\(default( default)? ?\)", " ".join(whole.split()))


def test_the_first_help_lists_each_command_once_and_begins_with_fine_tuning(capsys) -> None:
    text = shown("--help", capsys).partition("usage:")[2]
    listed = re.findall(r"^  ([a-z]+)  ", text, re.MULTILINE)
    assert sorted(listed) == sorted(cli.COMMANDS)
    assert listed[:4] == ["plan", "data", "finetune", "join"]


def test_the_first_help_shows_lines_of_the_readme(capsys) -> None:
    readme = (ROOT / "README.md").read_text("utf-8")
    examples = shown("--help", capsys).partition("usage:")[0]
    examples = re.sub("runs/(one|two)", "RUN", examples)
    lines = re.findall(r"^  (thinwire .+?)(?:  | \\|$)", examples, re.MULTILINE)
    assert len(lines) > 5
    assert [line for line in lines if line not in re.sub("runs/(one|two)", "RUN", readme)] == []


@pytest.mark.parametrize("command", cli.COMMANDS)
def test_the_first_example_of_a_command_is_its_own(command, capsys) -> None:
    assert shown(f"{command} --help", capsys).startswith(f"examples:\n  thinwire {command}")


@pytest.mark.parametrize(("word", "command"), [("compare", "report"), ("help", "--help")])
def test_a_word_that_is_no_command_leads_to_the_right_one(word, command, capsys) -> None:
    assert cli.main([word, "runs/a"]) == 2
    assert capsys.readouterr().err.endswith(f"did you mean '{command}'?\n")


def test_the_settings_that_finetune_cannot_use_come_last(capsys) -> None:
    last = flags(shown("finetune --help-all", capsys).rpartition("\n\n")[2])
    assert {"--model.layers", "--data.augment", "--parallel.tensor"} <= last
    assert not last & {"--data.label", "--data.size", "--model.context", "--train.lr"}


def test_the_help_of_start_has_its_timeouts() -> None:
    used = by_name.to_values(compose(Given(), None, Arrangement.for_machines(Given(), 2)))
    for name in "pipeline.deadline", "pipeline.first_deadline":
        assert float(START_HELP.defaults[name]) == used[name]


@pytest.mark.long
def test_the_defaults_in_the_help_of_finetune_are_those_of_a_run(tmp_path: Path, capsys) -> None:
    model = saved.save(tmp_path / "model")
    chats = saved.chats(tmp_path / "chats.jsonl")
    done("finetune", model, chats, "--steps", "1", "--out", "run", cwd=tmp_path)
    used = migration.read_settings(tmp_path / "run")
    text = " ".join(shown("finetune --help-all", capsys).split())
    said = {}
    for entry in by_name.iter_settings():
        help_text = FINETUNE_HELP.format_whole(entry)
        assert help_text in text
        if (found := re.search(r"\(default ([^\s,]+)[,)]", help_text)) and entry.name in used:
            said[entry.name] = spelling.from_text(entry, found[1])
    assert len(said) > 40
    assert FINETUNE_HELP.defaults.keys() <= {entry.name for entry in by_name.iter_settings()}
    assert said == {name: used[name] for name in said}
    assert FINETUNE_HELP.defaults["lora.rank"].startswith(f"{used['lora.rank']};")
    assert used["lora.alpha"] == 2 * used["lora.rank"]
    assert float(FINETUNE_HELP.defaults["train.lr"].split(",")[0]) == used["train.lr"]


def test_settings_give_way_to_own_options_in_a_help_that_is_too_long() -> None:
    parser = Parser("thinwire many", "Has many options.")
    for name in [*(f"--some.setting{n}" for n in range(80)), "--own"]:
        parser.add_argument(name, metavar="N", help="a number")
    assert len(parser.format_help().splitlines()) == 60
    assert "--own" in flags(parser.format_help())
    assert len(flags(parser.format_help(everything=True))) == 82


def test_a_command_chooses_its_usage_and_its_common_settings(capsys) -> None:
    common, usage = {"train.lr": "2e-4 by default", "out": ""}, "thinwire new MODEL DATA [options]"
    with pytest.raises(SystemExit):
        parse_settings(["-h"], "new", "Is new.", "", {"own": "its own"}, common=common, usage=usage)
    text = capsys.readouterr().out
    assert flags(text) == {"--config", "--own", "--train.lr", "--out"}
    assert all(part in text for part in (f"usage: {usage}\n", "2e-4 by default", "The run folder"))


SUGGESTIONS = {
    "train --learning_rate 2e-4": "--train.lr",
    "train --learning-rate=2e-4": "--train.lr",
    "train --lerning_rate 2e-4": "--train.lr",
    "train --train.learning_rate 2e-4": "--train.lr",
    "train -lr 2e-4": "--train.lr",
    "train --batch-size 4": "--train.batch",
    "train run.toml --model x": "--model.path",
    "train --output_dir x": "--out",
    "train --max_steps -1": "--steps",
    "train --lora_r 8": "--lora.rank",
    "train --lora_alpha 8": "--lora.alpha",
    "train --bf16": "--train.precision bf16",
    "train --load_in_4bit True": "--model.dtype nf4",
    "train --resume_from_checkpoint x": "--resume",
    "train --dropout 0.1": "--model.dropout' or '--lora.dropout",
    "train --nnodes 2": "--machines",
    "start --nnodes 2": "--nodes",
    "start --node 2": "--nodes",
    "join --model_name_or_path=x": "--model.path",
    "compensate run --learning_rate 1": "--lr",
    "generate run text --max_new_tokens 9": "--tokens",
    "export --output_dir=x": "--out",
}


@pytest.mark.parametrize("words", SUGGESTIONS)
def test_a_wrong_option_gets_one_line_with_the_right_one(words, capsys) -> None:
    assert cli.main(words.split()) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.endswith(f"; did you mean '{SUGGESTIONS[words]}'?")


@pytest.mark.parametrize(
    ("option", "ending"),
    [
        ("--flash-attention", "so leave it out"),
        ("--use_dora", "thinwire train --help-all lists all options"),
        ("--train.zzzz", "thinwire train --help-all lists all options"),
    ],
)
def test_an_option_without_counterpart_gets_no_guess(option, ending, capsys) -> None:
    assert cli.main(["train", option]) == 2
    assert capsys.readouterr().err.endswith(f"{ending}\n")


def test_a_long_list_of_names_is_not_cut_in_the_middle() -> None:
    line = str(ConfigError(f"unknown{nearest('?', (s.name for s in by_name.iter_settings()))}"))
    assert re.fullmatch(r"unknown; known: [\w., ]+ and \d+ more", line)


def test_every_suggested_setting_exists() -> None:
    dotted = set(re.findall(r"--(\w+\.\w+)", " ".join(FOREIGN)))
    assert dotted <= {entry.name for entry in by_name.iter_settings()}


@pytest.mark.parametrize(
    "name", ["learning_rate", "sequence_len", "micro_batch_size", "save_steps", "max_grad_norm"]
)
def test_a_suggestion_is_the_setting_that_convert_writes(name: str, tmp_path: Path) -> None:
    (file := tmp_path / "axolotl.yml").write_text(f"base_model: a/b\n{name}: 77\n")
    written = [f"--{ours}" for ours, value in foreign.convert(file)[0].items() if value == 77]
    assert meant(f"--{name}", [f"--{entry.name}" for entry in by_name.iter_settings()]) == written
