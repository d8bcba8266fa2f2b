"""The key-value store that all ranks of a script share, as they share torchrun's ``TCPStore``.

The coordinator holds it, so it needs no port of its own, and outlasts any rank.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist

_MAX_BYTES = 1 << 28
_POLL_S = 0.05
#: Bytes cross the link in JSON, as texts with a letter for each byte.
_ENCODING = "latin-1"


class StoreServer:
    """The coordinator's side of the store."""

    def __init__(self) -> None:
        self._values: dict[str, str] = {}
        self._size = 0

    def handle_request(self, operation: str, key: str, value: str, expected: str) -> dict[str, Any]:
        """Carry out a rank's request, and return its ``result`` or its ``error``."""
        try:
            return {"result": self._apply_operation(operation, str(key), str(value), expected)}
        except ValueError as error:
            return {"error": str(error)[:200]}

    def _apply_operation(self, operation: str, key: str, value: str, expected: str) -> Any:
        current = self._values.get(key)
        match operation:
            case "get":
                return current
            case "keys":
                return [*self._values]
            case "set":
                self._put(key, value)
            case "append":
                self._put(key, (current or "") + value)
            case "delete":
                self._put(key, None)
            case "add":
                self._put(key, str(int(current or 0) + int(value)))
                return self._values[key]
            case "compare":
                if (current or "") == expected:
                    self._put(key, value)
                return self._values.get(key, expected)
        return current is not None

    def _put(self, key: str, value: str | None) -> None:
        freed = len(key) + len(self._values[key]) if key in self._values else 0
        taken = 0 if value is None else len(key) + len(value)
        if self._size - freed + taken > _MAX_BYTES:
            raise ValueError(f"the store is full at {_MAX_BYTES >> 20} MiB")
        self._size += taken - freed
        if value is None:
            self._values.pop(key, None)
        else:
            self._values[key] = value


class SharedStore(dist.Store):  # type: ignore[name-defined,misc]  # public, but not exported
    """A rank's side of the store; ``request`` sends a request to the coordinator.

    The methods are those of ``torch.distributed.Store``, and each takes a round trip.
    """

    def __init__(self, request: Callable[..., Any]) -> None:
        super().__init__()
        self._request = request

    def _call_server(
        self, operation: str, key: str = "", value: str | bytes = "", expected: str | bytes = ""
    ) -> Any:
        answer = self._request(
            "store",
            operation=operation,
            key=key,
            value=_to_latin1(value),
            expected=_to_latin1(expected),
        )
        if "error" in answer:
            raise dist.DistStoreError(f"{operation} of {key}: {answer['error']}")
        return answer["result"]

    def peek(self, key: str) -> bytes | None:
        """Return the value of a key without waiting for it."""
        value: str | None = self._call_server("get", key)
        return None if value is None else value.encode(_ENCODING)

    def _wait_for_key(self, key: str, deadline: float) -> bytes:
        while (value := self.peek(key)) is None:
            if time.monotonic() > deadline:
                raise dist.DistStoreError(f"wait timeout: no rank has set the key {key}")
            time.sleep(_POLL_S)
        return value

    def get(self, key: str) -> bytes:
        return self._wait_for_key(key, time.monotonic() + self.timeout.total_seconds())

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        end = time.monotonic() + (timeout or self.timeout).total_seconds()
        for key in keys:
            self._wait_for_key(key, end)

    def check(self, keys: Sequence[str]) -> bool:
        return all(self._call_server("check", key) for key in keys)

    def set(self, key: str, value: str | bytes) -> None:
        self._call_server("set", key, value)

    def append(self, key: str, value: str | bytes) -> None:
        self._call_server("append", key, value)

    def add(self, key: str, amount: int) -> int:
        return int(self._call_server("add", key, str(amount)))

    def compare_set(self, key: str, expected: str | bytes, desired: str | bytes) -> bytes:
        return str(self._call_server("compare", key, desired, expected)).encode(_ENCODING)

    def delete_key(self, key: str) -> bool:
        return bool(self._call_server("delete", key))

    def list_keys(self) -> list[str]:
        return [*self._call_server("keys")]

    def num_keys(self) -> int:
        return len(self.list_keys())

    def clone(self) -> SharedStore:
        return self

    # torch's C++ code looks for these by their C++ names.
    deleteKey = delete_key
    getNumKeys = num_keys


def _to_latin1(value: str | bytes) -> str:
    return (value.encode() if isinstance(value, str) else value).decode(_ENCODING)
