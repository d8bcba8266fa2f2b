"""The ``thinwire`` command: its table of commands, and how it handles errors and signals.

A user error is one line on stderr, ``thinwire: error: …``, and exit code 2. An interrupt is exit
code 130 at any time, so nothing slow is imported before ``main``. If stdout is closed, as behind
``| head``, a run continues, and every other command ends with exit code 141.
"""

from __future__ import annotations

import importlib.util
import io
import os
import signal
import sys
from collections.abc import Sequence
from types import FrameType
from typing import NamedTuple, NoReturn

from thinwire.utils import broken_packages
from thinwire.utils.console import outcome, status_line, wrapping
from thinwire.utils.console.streams import drop, erase_on_output, erases_on_output
from thinwire.utils.signals import handle_signals

#: The option of a command that takes a secret, and the variable that has the same meaning.
_SECRET_OPTIONS = {"join": ("--key", "THINWIRE_KEY"), "serve": ("--api-key", "THINWIRE_API_KEY")}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command; returns its exit code."""
    broken_packages.install()  # before any plugin or preloaded module, also in a worker
    words = list(sys.argv[1:] if arguments is None else arguments)
    if words[:1] == ["_worker"]:
        from thinwire.app.launch.local import workers

        return workers.main(words[1:])
    if arguments is None:
        _restart_if_needed(words)
    if sys.__stdout__ is None:
        _discard_stdout()
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # the user's texts may have letters that it lacks
    outcome.expect(_needs_json_summary(words))
    code = 1  # of an exception that is not handled
    with handle_signals(_handle_exit_signal, _SIGNALS), erase_on_output():
        try:
            code = _run_and_report_errors(words)
        except SystemExit as end:
            code = end.code if isinstance(end.code, int) else 0
            raise
        except Exception as error:
            outcome.note(f"error: {type(error).__name__}: {error}")
            raise
        finally:
            outcome.print_failure(code)
            outcome.expect(False)
    return code


def _discard_stdout() -> None:
    """Give a command whose stdout was closed, as by ``>&-``, one that its workers inherit too."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    os.set_inheritable(1, True)
    sys.stdout = sys.__stdout__ = open(1, "w", closefd=False)  # type: ignore[misc]  # noqa: SIM115


def _run_and_report_errors(words: list[str]) -> int:
    """Run the command, and turn a user error or an interrupt into a message and an exit code."""
    from thinwire.utils.console.errors import ConfigError

    try:
        code = _run_command(words)
        sys.stdout.flush()
        return code
    except BrokenPipeError:
        drop(sys.stdout)  # what is left would be written at the exit
        return _SIGPIPE_CODE
    except ConfigError as error:
        _print_message(f"error: {error}")
        return 2
    except ImportError as error:
        if line := broken_packages.explain_import_error(error):
            _print_message(f"error: {line}")
            return 2
        if importlib.util.find_spec("torch"):
            raise
        _print_message(
            f"error: {error.name} is not installed; without its dependencies, thinwire only relays"
        )
        return 2
    except KeyboardInterrupt:
        _print_message("stopped")
        return 130


def _print_message(line: str) -> None:
    outcome.note(line)
    wrapping.to_stderr(f"thinwire: {line}")


def _restart_if_needed(words: list[str]) -> None:
    """Replace this process by the same command, for what only the start of a process can change.

    Every user sees a command line in the list of processes, so a secret moves to the environment.
    Under a pure ASCII locale, Python needs its UTF-8 mode to open a file whose name has an accent.
    """
    # Another program may have called main. On Windows, the shell would not wait for the new one.
    if sys.orig_argv[-len(words) :] != words or sys.platform == "win32":
        return
    public_words, variables = _split_secret(words)
    if sys.getfilesystemencoding() == "ascii" and os.environ.get("PYTHONUTF8") != "1":
        variables["PYTHONUTF8"] = "1"
    if variables:
        arguments = [sys.executable, *sys.orig_argv[1 : -len(words)], *public_words]
        os.execve(sys.executable, arguments, os.environ | variables)


def _split_secret(words: list[str]) -> tuple[list[str], dict[str, str]]:
    """Return the words without the option that has a secret, and the variable that replaces it."""
    if words[0] not in _SECRET_OPTIONS:
        return words, {}
    option, variable = _SECRET_OPTIONS[words[0]]
    end = words.index("--") if "--" in words else len(words)  # The rest is for a script.
    public_words: list[str] = []
    variables = {}
    for word in words[:end]:
        if word.startswith(f"{option}="):
            variables[variable] = word.partition("=")[2]
        elif public_words[-1:] == [option] and not word.startswith("-"):
            public_words.pop()
            variables[variable] = word
        else:
            public_words.append(word)
    return public_words + words[end:], variables


def _needs_json_summary(words: list[str]) -> bool:
    """Return whether a command runs a model and has ``--json``, also if it can't be parsed."""
    commands = ("finetune", "train", "start", "chat", "generate")
    if not words or words[0] not in commands or words[1:2] == ["doctor"]:
        return False
    has_json = False
    for word, next_word in zip(words, [*words[1:], ""], strict=True):
        if word == "--":  # The rest is for a script.
            break
        name, _, value = word.partition("=")
        if name == "--json":
            has_json = (value or next_word).lower() != "false"
    return has_json


class Command(NamedTuple):
    """A command, whose module is imported only when it is called.

    Attributes:
        summary: Its line in ``thinwire --help``.
        function: The ``module:function`` that is given the words after the command's name.
        starts_ranks: Whether it starts processes and links, which are tested only under Linux.
    """

    summary: str
    function: str
    starts_ranks: bool = False


COMMANDS = {
    "finetune": Command(
        "fine-tune a model on a file of chats, on one machine or several",
        "thinwire.app.cli.finetune:run",
        starts_ranks=True,
    ),
    "train": Command(
        "train any model with the settings as they are given",
        "thinwire.app.cli.train:run",
        starts_ranks=True,
    ),
    "start": Command(
        "do the same, or run a script, on machines that join this one",
        "thinwire.app.cli.start:run",
        starts_ranks=True,
    ),
    "join": Command(
        "take part in the run that another machine has started",
        "thinwire.app.cli.join:join",
        starts_ranks=True,
    ),
    "pairs": Command(
        "list the machines that are paired with this one, or revoke one",
        "thinwire.app.cli.pairs:run",
    ),
    "relay": Command(
        "let machines meet that have no open port, on any public host",
        "thinwire.app.cli.relay:run",
    ),
    "eval": Command(
        "score the model of a run on its own data or on other data",
        "thinwire.app.cli.eval:run",
        starts_ranks=True,
    ),
    "chat": Command(
        "talk to the model of a run, on one machine or several",
        "thinwire.app.cli.chat:run",
        starts_ranks=True,
    ),
    "serve": Command(
        "answer programs with the model of a run, by OpenAI's protocol",
        "thinwire.app.cli.serve:run",
        starts_ranks=True,
    ),
    "generate": Command(
        "answer one prompt with the model of a run",
        "thinwire.app.cli.generate:run",
        starts_ranks=True,
    ),
    "export": Command(
        "write the model for transformers, llama.cpp or Ollama", "thinwire.app.cli.export:run"
    ),
    "recalibrate": Command(
        "estimate a run's batch normalization statistics again",
        "thinwire.app.cli.recalibrate:run",
        starts_ranks=True,
    ),
    "compensate": Command(
        "repair a run for use without its codec", "thinwire.app.cli.compensate:run"
    ),
    "shrink": Command("prune and decompose a model to a budget", "thinwire.app.cli.shrink:run"),
    "convert": Command(
        "turn the YAML file of axolotl or TRL into settings", "thinwire.app.cli.convert:run"
    ),
    "doctor": Command(
        "measure machines and links, and say what is wrong with them",
        "thinwire.app.cli.doctor:run",
        starts_ranks=True,
    ),
    "data": Command(
        "show the training samples, and how the data was read", "thinwire.app.cli.data:run"
    ),
    "plan": Command(
        "tell whether a run fits your machines, and how long it takes",
        "thinwire.app.cli.plan:run",
    ),
    "study": Command(
        "compare plans over seeds, and show the results in one table",
        "thinwire.app.tools.study.study_command:run",
    ),
    "inspect": Command(
        "show the progress, checkpoints and traffic of a run", "thinwire.app.cli.inspect:run"
    ),
    "report": Command(
        "list and compare runs, and write a web page on them",
        "thinwire.app.train.report.page.report:run",
    ),
    "watch": Command(
        "show a live web page on runs while they train", "thinwire.app.train.report.page.watch:run"
    ),
    "check": Command(
        "check codecs, schemes, exchanges and optimizers, your own too",
        "thinwire.app.tools.check.check_command:run",
    ),
    "bench": Command(
        "measure what codecs cost, or what a pipeline gains",
        "thinwire.app.tools.bench.bench_command:run",
    ),
    "selftest": Command(
        "check this machine's compression, and training on its GPU",
        "thinwire.app.tools.selftest.command:run",
    ),
}
#: The commands as ``thinwire --help`` lists them.
_GROUPS = {
    "to fine-tune a model": ("plan", "data", "finetune", "join", "pairs", "relay"),
    "to judge and use the result": ("report", "eval", "chat", "serve", "generate", "export"),
    "to watch and diagnose": ("watch", "inspect", "selftest", "doctor"),
    "to train with your own settings or script": ("train", "start", "convert"),
    "to study compression": ("bench", "study", "check", "compensate", "recalibrate", "shrink"),
}
#: What to type instead of words that look like commands, but are none.
_INSTEAD = {
    "report": ("compare", "diff", "list", "ls", "runs"),
    "chat": ("run", "ask", "talk"),
    "eval": ("evaluate", "score", "test", "validate"),
    "finetune": ("sft", "tune", "lora"),
    "finetune --resume RUN": ("resume", "continue"),
    "export": ("merge", "quantize", "push"),
    "join HOST --stay": ("pair", "stay"),
    "pairs --revoke NAME": ("unpair", "revoke"),
    "serve": ("server", "api"),
    "plan": ("estimate",),
    "inspect": ("status",),
    "--help": ("help",),
    "--version": ("version",),
}
_PLATFORM_NOTES = {
    "darwin": "macOS was tested only in a simulation under Linux; see docs/start/install.md",
    "win32": "Windows was tested only under Wine; see docs/start/install.md",
}
_UNTESTED_NOTE = "this system is untested; see docs/start/install.md"
_EXAMPLES = """
examples:
  thinwire plan Qwen/Qwen3.5-27B chats.jsonl --cards "2x RTX 4060 Ti 16GB" --upload 20mbit
  thinwire finetune Qwen/Qwen3.5-27B chats.jsonl --nodes 2 --out runs/one
  thinwire join office --key KEY --stay      on the other machine, once
  thinwire eval runs/one runs/two other.jsonl --base  check for forgetting
  thinwire report runs/                      compare the runs
  thinwire chat runs/one
  thinwire export runs/one --to gguf         for llama.cpp and Ollama
"""


def _run_command(words: list[str]) -> int:
    if not words or words[0].startswith("-"):
        return _print_help_or_version(words[:1])
    name, *arguments = words
    if name not in COMMANDS:
        from thinwire.utils.console.errors import ConfigError
        from thinwire.utils.spec import nearest

        hint = nearest(name, COMMANDS)
        for meant, others in _INSTEAD.items():
            if name in others:
                hint = f"; did you mean '{meant}'?"
        raise ConfigError(f"unknown command '{name}'{hint}")
    command = COMMANDS[name]
    module, _, function = command.function.partition(":")
    # Under torchrun every rank runs this command, and only the first one prints the note.
    if command.starts_ranks and sys.platform != "linux" and os.environ.get("RANK", "0") == "0":
        _print_message(f"note: {_PLATFORM_NOTES.get(sys.platform, _UNTESTED_NOTE)}")
    status_line.start_clock()
    _show_start()
    code: int = getattr(importlib.import_module(module), function)(arguments)
    return code


def _show_start() -> None:
    """Fill a terminal's transient line before any import, until the command's first output."""
    if all(map(erases_on_output, (sys.stdout, sys.stderr))):
        print("starting …", end="\r", file=sys.stderr, flush=True)


def _print_help_or_version(options: Sequence[str]) -> int:
    """Show the version or the list of commands."""
    from thinwire import __version__
    from thinwire.utils import installation
    from thinwire.utils.console.parser import Parser

    paragraphs = ["Train PyTorch models over slow networks. Each command has its own --help."]
    for title, names in _GROUPS.items():
        rows = [f"  {name}  {COMMANDS[name].summary}" for name in names]
        paragraphs.append("\n".join([f"{title}:", *rows]))
    parser = Parser(
        prog="thinwire",
        usage="thinwire COMMAND [options]",
        description="\n\n".join(paragraphs),
        epilog=_EXAMPLES,
    )
    parser.add_argument("--version", action="store_true", help="show the version and the commit")
    if parser.read(options).version:
        print(f"thinwire {__version__}, {installation.identify_own()}")  # argparse would wrap it.
        parser.exit()
    parser.print_help()
    return 0


_SIGPIPE_CODE = 141  # as a shell says of a process that SIGPIPE has ended
_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def _handle_exit_signal(signum: int, frame: FrameType | None) -> NoReturn:
    """Until there is something to clean up, a signal ends the process where it stands.

    An exception would come out as a traceback, or be lost, in the middle of an import.
    """
    cause = "" if signum == signal.SIGINT else f" by {signal.Signals(signum).name}"
    newline = "\n" if os.isatty(2) else ""  # The cursor may stand in the transient line.
    os.write(2, f"{newline}thinwire: stopped{cause}\n".encode())
    outcome.note(f"stopped{cause}")
    outcome.print_failure(128 + signum)
    os._exit(128 + signum)
