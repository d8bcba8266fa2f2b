"""Reads the sheets of workbooks: ``.xlsx``, and ``.ods`` and ``.xls`` by a library for these."""

from __future__ import annotations

import datetime
import functools
import importlib.util
import itertools
import warnings
import zipfile
from collections.abc import Callable, Iterator
from typing import Any

from thinwire.app.data import grid
from thinwire.app.data.files import File, LeftOver
from thinwire.app.data.table import Row, Table
from thinwire.utils.errors import DataError

#: For each sheet's title, whether the sheet is visible, and a function that yields its rows.
Sheets = dict[str, tuple[bool, Callable[[], Iterator[list[str | None]]]]]

_SAMPLE = 1000  # rows
_CALAMINE = "python_calamine"
_ZIP, _OLE = b"PK\x03\x04", b"\xd0\xcf\x11\xe0"
_ODS = b"application/vnd.oasis.opendocument.spreadsheet"


def detect_format(file: File, head: bytes) -> str | None:
    """``xlsx``, ``ods`` or ``xls`` for a workbook with these first bytes, None for another file, or
    where the library is not installed that reads the latter two."""
    if head.startswith(_ZIP):
        with zipfile.ZipFile(file.unpack().start()) as archive:
            if "xl/workbook.xml" in archive.namelist():
                return "xlsx"
    is_ods = head.startswith(_ZIP) and _ODS in head
    form = "ods" if is_ods else "xls" if head.startswith(_OLE) else None
    is_called_so = form == "ods" or file.ending == ".xls"  # old texts begin as old workbooks do
    return form if is_called_so and importlib.util.find_spec(_CALAMINE) else None


def read(file: File, left_out: LeftOver, form: str = "xlsx") -> list[Table]:
    """A table for each sheet that has one; hidden ones and remarks beside a table are left out."""
    packed = file.unpack()
    sheets = functools.partial(_read_xlsx if form == "xlsx" else _read_other, file.name, packed)
    headers: dict[str, grid.Header] = {}
    for title, (is_visible, rows) in sheets().items():
        header = grid.find_header(list(itertools.islice(rows(), _SAMPLE)))
        if not is_visible:
            left_out.add(f"{file.name}/{title}", "a hidden sheet")
        elif header is not None:
            headers[title] = header
    widest = max((len(header.names) for header in headers.values()), default=0)
    for title, header in list(headers.items()):
        if len(header.names) == 1 < widest:
            left_out.add(f"{file.name}/{title}", "a sheet without a table")
            del headers[title]
    return [
        _make_table(
            file.name if len(headers) == 1 else f"{file.name}/{title}", title, form, header, sheets
        )
        for title, header in headers.items()
    ]


def _read_xlsx(name: str, packed: File) -> Sheets:
    try:
        openpyxl: Any = importlib.import_module("openpyxl")  # has no types
    except ImportError:
        raise DataError(f"{name} needs openpyxl: pip install 'thinwire[tables]'") from None
    try:
        with warnings.catch_warnings(action="ignore"):  # of styles and forms that it drops
            book = openpyxl.load_workbook(packed.start(), read_only=True, data_only=True)
    except (KeyError, ValueError, zipfile.BadZipFile) as error:
        raise DataError(f"{name} is not a valid workbook: {error}") from None
    return {
        sheet.title: (sheet.sheet_state == "visible", functools.partial(_iter_cells, sheet))
        for sheet in book.worksheets
    }


def _read_other(name: str, packed: File) -> Sheets:
    """Return the sheets of a workbook of LibreOffice, or of Excel before 2007."""
    calamine: Any = importlib.import_module(_CALAMINE)
    try:
        book = calamine.CalamineWorkbook.from_filelike(packed.start())
    except Exception as error:  # noqa: BLE001  each format has errors of its own
        raise DataError(f"{name} is not a valid workbook: {error}") from None

    def cells(title: str) -> Iterator[list[str | None]]:
        for row in book.get_sheet_by_name(title).to_python(skip_empty_area=False):
            yield [None if cell == "" else _to_text(cell) for cell in row]

    return {
        sheet.name: (
            sheet.visible == calamine.SheetVisibleEnum.Visible,
            functools.partial(cells, sheet.name),
        )
        for sheet in book.sheets_metadata
    }


def _make_table(
    name: str, title: str, form: str, header: grid.Header, sheets: Callable[[], Sheets]
) -> Table:
    named = {*header.places, *header.ignored}

    def rows() -> Iterator[Row]:
        below = itertools.islice(sheets()[title][1](), header.first, None)
        for number, row in enumerate(below, header.first + 1):
            cells = [cell if place in named else None for place, cell in enumerate(row)]
            cells += [None] * (header.width - len(row))
            if (values := header.values(cells)) is not None:
                yield f"row {number}", values

    return Table(name, form, header.names, rows, notes=header.notes)


def _iter_cells(sheet: Any) -> Iterator[list[str | None]]:
    """The cells of each row as texts, as they are in a .csv: nobody means 2024 to be no text."""
    sheet.reset_dimensions()  # some programs store wrong dimensions
    for row in sheet.iter_rows(values_only=True):
        yield [None if cell is None else _to_text(cell) for cell in row]


def _to_text(cell: Any) -> str:
    if isinstance(cell, bool):
        return str(cell).upper()
    if isinstance(cell, float) and cell.is_integer():
        return str(int(cell))
    if isinstance(cell, datetime.date | datetime.time):
        return cell.isoformat().removesuffix("T00:00:00")
    return str(cell)
