"""The key-value store that all ranks of a script share, as they share torchrun's ``TCPStore``.

The coordinator holds it, so it needs no port of its own, and outlasts any rank.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist

_MOST_BYTES = 1 << 28
_POLL_S = 0.05
#: Bytes cross the link in JSON, as texts with a letter for each byte.
_LETTERS = "latin-1"


class Entries:
    """The coordinator's side of the store."""

    def __init__(self) -> None:
        self._values: dict[str, str] = {}
        self._size = 0

    def answer(self, operation: str, key: str, value: str, expected: str) -> dict[str, Any]:
        """Carry out a rank's request, and return its ``result`` or its ``error``."""
        try:
            return {"result": self._apply(operation, str(key), str(value), expected)}
        except ValueError as error:
            return {"error": str(error)[:200]}

    def _apply(self, operation: str, key: str, value: str, expected: str) -> Any:
        known = self._values.get(key)
        match operation:
            case "get":
                return known
            case "keys":
                return [*self._values]
            case "set":
                self._put(key, value)
            case "append":
                self._put(key, (known or "") + value)
            case "delete":
                self._put(key, None)
            case "add":
                self._put(key, str(int(known or 0) + int(value)))
                return self._values[key]
            case "compare":
                if (known or "") == expected:
                    self._put(key, value)
                return self._values.get(key, expected)
        return known is not None

    def _put(self, key: str, value: str | None) -> None:
        freed = len(key) + len(self._values[key]) if key in self._values else 0
        taken = 0 if value is None else len(key) + len(value)
        if self._size - freed + taken > _MOST_BYTES:
            raise ValueError(f"the store is full at {_MOST_BYTES >> 20} MiB")
        self._size += taken - freed
        if value is None:
            self._values.pop(key, None)
        else:
            self._values[key] = value


class SharedStore(dist.Store):  # type: ignore[name-defined,misc]  # public, but not exported
    """A rank's side of the store; ``ask`` puts a question to the coordinator.

    The methods are those of ``torch.distributed.Store``, and each takes a round trip.
    """

    def __init__(self, ask: Callable[..., Any]) -> None:
        super().__init__()
        self._ask = ask

    def _do(
        self, operation: str, key: str = "", value: str | bytes = "", expected: str | bytes = ""
    ) -> Any:
        answer = self._ask(
            "store", operation=operation, key=key, value=_text(value), expected=_text(expected)
        )
        if "error" in answer:
            raise dist.DistStoreError(f"{operation} of {key}: {answer['error']}")
        return answer["result"]

    def peek(self, key: str) -> bytes | None:
        """Return the value of a key without waiting for it."""
        value: str | None = self._do("get", key)
        return None if value is None else value.encode(_LETTERS)

    def _awaited(self, key: str, end: float) -> bytes:
        while (value := self.peek(key)) is None:
            if time.monotonic() > end:
                raise dist.DistStoreError(f"wait timeout: no rank has set the key {key}")
            time.sleep(_POLL_S)
        return value

    def get(self, key: str) -> bytes:
        return self._awaited(key, time.monotonic() + self.timeout.total_seconds())

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        end = time.monotonic() + (timeout or self.timeout).total_seconds()
        for key in keys:
            self._awaited(key, end)

    def check(self, keys: Sequence[str]) -> bool:
        return all(self._do("check", key) for key in keys)

    def set(self, key: str, value: str | bytes) -> None:
        self._do("set", key, value)

    def append(self, key: str, value: str | bytes) -> None:
        self._do("append", key, value)

    def add(self, key: str, amount: int) -> int:
        return int(self._do("add", key, str(amount)))

    def compare_set(self, key: str, expected: str | bytes, desired: str | bytes) -> bytes:
        return str(self._do("compare", key, desired, expected)).encode(_LETTERS)

    def delete_key(self, key: str) -> bool:
        return bool(self._do("delete", key))

    def list_keys(self) -> list[str]:
        return [*self._do("keys")]

    def num_keys(self) -> int:
        return len(self.list_keys())

    def clone(self) -> SharedStore:
        return self

    # torch's C++ code looks for these by their C++ names.
    deleteKey = delete_key
    getNumKeys = num_keys


def _text(value: str | bytes) -> str:
    return (value.encode() if isinstance(value, str) else value).decode(_LETTERS)
