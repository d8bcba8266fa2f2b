"""What people's files are read as."""

import codecs
import gzip
import io
import json
import re
import sys
import zipfile
from datetime import date
from pathlib import Path

import pytest

from thinwire.app.data import records, tables
from thinwire.utils.errors import DataError

REVIEWS = [
    {"text": "The coffee was hot.", "label": "good"},
    {"text": "We waited, an hour.", "label": "bad"},
    {"text": "It rained in 2024.", "label": "bad"},
]
CSV = 'text,label\nThe coffee was hot.,good\n"We waited, an hour.",bad\nIt rained in 2024.,bad\n'
LINES = [json.dumps(row) for row in REVIEWS]


def rows(path, format=None):
    """The rows of the only table at a path, read twice."""
    [table] = tables.read(str(path), format).tables
    found = [row for _, row in table.rows()]
    assert found == [row for _, row in table.rows()]
    return found


def saved(folder, name, content):
    path = folder / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


FORMS = {
    "plain.csv": CSV,
    "capitals.CSV": CSV,
    "reviews.csv.txt": CSV,
    "no-ending": CSV,
    "windows.csv": CSV.replace("\n", "\r\n"),
    "old-mac.csv": CSV.replace("\n", "\r"),
    "mixed-line-ends.csv": CSV.replace("\n", "\r\n", 2),
    "semicolons.csv": CSV.replace(",", ";").replace("waited;", "waited,"),
    "tabs.csv": CSV.replace(",", "\t").replace("waited\t", "waited,"),
    "reviews.tab": CSV.replace(",", "\t").replace("waited\t", "waited,"),
    "bars.csv": CSV.replace(",", "|").replace("waited|", "waited,"),
    "sep-line.csv": "sep=,\n" + CSV,
    "mark.csv": codecs.BOM_UTF8 + CSV.encode(),
    "utf16.csv": CSV.encode("utf-16"),
    "header-blanks.csv": CSV.replace("text,label", " text, label "),
    "blank-after-separator.csv": re.sub(",(label|good|bad)", r", \1", CSV),
    "comma-at-line-ends.csv": CSV.replace("\n", ",\n"),
    "comma-below-header.csv": CSV.replace("good\n", "good,\n").replace("bad\n", "bad,\n"),
    "empty-rows.csv": CSV.replace("good\n", "good\n\n   \n") + ",\n,\n\n",
    "empty-column.csv": CSV.replace("text,", "text,,").replace(".,", ".,,").replace('",', '",,'),
    "row-numbers.csv": "".join(
        f"{number or ''},{line}\n" for number, line in enumerate(CSV.splitlines())
    ),
    "r.tsv": "text\tlabel\n"
    + "".join(f"{n}\t{r['text']}\t{r['label']}\n" for n, r in enumerate(REVIEWS, 1)),
    "r.txt": '"text" "label"\n'
    + "".join(f'"{n}" "{r["text"]}" "{r["label"]}"\n' for n, r in enumerate(REVIEWS, 1)),
    "title.csv": "Reviews of March,\n,\n" + CSV,
    "remarks.csv": "# Exported: 2025-10-25\n# Source: shop\n" + CSV,
    "remarks-in-cells.csv": "Exported,2025-10-25\nSource,shop\n\n" + CSV,
    "groups.csv": "Values,\n" + CSV,
    "lines.json": "\n".join(LINES),
    "lines.JSONL": "\r\n".join(LINES) + "\r\n\r\n",
    "lines": "\n".join(LINES),
    "commas.jsonl": ",\n".join(LINES) + ",\n",
    "list.json": json.dumps(REVIEWS, indent=1),
    "list.jsonl": json.dumps(REVIEWS),
    "spread.jsonl": "\n".join(json.dumps(row, indent=2) for row in REVIEWS),
    "wrapped.json": json.dumps({"version": 1, "data": REVIEWS}),
    "columns.json": json.dumps({key: [row[key] for row in REVIEWS] for key in REVIEWS[0]}),
    "pandas.json": json.dumps(
        {key: {str(i): row[key] for i, row in enumerate(REVIEWS)} for key in REVIEWS[0]}
    ),
    "pandas-index.json": json.dumps({str(i): row for i, row in enumerate(REVIEWS)}),
    "nested.json": json.dumps({"status": "ok", "result": {"n": 3, "items": REVIEWS}}),
    "joined.json": f"{json.dumps(REVIEWS[:2])}\n{json.dumps(REVIEWS[2:])}",
    "cells.json": json.dumps([["text", "label"], *[[*r.values()] for r in REVIEWS]]),
    "pandas-split.json": json.dumps(
        {"columns": ["text", "label"], "index": [0, 1, 2], "data": [[*r.values()] for r in REVIEWS]}
    ),
}


@pytest.mark.parametrize("name", FORMS)
def test_a_table_is_read_in_every_form_that_people_save(tmp_path, name):
    assert rows(saved(tmp_path, name, FORMS[name])) == REVIEWS
    assert rows(saved(tmp_path, name + ".gz", gzip.compress((tmp_path / name).read_bytes()))) == (
        REVIEWS
    )


def test_lists_of_messages_are_conversations(tmp_path):
    chat = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]
    for content, count in (
        (json.dumps(chat), 1),
        (json.dumps([chat, chat]), 2),
        (f"{json.dumps(chat)}\n" * 3, 3),
    ):
        assert rows(saved(tmp_path, "a.json", content)) == [{"messages": chat}] * count


def test_pairs_without_a_header_are_all_read(tmp_path):
    pairs = [["Where is my card?", "card"], ["It is not here.", "card"], ["Hello", "greeting"]]
    found = tables.read(str(saved(tmp_path, "a.json", json.dumps({"train": pairs})))).tables[0]
    assert found.part == "train"
    assert [[*row.values()] for _, row in found.rows()] == pairs


def test_splits_in_one_json_file_are_tables_with_parts(tmp_path):
    path = saved(tmp_path, "all.json", json.dumps({"train": REVIEWS, "test": REVIEWS[:1]}))
    found = tables.read(str(path)).tables
    assert [(table.part, len(list(table.rows()))) for table in found] == [("train", 3), ("test", 1)]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("poem.txt", "Roses are red, violets are blue\nSugar is sweet, and so are you\n"),
        ("notes.md", "a,b\n1,2\n"),
        ("main.py", "x,y = 1,2\na,b = 3,4\n"),
        ("one.txt", "One line"),
        ("references.txt", "[1] A book, of a kind\n[2] Another\n"),
        ("manual.txt", '{"text": "a"}\nis how a record looks.\n'),
        ("talk.txt", "Ann: Well, yes; no.\nBob: I see | maybe.\n"),
        ("indented.txt", "\tOnce upon a time\nthere was a fox.\n\tIt ran.\n"),
    ],
)
def test_prose_and_code_are_texts_also_with_commas(tmp_path, name, content):
    [document] = tables.read(str(saved(tmp_path, name, content))).documents
    assert document.text == content


def test_a_table_is_a_text_where_the_user_says_so(tmp_path):
    [document] = tables.read(str(saved(tmp_path, "a.csv", CSV)), "text").documents
    assert document.text == CSV


def test_a_row_with_more_fields_than_the_header_is_named(tmp_path):
    path = saved(tmp_path, "a.csv", "text,label\nFine,good\nWell, no,bad\n")
    [entry] = records.load(str(path)).left_out
    assert "a.csv line 3: the row has 3 fields, the header 2" in str(entry)


@pytest.mark.parametrize("name", ["a.csv", "a.txt"])
def test_values_left_out_at_the_end_of_a_row_are_gaps(tmp_path, name):
    content = (
        "id,text,label,remark\n1,Fine,good\n2,Dear,bad,sic\n3,Late\n4,Ok,good,\n5,No,bad,sic\n"
    )
    assert [[*row.values()] for row in rows(saved(tmp_path, name, content))] == [
        ["1", "Fine", "good", ""],
        ["2", "Dear", "bad", "sic"],
        ["3", "Late", "", ""],
        ["4", "Ok", "good", ""],
        ["5", "No", "bad", "sic"],
    ]


@pytest.mark.parametrize(
    ("content", "line"),
    [
        ("id,text,label\n1,Fine,good\n2,It was\nlate,bad\n3,No,bad\n", 4),
        ("text,label\nFine by me,good\nIt was\nso late,bad\nNot at all,bad\n", 3),
    ],
)
def test_a_text_that_a_line_break_cuts_is_named(tmp_path, content, line):
    with pytest.raises(DataError, match=f"line {line} has . fields?, the header"):
        rows(saved(tmp_path, "a.csv", content))


def test_a_column_without_a_name_is_left_out_with_a_note(tmp_path):
    content = "v1,v2,,\nham,Ok then,,\nspam,Win a prize,really,\nham,See you,,\n"
    path = saved(tmp_path, "spam.csv", content)
    assert [row["v2"] for row in rows(path)] == ["Ok then", "Win a prize", "See you"]
    assert tables.read(str(path)).tables[0].notes == ("column 3 has no name, and is left out",)


def test_quotes_in_a_table_with_tabs_are_text_unless_csv_can_read_them(tmp_path):
    valid = 'text\tlabel\n"Never again\tbad\nWe liked it"\tgood\n'
    path = saved(tmp_path, "a.tsv", valid + '"Ok" I say\tgood\n')
    assert [row["text"] for row in rows(path)] == ['"Never again', 'We liked it"', '"Ok" I say']
    [table] = tables.read(str(saved(tmp_path, "b.tsv", valid))).tables
    assert [row["text"] for _, row in table.rows()] == ["Never again\tbad\nWe liked it"]
    assert "one quoted cell" in table.omitted["line 2"]


def test_commas_in_every_text_separate_no_fields(tmp_path):
    path = saved(tmp_path, "a.csv", "text;stars\n" + "Good, not great;4\nBad, and dear;1\n" * 9)
    assert rows(path)[0] == {"text": "Good, not great", "stars": "4"}


def test_line_breaks_stay_in_quoted_texts(tmp_path):
    path = saved(tmp_path, "a.csv", 'text,label\n"One,\r\n\r\ntwo ""x""",good\nOk,bad\n')
    [table] = tables.read(str(path)).tables
    assert list(table.rows()) == [
        ("line 2", {"text": 'One,\r\n\r\ntwo "x"', "label": "good"}),
        ("line 5", {"text": "Ok", "label": "bad"}),
    ]


def test_texts_stay_texts(tmp_path):
    values = ["007", "1e5", "NA", "null", "1.50", " x ", "TRUE"]
    path = saved(tmp_path, "a.csv", "n,text\n" + "".join(f"1,{value}\n" for value in values))
    assert [row["text"] for row in rows(path)] == values


def test_a_table_without_a_header_keeps_its_first_row(tmp_path):
    path = saved(tmp_path, "sms", "ham\tSee you at nine.\nspam\tWin a prize now!\nham\tOk.\n")
    assert rows(path)[0] == {"column 1": "ham", "column 2": "See you at nine."}


def test_a_column_of_texts_with_commas_is_one_column(tmp_path):
    path = saved(tmp_path, "a.csv", "text\nFine, thanks\nWell, no\n")
    assert rows(path) == [{"text": "Fine, thanks"}, {"text": "Well, no"}]


def test_joined_files_repeat_no_header(tmp_path):
    assert rows(saved(tmp_path, "a.csv", CSV + CSV)) == REVIEWS * 2


@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        ("cp1252", "Das café war schön, 5 €."),
        ("mac_roman", "Das café war schön."),
        ("cp1250", "Jedzenie było świetne, polecam każdemu."),
        ("cp1251", "Кофе был горячим, всё понравилось."),
        ("gb18030", "咖啡很热，我们等了一个小时。"),
        ("cp932", "コーヒーは熱かった。とても美味しい。"),
        ("utf-16-le", "Only letters of ASCII."),
    ],
)
def test_another_encoding_is_refused_until_it_is_named(tmp_path, encoding, text):
    path = saved(tmp_path, "a.csv", f"text;label\n{text};good\nPlain;bad\n".encode(encoding))
    with pytest.raises(DataError, match=r"a\.csv line [12] is not UTF-8.*--data\.encoding"):
        rows(path)
    found = records.load(str(path), encoding=encoding)
    assert found.train[0].content == text
    assert f"{path}: encoding {encoding}" in found.notes


def test_a_byte_order_mark_goes_before_the_named_encoding(tmp_path):
    path = saved(tmp_path, "a.txt", "Un café".encode("utf-8-sig"))
    assert tables.read(str(path), encoding="cp1252").documents[0].text == "Un café"


@pytest.mark.parametrize(
    ("content", "encoding", "message"),
    [
        ("a\rb\rUn café".encode("mac_roman"), None, "line 3 is not UTF-8"),
        ("a\r\nĊ\r\nb".encode("utf-16")[:-1], None, "line 3 is not UTF-16"),
        ("a\nb".encode("utf-16-be"), "utf-16", "line 1 is not UTF-16"),
        (b"a\n\x81", "cp1252", "line 2 is not CP1252"),
        (b"a\n" + b"Un caf\xe9 noir\n" * 100_000, None, "line 2 is not UTF-8"),
    ],
    ids=["old Mac", "cut", "no mark", "named", "many"],
)
def test_the_line_of_a_wrong_byte_is_counted_in_any_encoding(tmp_path, content, encoding, message):
    with pytest.raises(DataError, match=message):
        records.load(str(saved(tmp_path, "a.txt", content)), encoding=encoding)


def test_a_table_in_another_encoding_does_not_lose_against_a_text_beside_it(tmp_path):
    saved(tmp_path, "notes.txt", "Exported in March.")
    saved(tmp_path, "a.csv", "question,answer\nWo?,Im Café.\n".encode("cp1252"))
    with pytest.raises(DataError, match=r"a\.csv line 2 is not UTF-8"):
        records.load(str(tmp_path))


def test_json_in_another_encoding_is_not_taken_for_the_settings_of_code(tmp_path):
    saved(tmp_path, "prepare.py", "print(1)")
    saved(tmp_path, "a.json", '[{"text": "Im Café."}]'.encode("cp1252"))
    with pytest.raises(DataError, match=r"a\.json line 1 is not UTF-8"):
        records.load(str(tmp_path))


def test_a_large_file_is_read_in_the_named_encoding(tmp_path):
    text = "Un café noir\n" * 100_000
    path = saved(tmp_path, "a.txt", text.encode("cp1252"))
    assert records.load(str(path), encoding="cp1252").train[0].content == text


def test_the_named_encoding_does_not_garble_a_file_in_utf8(tmp_path):
    saved(tmp_path, "a.txt", "Un café".encode("cp1252"))
    saved(tmp_path, "b.txt", "Deux cafés")
    with pytest.raises(DataError, match=r"b\.txt is UTF-8, but --data\.encoding names cp1252"):
        records.load(str(tmp_path), encoding="cp1252")


@pytest.mark.parametrize(("own", "named"), [("cp1252", None), ("utf-8", "cp1252")])
def test_a_readme_may_have_any_encoding(tmp_path, own, named):
    saved(tmp_path, "README.txt", "Aus dem Café.".encode(own))
    saved(tmp_path, "a.csv", CSV)
    assert len(records.load(str(tmp_path), encoding=named).train) == len(REVIEWS)


def test_a_label_may_have_thousands_of_digits(tmp_path):
    path = saved(tmp_path, "a.csv", f"text,label\nOne,{'7' * 5000}\nTwo,10\nThree,9\n")
    assert [*records.load(str(path)).classes] == ["9", "10", "7" * 5000]


@pytest.mark.long_except("a.csv-2", "a.txt-2", "a.jsonl-2", "a.txt-200000")
@pytest.mark.parametrize("count", [2, 200_000])
@pytest.mark.parametrize("name", ["a.csv", "a.jsonl", "a.txt"])
def test_a_letter_in_another_encoding_is_named_with_its_line(tmp_path, name, count):
    line = '{"text": "Größe"}\n' if name == "a.jsonl" else "Größe\n"
    content = line.encode() * count + line.encode("cp1252")
    with pytest.raises(DataError, match=f"line {count + 1} is not UTF-8"):
        records.load(str(saved(tmp_path, name, content)))


@pytest.mark.parametrize("name", ["a.parquet", "a.feather", "a.arrow"])
def test_columnar_files_give_rows_and_the_names_of_classes(tmp_path, name):
    pyarrow = pytest.importorskip("pyarrow")
    from pyarrow import feather, ipc, parquet

    features = {"label": {"names": ["neg", "pos"], "_type": "ClassLabel"}}
    metadata = {"huggingface": json.dumps({"info": {"features": features}})}
    table = pyarrow.table({"text": ["a", "b"], "label": [0, 1]}).replace_schema_metadata(metadata)
    path = tmp_path / name
    if name == "a.parquet":
        parquet.write_table(table, path)
    elif name == "a.feather":
        feather.write_feather(table, str(path))
    else:
        with ipc.new_stream(path, table.schema) as stream:
            stream.write_table(table)
    assert rows(path) == [{"text": "a", "label": 0}, {"text": "b", "label": 1}]
    assert tables.read(str(path)).tables[0].classes == {"label": ("neg", "pos")}


def test_a_workbook_gives_a_table_for_each_sheet_that_has_one(tmp_path):
    openpyxl = pytest.importorskip("openpyxl")
    book = openpyxl.Workbook()
    book.active.append(["Exported by the shop"])
    for name in ("Train", "Test"):
        sheet = book.create_sheet(name)
        for row in (
            ["Reviews"],
            [],
            ["text", None, "label"],
            ["007", None, 1],
            [],
            [2024, None, True],
        ):
            sheet.append(row)
    book.save(tmp_path / "a.xlsx")
    found = tables.read(str(tmp_path / "a.xlsx")).tables
    assert [table.path.rpartition("/")[2] for table in found] == ["Train", "Test"]
    assert list(found[0].rows()) == [
        ("row 4", {"text": "007", "label": "1"}),
        ("row 6", {"text": "2024", "label": "TRUE"}),
    ]


def test_a_sheet_keeps_its_errors_and_the_numbers_of_its_rows(tmp_path):
    book = pytest.importorskip("openpyxl").Workbook()
    book.create_chartsheet("Chart")
    book.create_sheet("Empty")
    for place, value in {"C3": "text", "D3": "day", "C4": "#N/A", "D4": date(2024, 1, 2)}.items():
        book.active[place] = value
    book.save(tmp_path / "a.xlsx")
    [table] = tables.read(str(tmp_path / "a.xlsx")).tables
    assert [*table.rows()] == [("row 4", {"text": "#N/A", "day": "2024-01-02"})]

    book.active["XFD1048576"] = "stray"  # All cells up to it would take 500 GB.
    book.save(tmp_path / "a.xlsx")
    with pytest.raises(DataError, match=r"a\.xlsx can't be read as a workbook"):
        tables.read(str(tmp_path / "a.xlsx"))


def ods(cells):
    """A spreadsheet as LibreOffice saves it."""
    spaces = " ".join(
        f'xmlns:{name}="urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"'
        for name in ("office", "table", "text")
    )
    rows = "".join(
        "<table:table-row>"
        + "".join(
            f'<table:table-cell office:value-type="float" office:value="{cell}"/>'
            if isinstance(cell, float)
            else f'<table:table-cell office:value-type="string"><text:p>{cell}</text:p>'
            "</table:table-cell>"
            for cell in row
        )
        + "</table:table-row>"
        for row in cells
    )
    stream = io.BytesIO()
    with zipfile.ZipFile(stream, "w") as archive:
        archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        archive.writestr(
            "META-INF/manifest.xml",
            '<manifest xmlns="urn:oasis:names:tc:opendocument:xmlns:manifest:1.0"/>',
        )
        archive.writestr(
            "content.xml",
            f'<?xml version="1.0"?><office:document-content {spaces}><office:body>'
            f'<office:spreadsheet><table:table table:name="Data">{rows}</table:table>'
            "</office:spreadsheet></office:body></office:document-content>",
        )
    return stream.getvalue()


def test_a_spreadsheet_of_libreoffice_is_read(tmp_path):
    path = saved(
        tmp_path, "a.ods", ods([["Reviews"], ["text", "stars"], ["007", 4.0], ["No", 1.5]])
    )
    pytest.importorskip("python_calamine")
    assert rows(path) == [{"text": "007", "stars": "4"}, {"text": "No", "stars": "1.5"}]
    assert tables.read(str(path)).tables[0].format == "ods"


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ('{"text": "a"}\n{"text": "b\n', "line 2 is not valid JSON"),
        ('```json\n{"text": "a"}', "line 1 is not valid JSON: Expecting value, not '```json'"),
        ('[{"text": "a"},', "ends within its list"),
        ("[2, 3]", "row 1 is not a JSON object"),
        ("[" * 100_000, "nested too deep"),
        ('[{"text": "a", "id": ' + "7" * 5000 + "}]", "line 1 .* more than 4,300 digits"),
        ('[{"text": "a"}]\n{"text": "b"}', "line 2 goes on after the end of its list"),
        ('{"a": [{"x": 1}], "b": [{"y": 1}]}', "several lists of records: a, b"),
    ],
)
def test_json_with_a_fault_is_named_with_the_cause(tmp_path, content, cause):
    with pytest.raises(DataError, match=cause):
        rows(saved(tmp_path, "a.json", content))


@pytest.mark.parametrize(
    ("name", "content", "library"),
    [
        ("a.parquet", b"PAR1", "pyarrow"),
        ("a.ods", ods([["text"], ["Fine"]]), "python_calamine"),
    ],
)
def test_a_missing_library_is_named_where_it_is_needed(
    tmp_path, monkeypatch, name, content, library
):
    monkeypatch.setitem(sys.modules, library, None)
    assert rows(saved(tmp_path, "plain.csv", CSV)) == REVIEWS
    with pytest.raises(DataError, match=rf"{name}.*pip install 'thinwire\[tables\]'"):
        rows(saved(tmp_path, name, content))


@pytest.mark.parametrize("title", ["", "Umfrage 2024\n"])
@pytest.mark.parametrize("prices", [1, 3])
def test_decimal_commas_between_semicolons_separate_nothing(
    title: str, prices: int, tmp_path: Path
) -> None:
    names = ["Kommentar", *(f"Preis {number}" for number in range(prices))]
    rows = [[f"Satz {n} hier", *[f"{n},{n % 3}5"] * prices] for n in range(30)]
    path = tmp_path / "a.csv"
    path.write_text(title + "".join(";".join(row) + "\n" for row in [names, *rows]))
    (table,) = tables.read(str(path)).tables
    assert table.columns == tuple(names)
    assert [[*row.values()] for _, row in table.rows()] == rows
