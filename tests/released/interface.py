"""Lists the public functions, classes, flags and settings of the thinwire that is imported.

With a release on ``PYTHONPATH``, this script prints the snapshot of that release.
"""

import contextlib
import importlib
import inspect
import io
import json
import re

from thinwire.utils.internal import has_internal_mark, is_internal

MODULES = (
    "thinwire",
    "thinwire.optim",
    "thinwire.exchange",
    "thinwire.predict",
    "thinwire.linear",
    "thinwire.units",
    "thinwire.data_parallel",
)
COMMANDS = (
    "train, start, join, eval, generate, export, recalibrate, compensate, shrink, convert, doctor, "
    "data, plan, study, inspect, report, watch, check, selftest, bench codecs, bench pipeline, "
    "bench exchange, finetune, relay, chat, serve, pairs"
)


def python():
    """Return each public object by its name."""
    found = {}
    for name in MODULES:
        module = importlib.import_module(name)
        found |= {f"{name}.{key}": getattr(module, key) for key in module.__all__}
    for name, kind in [*found.items()]:
        is_opaque = name.startswith("thinwire.predict.") and not name.endswith(".Source")
        owners = inspect.getmro(kind) if inspect.isclass(kind) and not is_opaque else ()
        for owner in (owner for owner in owners if owner.__module__.startswith("thinwire")):
            for key in (*vars(owner), *inspect.get_annotations(owner)):
                if not key.startswith("_") and not is_internal(kind, key):
                    found[f"{name}.{key}"] = getattr(kind, key, None)
    return found


def parameters(thing):
    """Return the parameters of a callable as ``a, b=, *, c=``; None for other things."""
    if not (callable(thing) and (inspect.isroutine(thing) or inspect.isclass(thing))):
        return None
    try:
        signature = inspect.signature(thing)
    except ValueError:  # as for exceptions
        return None
    bare = [
        one.replace(annotation=one.empty, default=one.empty if one.default is one.empty else ...)
        for one in signature.parameters.values()
        if not has_internal_mark(one.annotation)
    ]
    return str(inspect.Signature(bare))[1:-1].replace("Ellipsis", "")


def help_of(command):
    from thinwire.app import cli

    with contextlib.redirect_stdout(shown := io.StringIO()), contextlib.suppress(SystemExit):
        cli.main([*command.split(), "--help-all"])
    return shown.getvalue()


def options():
    """Return the flags of each command, and ``flag=value`` for the values that it lists."""
    found = {}
    for command in COMMANDS.split(", "):
        flags = set()
        for entry in re.findall(r"^  (-.*(?:\n {4,}.*)*)", help_of(command), re.MULTILINE):
            names = re.findall(r"(?:^|, )(--[\w.-]+)", re.split(r"  |\n", entry)[0])
            text = " ".join(re.sub(r"-\n +", "-", entry).split())
            listed = re.search(r"; one of (.*?)(?: \(default|$)|^\S+ \{(.*?)\}", text)
            values = re.split(", ?", listed[1] or listed[2]) if listed else []
            flags |= {*names, *(f"{names[-1]}={value}" for value in values)}
        found[command] = " ".join(sorted(flags))
    return found


if __name__ == "__main__":
    signatures = {name: parameters(thing) for name, thing in sorted(python().items())}
    print(json.dumps({"python": signatures, "options": options()}, indent=1))
