"""The grammar of codec and scheme strings, and the registry of their names.

``int4:group=64,round=stochastic``, ``topk:0.1``, ``delta(int4)``, ``delta(int2,first=int4)``, and
of optimizers ``adamw(betas=0.9/0.999)``

    spec   = name [ ":" option { "," option } ] [ "(" argument { "," argument } ")" ]
    option = key "=" value | flag | value
    argument = spec | key "=" spec | key "=" value

A registered class is a frozen dataclass whose fields are its options, so parsing yields a value
that compares, hashes and prints: ``str`` of it is the canonical string (defaults left out, fields
in declared order). A field with ``metadata={"positional": example}`` may be given by its value
alone, as the first option. In ``delta(int4:group=64,first=int8)`` an option belongs to the
innermost spec that knows its name.
"""

from __future__ import annotations

import dataclasses
import difflib
import functools
import re
import typing
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal, TypeVar

from thinwire.utils.errors import SpecError

Kind = Literal["codec", "scheme", "exchange", "optimizer"]
T = TypeVar("T")
_LISTED = 500  # characters of known names in an error, which a command cuts at 600

_WORD = re.compile(r"[A-Za-z0-9_.+\-/]+")
_NAME = re.compile(r"[a-z][a-z0-9_\-]*")
_FLAGS = {"on": True, "off": False, "true": True, "false": False}
_RESERVED = ("off", "default", "as-trained")  # keywords of the command line
_MAX_LENGTH = 200


class Named:
    """Base of everything that a spec string can name; subclasses are frozen dataclasses."""

    @property
    def name(self) -> str:
        """The name of this class in spec strings, such as ``topk`` in ``topk:0.1``."""
        return _registered_as(self)[0]

    def of_spec(self) -> Named:
        """Return the object that parsing a spec string gives, once this one has been built from it.

        The parser calls this hook. The default returns the object itself, and a subclass overrides
        it if its spec implies a wrapper, such as error feedback.
        """
        return self

    def __str__(self) -> str:
        return _canonical(self)


def _registered_as(value: Named) -> tuple[str, _Entry]:
    for key, entry in _REGISTRY.items():
        if entry.cls is type(value) and all(
            getattr(value, k) == v for k, v in entry.preset.items()
        ):
            return key.removeprefix(_OF_OPTIMIZERS), entry
    raise SpecError(f"{type(value).__name__} is not registered")


@functools.lru_cache(maxsize=1024)
def _canonical(value: Named) -> str:
    """The spec string of a frozen value; frames carry it, so it is asked for with each message."""
    name, entry = _registered_as(value)
    nested: list[str] = []
    plain: list[str] = []
    for field in entry.options.values():
        option = getattr(value, field.name)
        if isinstance(option, Named):
            if field.required:
                nested.insert(0, str(option))
            elif option != field.default_for(value):
                first = next(o for o in entry.options.values() if o.nested)
                nested.append(str(option) if field is first else f"{field.name}={option}")
        elif field.example:
            plain.insert(0, _show(option))
        elif option != field.default_for(value):
            plain.append(field.name if option is True else f"{field.name}={_show(option)}")
    if not nested + plain:
        return name
    if entry.takes_specs:
        return f"{name}({','.join(nested + plain)})"
    return f"{name}:{','.join(plain)}"


def _show(value: Any) -> str:
    if isinstance(value, tuple):
        return "/".join(map(_show, value))
    return str(value).lower() if isinstance(value, bool) else str(value)


@dataclasses.dataclass(frozen=True)
class _Option:
    """One dataclass field, read as a spec option."""

    name: str
    type: Any
    default: Any  # dataclasses.MISSING where required
    nested: bool  # the value is itself a spec
    derive: Callable[[Any], Any] | None  # a default that depends on the other options
    example: str | None  # an example value, if the option is positional

    @property
    def required(self) -> bool:
        return self.default is dataclasses.MISSING

    def default_for(self, instance: Any) -> Any:
        if self.derive is not None:
            return self.derive(instance)
        if self.nested and isinstance(self.default, str):
            return parse(self.default)
        return self.default

    def read(self, text: str, where: str) -> Any:
        """Convert ``text`` to the field's type, or raise SpecError naming the choices."""
        if self.nested:
            return parse(text)
        if typing.get_origin(self.type) is tuple:
            return self._read_tuple(text, where)
        for kind in _alternatives(self.type):
            if kind is bool and text in _FLAGS:
                return _FLAGS[text]
            if kind in (int, float):
                try:
                    return kind(text)
                except ValueError:
                    continue
            if kind is str or (text and kind == text):
                return text
        expected = _describe(self.type)
        raise SpecError(f"{where}: {self.name}={text} is not {expected}")

    def _read_tuple(self, text: str, where: str) -> tuple[float, ...]:
        count = len(self.default) if isinstance(self.default, tuple) else None
        try:
            values = tuple(map(float, text.split("/")))
        except ValueError:
            values = ()
        if not values or count not in (None, len(values)):
            many = "numbers" if count is None else f"{count} numbers"
            raise SpecError(f"{where}: {self.name}={text} is not {many} with / between them")
        return values


def _alternatives(kind: Any) -> list[Any]:
    """The types and literal words that a field accepts, unions and Literals flattened."""
    args = typing.get_args(kind)
    return [leaf for a in args for leaf in _alternatives(a)] if args else [kind]


def _describe(kind: Any) -> str:
    names = {int: "a whole number", float: "a number", bool: "true or false"}
    return " or ".join(names.get(a, str(a)) for a in _alternatives(kind) if a != "")


@dataclasses.dataclass(frozen=True)
class _Entry:
    """A registered name: its class, the fields that the name presets, and the remaining options."""

    kind: Kind
    cls: type[Named]
    preset: Mapping[str, Any]
    options: Mapping[str, _Option]
    yields: bool = False  # whether a user's class may take over the name

    @property
    def takes_specs(self) -> bool:
        """Whether its arguments stand in parentheses."""
        return self.kind == "optimizer" or any(o.nested for o in self.options.values())


#: Before an optimizer's name, which a codec may have as well.
_OF_OPTIMIZERS = "optimizer "
_REGISTRY: dict[str, _Entry] = {}
_NOTED: dict[str, list[str]] = {}


def register(
    kind: Kind, name: str, *, yields: bool = False, **preset: Any
) -> Callable[[type[T]], type[T]]:
    """Class decorator: make a frozen dataclass reachable as ``name`` in spec strings.

    ``preset`` fixes fields that the name implies (``int4`` fixes ``bits=4``). A field with
    ``metadata={"derive": f}`` has the default ``f(instance)``, to be filled in ``__post_init__``.
    A class that is defined again, as in a notebook, takes the place of the one before; any class
    does where the name was registered to yield it. Raises
    ValueError on a name that is another's or not of the form ``[a-z][a-z0-9_-]*``, and on a class
    that is no frozen dataclass or lacks a method.
    """
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"{name!r} is not a valid spec name: use lower-case letters, digits, '-' and '_'"
        )
    if name in _RESERVED:
        raise ValueError(f"{name!r} stands for something else; choose another name")

    def add(cls: Any) -> Any:
        _check_class(cls, kind)
        key = _key(name, kind)
        taken = _REGISTRY[key].cls if key in _REGISTRY else cls
        if _get_place(taken) != _get_place(cls) and not _REGISTRY[key].yields:
            raise ValueError(
                f"the spec name {name!r} is taken by {taken.__qualname__} of {taken.__module__}"
            )
        hints = typing.get_type_hints(cls)
        options = {
            f.name: _Option(
                f.name,
                hints[f.name],
                f.default,
                isinstance(hints[f.name], type) and issubclass(hints[f.name], Named),
                f.metadata.get("derive"),
                f.metadata.get("positional"),
            )
            for f in dataclasses.fields(cls)
            if f.name not in preset and f.init
        }
        _REGISTRY[key] = _Entry(kind, cls, dict(preset), options, yields)
        forget()
        return cls

    return add


def _key(name: str, kind: Kind | None) -> str:
    return _OF_OPTIMIZERS + name if kind == "optimizer" else name


_BASES = {
    "codec": "tw.Codec or tw.TensorCodec",
    "scheme": "tw.Scheme",
    "exchange": "thinwire.exchange.Exchange",
}


def _check_class(cls: Any, kind: Kind) -> None:
    """Raise ValueError if the class cannot be named in spec strings."""
    parameters = vars(cls).get("__dataclass_params__")
    if not issubclass(cls, Named) or parameters is None or not parameters.frozen:
        raise ValueError(
            f"{cls.__name__} must be a frozen dataclass derived from {_BASES[kind]}: write "
            "@dataclasses.dataclass(frozen=True) between @tw.register… and class"
        )
    for name in dir(cls):
        if getattr(getattr(cls, name, None), "__isabstractmethod__", False):
            raise ValueError(f"{cls.__name__} has no {name}, which every {kind} needs")


def _get_place(cls: type) -> tuple[str, str]:
    return cls.__module__, cls.__qualname__


def names(kind: Kind | None = None) -> list[str]:
    """The registered names, sorted."""
    found = (n for n, e in _REGISTRY.items() if kind is None or e.kind == kind)
    return sorted(name.removeprefix(_OF_OPTIMIZERS) for name in found)


def list_names(module: str) -> list[str]:
    """The names of the classes that ``module`` defines, as ``registered`` has them, sorted."""
    return sorted(n for n, entry in _REGISTRY.items() if entry.cls.__module__ == module)


def note(module: str, name: str) -> None:
    """Record that a plugin has registered something that is not a spec, such as a source or an
    adapter."""
    _NOTED.setdefault(module, []).append(name)


def list_noted(module: str) -> list[str]:
    """Return the names that ``note`` has recorded for ``module``."""
    return list(_NOTED.get(module, ()))


def registered() -> dict[str, object]:
    """Map each registered name to an object that changes when the name is registered again.

    An optimizer's name has a prefix, as in ``optimizer sgd``.
    """
    return dict(_REGISTRY)


def simplest(name: str) -> str:
    """The shortest spec of a name of ``registered``: required codecs are ``int8``, options as their
    examples. Raises SpecError where an option is required that has none."""
    entry = _REGISTRY[name]
    name = name.removeprefix(_OF_OPTIMIZERS)
    given: list[str] = []
    for option in entry.options.values():
        if not option.required:
            continue
        example = "int8" if option.nested else option.example
        if example is None:
            how = f"{name}({option.name}=…)" if entry.takes_specs else f"{name}:{option.name}=…"
            raise SpecError(
                f"{name} needs {option.name}, of which no example is known; give it with --spec, "
                f"as --spec '{how}'"
            )
        bare = not given if option.nested else not entry.takes_specs
        given.append(example if bare else f"{option.name}={example}")
    if not given:
        return name
    return f"{name}({','.join(given)})" if entry.takes_specs else f"{name}:{','.join(given)}"


def find_closest(word: str, known: Iterable[str]) -> str | None:
    """Return the known word of which ``word`` may be a misspelling, if there is one."""
    matches = difflib.get_close_matches(word.lower(), sorted(known), n=1, cutoff=0.5)
    return matches[0] if matches else None


def nearest(word: str, known: Iterable[str]) -> str:
    """``"; did you mean 'x'?"`` for the closest known word, else the list of known ones.

    A list that is too long for an error's line ends with the number of the others.
    """
    known = sorted(known)
    close = find_closest(word, known)
    if close:
        return f"; did you mean '{close}'?"
    count = len(known) if len(", ".join(known)) <= _LISTED else 12
    others = f" and {len(known) - count} more" if known[count:] else ""
    return f"; known: {', '.join(known[:count])}{others}" if known else ""


def parse(text: str, kind: Literal["optimizer"] | None = None) -> Any:
    """Parse the spec string of a codec, a scheme, an exchange or an optimizer.

    Args:
        text: The spec string, of at most 200 characters. Whitespace is ignored.
        kind: ``"optimizer"`` to parse the spec of an optimizer, and None for all other specs.

    Returns:
        The frozen dataclass instance that the string names. ``str`` of it is the canonical spec.

    Raises:
        SpecError: If the string is invalid. The one-line message says what was found and where, and
            suggests the nearest match.

    Example::

        scheme = tw.parse("delta( int4 )")
        assert str(scheme) == "delta(int4)"
    """
    if not isinstance(text, str):
        raise SpecError(f"a spec is a string such as 'int4', not {type(text).__name__}")
    if len(text) > _MAX_LENGTH:
        raise SpecError(f"a spec of {len(text)} characters; at most {_MAX_LENGTH} are read")
    return _parse_cached(text, kind)


@functools.lru_cache(maxsize=1024)
def _parse_cached(text: str, kind: Literal["optimizer"] | None) -> Any:
    """Parse a spec string. Results are frozen, so that all callers can share them."""
    reader = _Reader("".join(text.split()), text, kind)
    value = reader.spec([])
    if not reader.done:
        raise reader.error(f"unexpected {reader.rest!r}")
    return value


def respell_spec(text: str, read: Callable[[str], object] = parse) -> str:
    """Return a stored spec string in today's canonical spelling, for comparing it with another.

    One meaning has several spellings, since a spec may name its defaults. A string that ``read``
    refuses, such as that of a plugin that is not loaded, is returned unchanged.
    """
    try:
        return str(read(text))
    except SpecError:
        return text


def forget() -> None:
    """Clear the cache, so that specs are parsed from scratch, as in another process."""
    _parse_cached.cache_clear()


class _Reader:
    """Recursive descent over one spec string."""

    def __init__(self, text: str, shown: str, kind: Kind | None) -> None:
        self.text, self.shown, self.kind, self.at = text, shown, kind, 0

    @property
    def rest(self) -> str:
        return self.text[self.at :]

    @property
    def done(self) -> bool:
        return self.at == len(self.text)

    def error(self, why: str) -> SpecError:
        return SpecError(f"in spec {self.shown!r}: {why}")

    def take(self, literal: str) -> bool:
        if self.text.startswith(literal, self.at):
            self.at += len(literal)
            return True
        return False

    def word(self, what: str) -> str:
        match = _WORD.match(self.text, self.at)
        if match is None:
            found = repr(self.text[self.at]) if not self.done else "the end"
            raise self.error(f"expected {what}, found {found}")
        self.at = match.end()
        return match.group()

    def spec(self, outer: list[_Entry]) -> Any:
        """One spec; ``outer`` are the enclosing entries, innermost last."""
        kind = None if outer else self.kind
        what = kind or "codec or scheme"
        name = self.word(f"{what} name" if kind else "a codec or scheme name")
        entry = _REGISTRY.get(_key(name, kind))
        if entry is None:
            known = (n for n, e in _REGISTRY.items() if (e.kind == "optimizer") == bool(kind))
            names = [n.removeprefix(_OF_OPTIMIZERS) for n in known]
            close = nearest(name, names)
            own = "" if find_closest(name, names) else "; the command finds others by --plugin FILE"
            if name == "merge":  # which --forward takes, though it changes the model, not a link
                close, own = "", "; in a program, call merge_tokens(count) on each stage"
            raise self.error(f"unknown {what} {name!r}{close}{own}")
        values: dict[str, Any] = {}
        takes_specs = entry.takes_specs
        if self.take(":"):
            if takes_specs:
                example = next((f"{o.name}=…" for o in entry.options.values()), "…")
                example = "int4" if kind is None else example
                raise self.error(f"{name} takes its arguments in parentheses, as {name}({example})")
            self.options(name, entry, values, outer)
        if self.take("("):
            if not takes_specs:
                raise self.error(
                    f"{name} is a codec; its options follow a colon, as in int4:group=64"
                )
            self.arguments(name, entry, values, outer)
        missing = [o.name for o in entry.options.values() if o.required and o.name not in values]
        if missing:
            option = entry.options[missing[0]]
            value = "int4" if option.nested else option.example or f"{missing[0]}=…"
            example = f"{name}({value})" if takes_specs else f"{name}:{value}"
            raise self.error(f"{name} needs {missing[0]}, as in {example}")
        try:
            return entry.cls(**entry.preset, **values).of_spec()
        except ValueError as error:
            raise self.error(str(error)) from None

    def options(
        self, name: str, entry: _Entry, values: dict[str, Any], outer: list[_Entry]
    ) -> None:
        """``key=value`` and flags, up to one that only an enclosing spec knows."""
        while True:
            start = self.at
            key = self.word(f"an option of {name}")
            bare = next((o for o in entry.options.values() if o.example), None)
            if bare is not None and not values and not self.text.startswith("=", self.at):
                values[bare.name] = bare.read(key, name)
            elif key in entry.options:
                self.option(name, entry.options[key], values)
            elif values and any(key in e.options or key in _REGISTRY for e in outer):
                self.at = start - 1  # give the comma back
                return
            else:
                known = set(entry.options)
                if values:  # then it may be meant for an enclosing spec
                    known.update(*(e.options for e in outer))
                raise self.error(f"{name} has no option {key!r}{nearest(key, known)}")
            if not self.take(","):
                return

    def option(self, name: str, option: _Option, values: dict[str, Any]) -> None:
        if option.name in values:
            raise self.error(f"{name}: {option.name} is given twice")
        if self.take("="):
            text = self.word(f"a value for {option.name}")
            try:
                values[option.name] = option.read(text, name)
            except SpecError as error:
                raise self.error(str(error)) from None
        elif option.type is bool:
            values[option.name] = True
        else:
            raise self.error(f"{name}: {option.name} needs a value, as {option.name}=…")

    def arguments(
        self, name: str, entry: _Entry, values: dict[str, Any], outer: list[_Entry]
    ) -> None:
        """The parenthesized part of a scheme: its inner spec and named arguments."""
        inner = [*outer, entry]
        while True:
            start = self.at
            key = self.word(f"an argument of {name}")
            if self.take("="):
                option = entry.options.get(key)
                if option is None:
                    raise self.error(f"{name} has no argument {key!r}{nearest(key, entry.options)}")
                if option.nested and option.name not in values:
                    values[key] = self.nested(name, option, inner)
                else:
                    self.at -= 1
                    self.option(name, option, values)
            elif key in entry.options and key not in _REGISTRY:
                self.option(name, entry.options[key], values)  # a flag
            else:
                self.at = start
                first = next((o for o in entry.options.values() if o.nested), None)
                if first is None:
                    raise self.error(f"{name} has no option {key!r}{nearest(key, entry.options)}")
                if first.name in values:
                    raise self.error(f"{name} takes one inner spec, then named arguments")
                values[first.name] = self.nested(name, first, inner)
            if self.take(")"):
                return
            if not self.take(","):
                found = repr(self.text[self.at]) if not self.done else "the end"
                raise self.error(f"expected ',' or ')' in {name}(…), found {found}")

    def nested(self, name: str, option: _Option, outer: list[_Entry]) -> Any:
        value = self.spec(outer)
        if not isinstance(value, option.type):
            kind = option.type.__name__.lower()
            raise self.error(f"{name} takes a {kind} as {option.name}, which {value} is not")
        return value
