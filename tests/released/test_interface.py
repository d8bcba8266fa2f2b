"""Programs and command lines that were written for the newest release keep working."""

import inspect
import json
from pathlib import Path

import pytest

from tests.released import interface
from tests.released.test_runs import NEWEST

#: Only the newest release has a snapshot.
SNAPSHOT = json.loads(Path(__file__).with_name(f"{NEWEST}.json").read_text())
#: These flags are accepted, but the help does not list them, since they name the default.
UNLISTED = {"join": "--no-code"}
#: Only a stored ``config.toml`` may still have these settings, which have no effect there.
REMOVED = {"--data.rules", "--data.estimate_lengths"}


def calls(parameters):
    """Yield the positional and the named arguments of the calls that these parameters allowed."""
    words = [word for word in parameters.split(", ") if word and word != "/"]
    first_named = next((n for n, word in enumerate(words) if word.startswith("*")), len(words))
    only = parameters.split(", ").index("/") if "/" in parameters else 0
    names = [word.rstrip("=") for word in words[:first_named]]
    named = [word for word in words[first_named:] if not word.startswith("*")]
    yield names, [word.rstrip("=") for word in named]
    yield names[:only], [*names[only:], *(word.rstrip("=") for word in named)]
    yield [w for w in words[:first_named] if "=" not in w], [w for w in named if "=" not in w]


def fault(thing, parameters):
    """Return why a call of the release would fail, or reach another parameter."""
    for positional, named in calls(parameters):
        given = {name: name for name in named}
        try:
            bound = inspect.signature(thing).bind(*positional, **given)
        except TypeError as error:
            return str(error)
        for name, old in bound.arguments.items():
            if isinstance(old, str) and name != old:
                return f"{name} stands where {old} stood"
    return None


def test_every_public_name_takes_its_arguments():
    now, faults = interface.python(), {}
    for name, parameters in SNAPSHOT["python"].items():
        if name not in now:
            faults[name] = "it is gone"
        elif parameters is not None and (found := fault(now[name], parameters)):
            faults[name] = found
    assert faults == {}


@pytest.mark.parametrize(
    "changed", [lambda b, a=1: 0, lambda a, c=1: 0, lambda a, b: 0, lambda a, *, b=1: 0]
)
def test_the_guard_notices_a_changed_signature(changed):
    assert fault(lambda a, b=1, c=2: 0, "a, b=") is None
    assert fault(changed, "a, b=") is not None


def test_every_command_has_its_flags_and_their_values():
    options = interface.options()
    for command, flags in SNAPSHOT["options"].items():
        now = f"{options[command]} {UNLISTED.get(command, '')}"
        gone = {*flags.split()} - {*now.split()}
        gone = {flag for flag in gone if flag.partition("=")[0] not in REMOVED}
        # A flag that lists no values any more takes any.
        assert {f for f in gone if "=" not in f or f"{f.partition('=')[0]}=" in now} == set(), (
            command
        )
