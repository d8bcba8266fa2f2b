"""Programs and command lines that were written for a release keep working."""

import dataclasses
import functools
import inspect
import itertools
import json
from pathlib import Path
from unittest import mock

import pytest
import torch

import thinwire as tw
from tests.pipeline.test_link import SHAPE, Link
from tests.released import interface
from thinwire.codecs.reference_format import REFERENCE_FORMATS
from thinwire.pipeline.link.boundary import MicroBatch, StepPlan

SNAPSHOTS = {
    file.stem: json.loads(file.read_text()) for file in Path(__file__).parent.glob("*.json")
}
releases = pytest.mark.parametrize("release", sorted(SNAPSHOTS))
options = functools.cache(interface.options)
#: These flags are accepted, but the help does not list them, since they name the default.
UNLISTED = {"join": "--no-code"}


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
    renamed = getattr(thing, "renamed", {})
    for positional, named in calls(parameters):
        given = {renamed.get(name, name): name for name in named}
        try:
            bound = inspect.signature(thing).bind(*positional, **given)
        except TypeError as error:
            return str(error)
        for name, old in bound.arguments.items():
            if isinstance(old, str) and name != renamed.get(old, old):
                return f"{name} stands where {old} stood"
    return None


@releases
def test_every_public_name_takes_its_arguments(release):
    now, faults = interface.python(), {}
    for name, parameters in SNAPSHOTS[release]["python"].items():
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


@releases
def test_every_command_has_its_flags_and_their_values(release):
    for command, flags in SNAPSHOTS[release]["options"].items():
        now = f"{options()[command]} {UNLISTED.get(command, '')}"
        gone = {*flags.split()} - {*now.split()}
        # A flag that lists no values any more takes any.
        assert {f for f in gone if "=" not in f or f"{f.partition('=')[0]}=" in now} == set(), (
            command
        )


@pytest.mark.parametrize("spec", ["int4", "tile"])
def test_a_change_is_coded_alike_under_both_names_of_its_format(spec):
    codec, x, results = tw.codec(spec), torch.linspace(-1, 1, 128)[None], []
    for name in ("keeping", "ref_format"):
        before, after, y = [torch.zeros(128)], [torch.zeros(128)], torch.zeros(1, 128)
        form = {name: REFERENCE_FORMATS["fp32"]}
        payload, _ = codec.encode_change(x, None, 0, before, after, **form)
        codec.decode_change(payload, None, before, after, y=y, **form)
        results.append(y)
    assert torch.equal(*results)
    torch.testing.assert_close(results[0], x, atol=0.2, rtol=0)


def test_the_default_scheme_takes_its_frozen_stages_by_both_names():
    assert tw.default_forward(2) == "tile"
    assert tw.default_forward(2, resting=True) == "delta(int4)"
    assert tw.default_forward(2, has_frozen_stages=True) == "delta(int4)"


METHODS = [
    (tw.Sender, "succeed", "inherit_state"),
    (tw.Receiver, "foresee", "prepare_fast_path"),
]
ATTRIBUTES = [
    (tw.Scheme, "takes", "required_context"),
    (tw.Scheme, "tells", "provides_activations"),
    (tw.Codec, "together", "encodes_rows_jointly"),
    (tw.Source, "takes", "required_context"),
    (tw.Pipeline, "takes", "required_context"),
]


def make_bare(kind):
    """Return an instance of a class that may be abstract, without calling its constructor."""
    kind.__abstractmethods__ = frozenset()
    return object.__new__(kind)


@pytest.mark.parametrize(("base", "earlier", "current"), METHODS + ATTRIBUTES)
def test_a_chain_of_overrides_runs_once_in_any_mix_of_names(base, earlier, current):
    is_method = inspect.isfunction(getattr(base, current))

    def use(owner, name):
        return getattr(owner, name)() if is_method else getattr(owner, name)

    def derive(parent, label, defined, called):
        def member(self):
            return [label, *use(super(child, self), called)] if called else [label]

        child = type(label, (parent,), {defined: member if is_method else property(member)})
        return child

    for first, second, by_second, third, by_third, asked in itertools.product(
        (earlier, current), repeat=6
    ):
        kind = derive(base, "a", first, None)
        kind = derive(kind, "b", second, by_second)
        kind = derive(kind, "c", third, by_third)
        assert use(make_bare(kind), asked) == ["c", "b", "a"]


@pytest.mark.parametrize(("base", "earlier", "current"), ATTRIBUTES)
def test_a_plain_value_under_one_name_is_seen_under_both(base, earlier, current):
    for name in (earlier, current):
        mixin = type("Mixin", (), {name: "of the class"})
        for kind in (type("A", (base,), {name: "of the class"}), type("B", (mixin, base), {})):
            one = make_bare(kind)
            assert getattr(one, earlier) == getattr(one, current) == "of the class"
            object.__setattr__(one, name, "its own")
            assert getattr(one, earlier) == getattr(one, current) == "its own"
            assert getattr(kind, earlier) == getattr(kind, current) == "of the class"


@pytest.mark.parametrize(("base", "earlier", "current"), METHODS + ATTRIBUTES)
def test_the_earlier_name_may_be_set_after_the_class_was_made(base, earlier, current):
    kind = type("A", (base,), {})
    setattr(kind, earlier, "of the class")
    one = make_bare(kind)
    assert getattr(one, current) == "of the class"
    object.__setattr__(one, earlier, "its own")
    assert getattr(one, current) == "its own"


@pytest.mark.parametrize("slots", [False, True])
@pytest.mark.parametrize("name", ["takes", "required_context"])
def test_either_name_may_be_a_field_of_a_dataclass(name, slots):
    field = name, tuple, dataclasses.field(default_factory=lambda: ("token",))
    kind = dataclasses.make_dataclass("A", [field], bases=(tw.Source,), slots=slots)
    kind.__abstractmethods__ = frozenset()
    assert kind().required_context == ("token",)
    assert kind(("target",)).required_context == ("target",)


@pytest.mark.parametrize("name", ["foresee", "prepare_fast_path"])
def test_a_proxy_of_a_sender_can_decline_the_fast_path_by_either_name(name):
    inner = tw.scheme("int8").sender()
    encoded = []

    class Proxy:
        def __getattr__(self, attribute):
            return getattr(inner, attribute)

        def encode(self, x, *arguments):
            encoded.append(x)
            return inner.encode(x, *arguments)

    setattr(Proxy, name, lambda *_: None)
    with mock.patch.object(tw.Value, "sender", Proxy):
        link = Link("int8")
    link.sender.begin_step(StepPlan(1, True, (MicroBatch(SHAPE[0]),), SHAPE[1]))
    link.sender.send(0, [torch.ones(SHAPE)])
    assert len(encoded) == 1
