"""Schemes: predict a value, code the difference, update the state; one file each."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from thinwire.codecs import Codec
from thinwire.codecs.topk import TopK
from thinwire.schemes.base import FastMessage as FastMessage
from thinwire.schemes.base import Receiver as Receiver
from thinwire.schemes.base import Scheme as Scheme
from thinwire.schemes.base import Sender as Sender
from thinwire.schemes.base import Visit as Visit
from thinwire.schemes.delta import Delta as Delta
from thinwire.schemes.ef21 import EF21 as EF21
from thinwire.schemes.feedback import ErrorFeedback as ErrorFeedback
from thinwire.schemes.feedback import MixedFeedback as MixedFeedback
from thinwire.schemes.mask import SharedMask as SharedMask
from thinwire.schemes.predicted import Predicted as Predicted
from thinwire.schemes.value import Value as Value
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import parse, register

T = TypeVar("T", bound=Scheme)


def scheme(spec: str) -> Scheme:
    """Return the scheme that a spec string names.

    Args:
        spec: A scheme such as ``"delta(int4)"``, or a codec such as ``"int8"`` to send plain values
            through that codec.

    Returns:
        The scheme, an immutable configuration that creates senders and receivers.

    Raises:
        SpecError: If a name or an option is unknown. The message suggests the nearest match.

    Example::

        scheme = tw.scheme("delta(int4)")
        sender, receiver = scheme.sender(), scheme.receiver()
    """
    value = parse(spec)
    if isinstance(value, TopK) and value.mask == "shared":
        return SharedMask(value)
    if not isinstance(value, Codec | Scheme):
        raise SpecError(f"{spec} is neither a codec nor a scheme; it is for gradients of replicas")
    return Value(value) if isinstance(value, Codec) else value


def register_scheme(name: str, **preset: Any) -> Callable[[type[T]], type[T]]:
    """Return a class decorator that registers a custom scheme for use in spec strings.

    The class must be a frozen dataclass that derives from ``thinwire.Scheme`` and implements
    ``sender``, ``receiver``, ``stateless`` and ``row_nbytes``. Its fields become the arguments of
    the spec string, and a field of type ``thinwire.Codec`` takes the spec of a codec.

    Args:
        name: The name of the scheme in spec strings, of the form ``[a-z][a-z0-9_-]*``.
        **preset: Fixed values for some of the fields, which are then not arguments.

    Returns:
        A decorator that registers the class and returns it.

    Raises:
        ValueError: If the name is invalid or taken, or if the class is not a frozen dataclass, does
            not derive from ``thinwire.Scheme``, or lacks an abstract method.

    Example::

        @tw.register_scheme("plain")
        @dataclasses.dataclass(frozen=True)
        class Plain(tw.Scheme):
            codec: tw.Codec

            def sender(self):
                return tw.Value(self.codec).sender()

            def receiver(self):
                return tw.Value(self.codec).receiver()

            def stateless(self):
                return tw.Value(self.codec)

            def row_nbytes(self, n, dtype):
                return self.codec.most_row_nbytes(n, dtype)

        scheme = tw.scheme("plain(int4)")
    """
    add = register("scheme", name, **preset)

    def add_scheme(cls: type[T]) -> type[T]:
        if not issubclass(cls, Scheme):
            raise ValueError(f"{cls.__name__} is not derived from tw.Scheme")
        return add(cls)

    return add_scheme
