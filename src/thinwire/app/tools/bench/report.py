"""Print the results of ``thinwire bench codecs``: a header, and a table for each size."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rich import box
from rich.console import Console
from rich.table import Table

from thinwire.app.tools.bench.run import size_text

_FIXED = "\N{NO-BREAK SPACE}"


def show(screen: Console, document: dict[str, Any]) -> None:
    """Print the document that ``run.document`` returns."""
    screen.print(heading(document["machine"]), soft_wrap=True, markup=False)
    for numel in dict.fromkeys(row["numel"] for row in document["rows"]):
        screen.print()
        screen.print(_table(numel, [row for row in document["rows"] if row["numel"] == numel]))
    screen.print(
        "x copy: the speed-up over a torch copy_ of the uncompressed tensor. Peers: the speed-up "
        "over other libraries, which docs/guides/speed.md describes.",
        soft_wrap=True,
    )


def heading(machine: dict[str, Any]) -> str:
    """Describe the machine and the method in a few lines."""
    heap_note = (
        "freed memory kept, so that no peer pays for page faults"
        if machine["heap_kept"]
        else "the C library cannot keep freed memory: peers pay for page faults"
    )
    text = (
        f"{machine['cpu']}, {machine['cores']} cores, kernels: {machine['level']}; "
        f"torch {machine['torch']}, thinwire {machine['thinwire']}, {machine['date']}\n"
        f"threads: {machine['threads']}; medians of {machine['clock']} over up to "
        f"{machine['rounds']} interleaved rounds; load {machine['load_average_at_start']:.1f} "
        f"at the start, {machine['load_average_at_end']:.1f} at the end\n"
        f"tensors: Gaussian, rows × {machine['row']}, topk and sidco: one row; caches emptied "
        f"before each operation; {heap_note}"
    )
    if machine["level"] == "eager":
        reason = machine["why_eager"] or "as asked for"
        text += f"\nnote: the slower torch twin of the kernels was measured ({reason})"
    return text


def _table(numel: int, rows: list[dict[str, Any]]) -> Table:
    table = Table(
        title=f"{size_text(numel)} values", title_justify="left", title_style="bold", box=box.SIMPLE
    )
    table.add_column("operation", no_wrap=True)
    table.add_column("codec", no_wrap=True)
    for name in ("bits", "kept ÷ asked", "ms", "GB/s", "x copy"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("peers, x ours")
    for row, beside in _pair_peers(rows):
        table.add_row(
            _operation(row),
            f"{row['codec']}{'' if row['dtype'] == 'fp32' else ' of ' + row['dtype']}",
            f"{row['bits_per_value']:.2f}",
            "" if row["kept_of_asked"] is None else f"{row['kept_of_asked']:.2f}",
            f"{row['ms']:.2f}",
            f"{row['gb_per_s']:.2f}",
            f"{row['x_copy']:.2f}",
            ", ".join(
                f"{peer['peer']} {peer['x_peer']:.2f}".replace(" ", _FIXED) for peer in beside
            ),
        )
    return table


def _pair_peers(
    rows: list[dict[str, Any]],
) -> Iterator[tuple[dict[str, Any], list[dict[str, Any]]]]:
    """Pair each thinwire row with those of its peers, which follow it."""
    ours = [index for index, row in enumerate(rows) if row["peer"] is None]
    for start, end in zip(ours, [*ours[1:], len(rows)], strict=True):
        yield rows[start], rows[start + 1 : end]


def _operation(row: dict[str, Any]) -> str:
    if row["reference"] is None:
        return str(row["op"])
    output = {None: "", True: ", in place", False: ", separate"}[row["in_place"]]
    return f"{row['op']}, m {row['reference']}{output}"
