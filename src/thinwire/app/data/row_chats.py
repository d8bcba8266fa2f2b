"""Finds conversations in tables that have no row for each: those with one message in each row, and
the export of ChatGPT."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from thinwire.app.data import column_names, conversations
from thinwire.app.data.broken_rows import BrokenRow, take_intact
from thinwire.app.data.column_names import fold_name
from thinwire.app.data.table import Contents, Document, LeftOut, Row, Table
from thinwire.utils.errors import DataError

_LOOKED_AT = 200  # rows
_OPEN = 200_000  # rows among which those of a conversation may be scattered
_MESSAGES = "messages"
_OF_AN_EXPORT = {"chat.html", "user.json", "message_feedback.json", "shared_conversations.json"}
_OF_AN_EXPORT |= {"model_comparisons.json", "user_settings.json", "export_manifest.json"}


def gather_chats(contents: Contents) -> Contents:
    """Return ``contents`` with one conversation in each row of the tables that have these forms.

    Raises:
        DataError: The rows of a table are messages, but nothing says which belong together.
    """
    exports = [table for table in contents.tables if _is_export(table)]
    folders = {table.path.rpartition("/")[0] for table in exports}

    def is_beside(one: Table | Document) -> bool:
        folder, _, name = one.path.rpartition("/")
        return folder in folders and name in _OF_AN_EXPORT

    every: list[Table | Document] = [*contents.tables, *contents.documents]
    beside = [LeftOut(one.path, "no chats of the export") for one in every if is_beside(one)]
    return Contents(
        tuple(_gather_table(table) for table in contents.tables if not is_beside(table)),
        tuple(text for text in contents.documents if not is_beside(text)),
        (*contents.left_out, *beside),
    )


def _is_export(table: Table) -> bool:
    return "mapping" in table.columns and "current_node" in table.columns


def _gather_table(table: Table) -> Table:
    if _is_export(table):
        return _gather_trees(table)
    role, said = (_look_up(table, conversations.SPEAKERS), _look_up(table, conversations.SAID))
    if role is None or said is None:
        return table
    head = [row for _, row in take_intact(table.path, table.rows(), _LOOKED_AT)]
    roles = [conversations.get_role(row.get(role)) for row in head]
    key = next((name for name in table.columns if column_names.is_chat_id(fold_name(name))), None)
    are_usual = conversations.ASSISTANT in roles and 2 * roles.count(None) <= len(roles)
    if not are_usual and (key is None or fold_name(role) != "role"):
        return table
    parent = _look_up(table, ("parent id", "parent"))
    if key is None and parent is None and fold_name(role) in ("author", "sender"):
        return table  # as of texts by people and by models
    if key is None or parent is not None:
        cause = f"they form trees by '{parent}'" if parent else "no column is a 'conversation_id'"
        raise DataError(
            f"{table.path} has one message in each row, with its role in '{role}', but {cause}; "
            f"save one conversation in each row, or take them as texts with --data.text {said}"
        )
    good = _look_up(table, sorted(column_names.GOOD))
    is_flag = good and any(str(row.get(good)).lower() in ("true", "false") for row in head)
    return _gather_messages(table, key, role, said, good if is_flag else None)


def _look_up(table: Table, names: Collection[str]) -> str | None:
    of_plain = {fold_name(name): name for name in table.columns}
    return next((of_plain[name] for name in names if name in of_plain), None)


def _gather_messages(table: Table, key: str, role: str, said: str, good: str | None) -> Table:
    turn = _look_up(table, column_names.TURNS)
    fields = [name for name in table.columns if name in conversations.FIELDS]
    others = [n for n in table.columns if n not in (key, role, said, turn, good, *fields)]

    def conversation(rows: list[Row]) -> Row:
        places = [_get_sort_key(row.get(turn)) for _, row in rows] if turn else [None]
        if None not in places:
            rows = [rows[at] for at in sorted(range(len(rows)), key=lambda at: places[at] or 0)]
        messages = [
            {"role": row.get(role), "content": None if row.get(said) == "" else row.get(said)}
            | ({"train": row[good]} if good and row.get(good) not in (None, "") else {})
            | {name: row[name] for name in fields if row.get(name) not in (None, "")}
            for _, row in rows
        ]
        shared = {n: next((row[n] for _, row in rows if row.get(n)), None) for n in others}
        return rows[0][0], shared | {_MESSAGES: messages}

    def rows() -> Iterator[Row]:
        chats: dict[str, list[Row]] = {}
        ended: set[str] = set()
        for number, (place, row) in enumerate(table.rows(), 1):
            if isinstance(row, BrokenRow):  # Any conversation may lack this message.
                raise row.refuse_file(table.path, place)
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
    return _replace(table, others, rows, note + (f", in the order of '{turn}'" if turn else ""))


def _get_sort_key(value: Any) -> float | None:
    """Return the number or the time by which a message is sorted."""
    with contextlib.suppress(ValueError):
        return float(str(value))
    with contextlib.suppress(ValueError, OverflowError):
        time = datetime.datetime.fromisoformat(str(value))
        return time.replace(tzinfo=time.tzinfo or datetime.UTC).timestamp()
    return None


def _gather_trees(table: Table) -> Table:
    others = [name for name in table.columns if name not in ("mapping", "current_node")]

    def rows() -> Iterator[Row]:
        for number, (place, row) in enumerate(table.rows()):
            if isinstance(row, BrokenRow):
                yield place, row
                continue
            try:
                messages, omitted = _follow_branch(row["mapping"], row["current_node"])
            except (AttributeError, LookupError, TypeError):
                yield place, BrokenRow("has no tree of messages in 'mapping', as ChatGPT's has")
                continue
            table.omitted.update({f"{number} {node}": why for node, why in omitted.items()})
            if messages is not None:
                yield place, {name: row.get(name) for name in others} | {_MESSAGES: messages}

    return _replace(table, others, rows, "an export of ChatGPT, with the chats in 'mapping'")


def _follow_branch(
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


def _replace(table: Table, others: list[str], rows: Any, note: str) -> Table:
    columns, notes = (_MESSAGES, *others), (*table.notes, note)
    return dataclasses.replace(table, columns=columns, rows=rows, notes=notes)
