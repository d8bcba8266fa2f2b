"""Finds conversations in tables that have no row for each: those with one message in each row, and
the export of ChatGPT."""

from __future__ import annotations

import dataclasses
import itertools
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from thinwire.data import column_names, conversations
from thinwire.data.columns import plain
from thinwire.data.table import Row, Table
from thinwire.errors import DataError

_LOOKED_AT = 200  # rows
_OPEN = 200_000  # rows among which those of a conversation may be scattered
_MESSAGES = "messages"


def gathered(table: Table) -> Table:
    """Return ``table`` with one conversation in each row, if it has them in one of these forms.

    Raises:
        DataError: Its rows are messages, but nothing says which of them belong together.
    """
    if "mapping" in table.columns and "current_node" in table.columns:
        return _of_trees(table)
    role, said = _called(table, conversations.SPEAKERS), _called(table, conversations.SAID)
    if role is None or said is None:
        return table
    head = [row for _, row in itertools.islice(table.rows(), _LOOKED_AT)]
    roles = [conversations.role_of(row.get(role)) for row in head]
    if conversations.ASSISTANT not in roles or 2 * roles.count(None) > len(roles):
        return table
    key = next((name for name in table.columns if column_names.is_chat_id(plain(name))), None)
    parent = _called(table, ("parent id", "parent"))
    if key is None or parent is not None:
        cause = f"they form trees by '{parent}'" if parent else "no column is a 'conversation_id'"
        raise DataError(
            f"{table.path} has one message in each row, with its role in '{role}', but {cause}; "
            f"save one conversation in each row, or take them as texts with --data.text {said}"
        )
    return _of_messages(table, key, role, said)


def _called(table: Table, names: Collection[str]) -> str | None:
    of_plain = {plain(name): name for name in table.columns}
    return next((of_plain[name] for name in names if name in of_plain), None)


def _of_messages(table: Table, key: str, role: str, said: str) -> Table:
    turn = _called(table, column_names.TURNS)
    fields = [name for name in table.columns if name in conversations.FIELDS]
    others = [name for name in table.columns if name not in (key, role, said, turn, *fields)]

    def conversation(rows: list[Row]) -> Row:
        if turn and all(re.fullmatch(r"\d{1,18}(\.0)?", str(row.get(turn))) for _, row in rows):
            rows = sorted(rows, key=lambda row: float(row[1][turn]))
        messages = [
            {"role": row.get(role), "content": row.get(said)}
            | {name: row[name] for name in fields if row.get(name) not in (None, "")}
            for _, row in rows
        ]
        shared = {n: next((row[n] for _, row in rows if row.get(n)), None) for n in others}
        return rows[0][0], shared | {_MESSAGES: messages}

    def rows() -> Iterator[Row]:
        chats: dict[str, list[Row]] = {}
        ended: set[str] = set()
        for number, (place, row) in enumerate(table.rows(), 1):
            if row.get(key) in (None, ""):
                table.omitted[place] = f"a message without a '{key}'"
                continue
            if (name := str(row[key])) in ended:
                raise DataError(f"{table.path} {place}: sort the rows by '{key}'")
            chats.setdefault(name, []).append((place, row))
            if number % _OPEN == 0:
                current = chats.pop(name)
                yield from map(conversation, chats.values())
                ended.update(chats)
                chats = {name: current}
        yield from map(conversation, chats.values())

    note = f"one message a row: roles in '{role}', texts in '{said}', conversations by '{key}'"
    return _replaced(table, others, rows, note + (f", in the order of '{turn}'" if turn else ""))


def _of_trees(table: Table) -> Table:
    others = [name for name in table.columns if name not in ("mapping", "current_node")]

    def rows() -> Iterator[Row]:
        for number, (place, row) in enumerate(table.rows()):
            try:
                messages, omitted = _branch(row["mapping"], row["current_node"])
            except (AttributeError, LookupError, TypeError):
                raise DataError(
                    f"{table.path} {place}: 'mapping' is not a tree of messages as ChatGPT's"
                ) from None
            table.omitted.update({f"{number} {node}": why for node, why in omitted.items()})
            if messages is not None:
                yield place, {name: row.get(name) for name in others} | {_MESSAGES: messages}

    return _replaced(table, others, rows, "an export of ChatGPT, with the chats in 'mapping'")


def _branch(
    nodes: Mapping[str, Any], last: str | None
) -> tuple[list[dict[str, str]] | None, dict[str, str]]:
    """Return the messages that lead to the node ``last``, and why other nodes are left out."""
    others = dict(nodes.items())
    messages, omitted = [], {}
    while last in others:
        node = others.pop(last)
        if (message := node.get("message")) and message["author"]["role"] != "tool":
            content, role = message["content"], message["author"]["role"]
            parts = content.get("parts")
            if parts and not all(isinstance(part, str) for part in parts):
                return None, {"": "a chat with images or sound"}
            is_hidden = (message.get("metadata") or {}).get("is_visually_hidden_from_conversation")
            text = "\n".join(parts or ())
            if parts is None or message.get("recipient", "all") != "all" or (is_hidden and text):
                omitted[last] = "a hidden message, a thought or the use of a tool"
            elif text.strip():
                messages.append({"role": role, "content": text})
        elif message:
            omitted[last] = "a hidden message, a thought or the use of a tool"
        last = node.get("parent")
    replaced = [node for node, value in others.items() if value.get("message")]
    return messages[::-1], omitted | dict.fromkeys(replaced, "a message that another has replaced")


def _replaced(table: Table, others: list[str], rows: Any, note: str) -> Table:
    columns, notes = (_MESSAGES, *others), (*table.notes, note)
    return dataclasses.replace(
        table, columns=columns, rows=rows, notes=notes, plain=None, blocks=None
    )
