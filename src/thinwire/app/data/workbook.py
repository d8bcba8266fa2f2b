"""Reads the sheets of workbooks with calamine: ``.xlsx``, ``.ods`` and ``.xls``."""

from __future__ import annotations

import datetime
import itertools
import zipfile
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from thinwire.app.data import grid
from thinwire.app.data.files import File, LeftOver
from thinwire.app.data.table import Row, Table
from thinwire.utils.errors import DataError

if TYPE_CHECKING:
    from python_calamine import CalamineSheet

_SAMPLE = 1000  # rows
_ZIP, _OLE = b"PK\x03\x04", b"\xd0\xcf\x11\xe0"
_ODS = b"application/vnd.oasis.opendocument.spreadsheet"


def detect_format(file: File, head: bytes) -> str | None:
    """Return ``xlsx``, ``ods`` or ``xls`` for a workbook with these first bytes, or else None."""
    if head.startswith(_OLE):  # Old text documents begin as old workbooks do.
        return "xls" if file.ending == ".xls" else None
    if not head.startswith(_ZIP):
        return None
    with zipfile.ZipFile(file.unpack().start()) as archive:
        if "xl/workbook.xml" in archive.namelist():
            return "xlsx"
    return "ods" if _ODS in head else None


def read(file: File, left_out: LeftOver, form: str) -> list[Table]:
    """A table for each sheet that has one; hidden ones and remarks beside a table are left out."""
    sheets = []
    for sheet in _load_visible_sheets(file, left_out):
        header = grid.find_header([*itertools.islice(_iter_cells(sheet), _SAMPLE)])
        if header is not None:
            sheets.append((sheet, header))
    widest = max((len(header.names) for _, header in sheets), default=0)
    with_tables = []
    for sheet, header in sheets:
        if len(header.names) == 1 < widest:
            left_out.add(f"{file.name}/{sheet.name}", "a sheet without a table")
        else:
            with_tables.append((sheet, header))
    if len(with_tables) == 1:
        return [_make_table(file.name, form, *with_tables[0])]
    return [_make_table(f"{file.name}/{x.name}", form, x, header) for x, header in with_tables]


def _load_visible_sheets(file: File, left_out: LeftOver) -> list[CalamineSheet]:
    try:
        import python_calamine as calamine
    except ImportError:
        raise DataError(f"{file.name} needs calamine: pip install 'thinwire[tables]'") from None
    sheets = []
    try:
        with file.unpack().open() as stream, calamine.load_workbook(stream) as book:
            for about in book.sheets_metadata:
                if about.visible != calamine.SheetVisibleEnum.Visible:
                    left_out.add(f"{file.name}/{about.name}", "a hidden sheet")
                elif about.typ == calamine.SheetTypeEnum.WorkSheet:
                    sheets.append(book.get_sheet_by_name(about.name, load_merged_cells=False))
    except calamine.CalamineError as error:
        raise DataError(f"{file.name} can't be read as a workbook: {error}") from None
    return sheets


def _make_table(name: str, form: str, sheet: CalamineSheet, header: grid.Header) -> Table:
    named = {*header.places, *header.ignored}

    def rows() -> Iterator[Row]:
        below = itertools.islice(_iter_cells(sheet), header.first, None)
        for number, row in enumerate(below, header.first + 1):
            cells = [cell if place in named else None for place, cell in enumerate(row)]
            if (values := header.values(cells)) is not None:
                yield f"row {number}", values

    return Table(name, form, header.names, rows, notes=header.notes)


def _iter_cells(sheet: CalamineSheet) -> Iterator[list[str | None]]:
    """The cells of each row as texts, as they are in a .csv: nobody means 2024 to be no text."""
    for row in sheet.iter_rows(preserve_errors=True):
        is_empty = row.count("") == len(row)  # A stray cell may lie a million rows further down.
        yield [] if is_empty else [None if cell == "" else _to_text(cell) for cell in row]


def _to_text(cell: Any) -> str:
    if isinstance(cell, bool):
        return str(cell).upper()
    if isinstance(cell, float) and cell.is_integer():
        return str(int(cell))
    if isinstance(cell, datetime.date | datetime.time):
        return cell.isoformat().removesuffix("T00:00:00")
    return str(getattr(cell, "value", cell))  # An error, such as #N/A, has its text there.
