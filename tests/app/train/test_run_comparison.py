"""``thinwire report`` tells which run to keep, from their settings and stored scores."""

import dataclasses
import json
import re

import pytest
from rich.cells import cell_len

from thinwire.app.cli import main
from thinwire.app.runs.stored_scores import HELD_OUT, SCORES, Score, append_scores

SCORE = Score("data/other.jsonl", "abc", 6, 60, "", 9, 1.0, value=0.9, base=0.88, digest="tokens")
MATCHES = {"file": "test.jsonl", "sha256": "test", "variant": "exact match of 12", "base": 0.0}
PRETRAINED = '[model]\npath = "base"\n'


def make_run(folder, started, loss=1.0, typed=None, chosen="", scores=(), data=None):
    folder.mkdir()
    (folder / "config.toml").write_text(chosen)
    info = {"run": "id", "committed": 9, "started": started}
    info["records"] = {"chats": 40, "held_out": 3}
    if typed is not None:
        info["given"] = {"settings": typed, "typed": [*typed]}
    (folder / "run.json").write_text(json.dumps(info))
    summary = {"steps": 9, "train_s": 1, "val_loss": loss, "data": data or {"sha256": "same"}}
    (folder / "summary.json").write_text(json.dumps(summary))
    append_scores(folder, [dataclasses.replace(SCORE, **changes) for changes in scores])


@pytest.fixture
def report(tmp_path, capsys):
    def run_report(*options):
        assert main(["report", str(tmp_path), "-o", str(tmp_path / "all.html"), *options]) == 0
        return capsys.readouterr()

    return run_report


def read_row(out, title):
    """Return the cells of the row with this title."""
    (line,) = (line for line in out.splitlines() if line.startswith(f"{title}  "))
    return re.split(" {2,}", line)[1:]


def test_used_values_and_parents_are_shown_in_order_of_time(tmp_path, report):
    make_run(tmp_path / "two", 1, typed={}, chosen="[train]\nlr = 0.5\nbatch = 4")
    adapter = json.dumps(str(tmp_path / "two/adapter"))
    chosen = f"[train]\nlr = 0.1\nbatch = 8\n[lora]\nadapter = {adapter}"
    make_run(tmp_path / "three", 2, typed={"train.lr": 0.1}, chosen=chosen)
    runs = json.loads(report("--json").out)["runs"]
    assert [(run["name"], run["continues"], run["differences"]) for run in runs] == [
        ("two", "", {"train.lr": "0.5", "train.batch": "4"}),
        ("three", "two", {"train.lr": "0.1", "train.batch": "8"}),
    ]


@pytest.mark.parametrize(
    ("compressed_loss", "scores", "base", "has_note"),
    [
        (1.0, [], "3.0000", False),
        (1.1, [], "3.0000", True),
        (1.1, [{"variant": HELD_OUT, "base": 2.9}], "2.9000", False),
    ],
)
def test_a_base_that_was_validated_over_compressed_links_has_a_note(
    tmp_path, report, compressed_loss, scores, base, has_note
):
    make_run(tmp_path / "one", 1, scores=scores)
    path = tmp_path / "one" / "summary.json"
    losses = {"val_loss_before": 3.0, "val_loss_codec": compressed_loss}
    path.write_text(json.dumps(json.loads(path.read_text()) | losses))
    out = report().out
    assert read_row(out, "validation loss") == [base, "1.0000"]
    assert ("over compressed links" in out) == has_note


@pytest.mark.parametrize("count", [3, 9])
def test_rows_fit_the_screen_and_nothing_is_cut(tmp_path, report, count):
    for number in range(count):
        typed = {f"train.option_{k}": f"{number}" + "§" * 7 * k for k in range(12)}
        scores = [{"file": f"file-{k}.jsonl", "sha256": str(k)} for k in range(6)]
        make_run(tmp_path / f"{'語' * 50}{number}", number + 1, typed=typed, scores=scores)
    out = report().out
    assert max(cell_len(line) for line in out.splitlines() if "  " in line) <= 100
    assert out.count("§") == count * 7 * sum(range(12))
    assert out.count("0.9000") == count * 6
    assert (out.count("file-0.jsonl") == 1) == (count == 3)


def test_exact_matches_are_counts_and_decide_before_losses(tmp_path, report):
    make_run(tmp_path / "one", 1, 1.2, None, PRETRAINED, [{}, MATCHES | {"value": 1 / 12}])
    make_run(tmp_path / "two", 2, 1.5, None, PRETRAINED, [{"value": 4.5}, MATCHES | {"value": 1.0}])
    out = report().out
    assert out.split()[:3] == ["base", "one", "two"]
    assert read_row(out, "test.jsonl, exact match") == ["0/12", "1/12", "12/12 best"]
    assert read_row(out, "other.jsonl, loss") == ["0.8800", "0.9000", "4.5000 worse than base"]
    document = json.loads(report("--json").out)
    verdict = (
        "two is best (test.jsonl, exact match: 12/12), but worse than the base on other.jsonl."
    )
    assert [run["verdict"] for run in (document, *document["runs"])] == [verdict, "", verdict]


@pytest.mark.parametrize("is_validated", [False, True])
@pytest.mark.parametrize(
    ("changes", "idle", "learned", "chosen"),
    [
        ({}, 0.88, 4.5, ""),
        ({}, 0.85, 0.9, ""),
        ({}, 0.5, 4.5, ""),
        ({"base": None}, 0.88, 4.5, ""),
        (MATCHES | {"base": 1.0}, 1.0, 0.0, ""),
        (MATCHES | {"base": None}, 1.0, 0.0, ""),
        (MATCHES | {"base": 0.5}, 7 / 12, 0.5, ""),
        (MATCHES, 1.0, 0.5, '[lora]\nadapter = "earlier"'),
    ],
)
def test_a_check_for_forgetting_makes_no_run_the_best(
    tmp_path, report, is_validated, changes, idle, learned, chosen
):
    for name, loss, value in ("idle", 3.0, idle), ("learned", 0.1, learned):
        data = {"sha256": "same" if is_validated else name}
        scores = [changes | {"value": value}]
        make_run(tmp_path / name, loss, loss, None, PRETRAINED + chosen, scores, data)
    verdict = json.loads(report("--json").out)["verdict"]
    beginning = "learned is best (validation loss" if is_validated else "The runs are not ranked"
    assert verdict.startswith(beginning)
    assert ("--base" in verdict) == (
        changes.get("base", 0) is None and ("variant" in changes or not is_validated)
    )


@pytest.mark.parametrize(("chosen", "base"), [(PRETRAINED, 3.0), ("", None)])
def test_a_file_that_shows_what_was_learned_ranks_runs_on_other_data(
    tmp_path, report, chosen, base
):
    for name, value in ("one", 2.0), ("two", 1.0):
        scores = [{"value": value, "base": base}]
        make_run(tmp_path / name, value, 1.0, None, chosen, scores, {"sha256": name})
    assert "two is best (other.jsonl, loss: 1.0000)." in report().out


def test_exact_matches_of_an_earlier_release_are_not_ranked(tmp_path, report):
    for name, loss, value in ("one", 1.0, 0.5), ("two", 2.0, 1.0), ("three", 3.0, 0.25):
        make_run(tmp_path / name, loss, loss, scores=[MATCHES | {"value": value, "base": 0.75}])
        if name != "three":
            fields = json.loads((tmp_path / name / SCORES).read_text())
            del fields["chats"]
            (tmp_path / name / SCORES).write_text(json.dumps(fields))
    out = report().out
    assert read_row(out, "test.jsonl, exact match")[:2] == ["9/12", "6/12 (base 9/12) old"]
    assert "one is best (validation loss: 1.0000)." in out


@pytest.mark.parametrize(
    ("scores", "has_forgotten"),
    [
        ([{"value": 2.15}], True),
        ([{"value": None}], True),
        ([{}, {"value": 2.15, "base": None}], True),
        ([{"value": 2.15}, {}], False),
        ([{"value": 2.15, "step": 4}], True),
        ([{"value": 2.15, "variant": "codec int2"}], False),
    ],
)
def test_the_lowest_validation_loss_is_not_praised_after_forgetting(
    tmp_path, report, scores, has_forgotten
):
    make_run(tmp_path / "one", 1, loss=1.5, scores=[{}])
    make_run(tmp_path / "two", 2, loss=1.2, scores=scores)
    verdict = json.loads(report("--json").out)["runs"][1]["verdict"]
    assert verdict.startswith("two is best (validation loss: 1.2000)")
    assert ("but worse than the base" in verdict) == has_forgotten


@pytest.mark.parametrize(
    ("change", "mark"),
    [
        ({"sha256": "edited"}, "other.jsonl #2"),
        ({"digest": "others"}, "0.5000 other tokens"),
        ({"digest": ""}, "0.5000 old score"),
        ({"step": 4}, "0.5000 at step 4"),
        ({"variant": "maybe trained on"}, "0.5000 maybe trained on"),
        ({"variant": "maybe trained on", "trained": 2}, "0.5000 trained on 2"),
    ],
)
def test_unlike_scores_are_marked_instead_of_ranked(tmp_path, report, change, mark):
    make_run(tmp_path / "one", 1, scores=[{}])
    make_run(tmp_path / "two", 2, scores=[change | {"value": 0.5}])
    out = report().out
    assert mark in out
    assert "best" not in out


def test_validation_losses_are_ranked_among_runs_with_the_same_validation_tokens(tmp_path, report):
    make_run(tmp_path / "old", 1, 4.0, data={"sha256": "a"})
    make_run(tmp_path / "twin", 2, 3.0, data={"sha256": "a", "validation_digest": "x"})
    make_run(tmp_path / "more", 3, 2.0, data={"sha256": "b", "validation_digest": "x"})
    make_run(tmp_path / "other", 4, 1.0, data={"sha256": "c", "validation_digest": "y"})
    cells = read_row(report().out, "validation loss")
    assert cells == ["4.0000", "3.0000", "2.0000 best", "1.0000 other tokens"]


def test_the_scores_of_earlier_releases_are_shown_each_with_its_base(tmp_path, report):
    for name, base in ("one", 0.85), ("two", 0.88):
        make_run(tmp_path / name, base)
        fields = dict([*dataclasses.asdict(SCORE).items()][:8])
        (tmp_path / name / SCORES).write_text(json.dumps(fields | {"base": base}))
    assert read_row(report().out, "other.jsonl, loss") == [
        "0.9000 (base 0.8500) old score",
        "0.9000 (base 0.8800) old score",
    ]


def test_the_page_of_a_folder_of_runs_is_written_into_it(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "runs").mkdir()
    make_run(tmp_path / "runs/one", 1)
    assert main(["report", "runs"]) == 0
    assert [*tmp_path.rglob("*.html")] == [tmp_path / "runs/report.html"]
    assert main(["report", *map(str, tmp_path.glob("runs/*")), "--out=all.html"]) == 0


@pytest.mark.parametrize(
    ("words", "page"),
    [
        (["one"], "one/report.html"),
        (["one", "two"], "report.html"),
        (["one", "--out=new/"], "new/report.html"),
        (["one", "--out=new/page"], "new/page"),
    ],
)
def test_the_page_is_written_where_its_path_says(tmp_path, monkeypatch, capsys, words, page):
    monkeypatch.chdir(tmp_path)
    make_run(tmp_path / "one", 1)
    make_run(tmp_path / "two", 2)
    assert main(["report", *words]) == 0
    assert capsys.readouterr().out == f"{page}\n"
    assert "uPlot" in (tmp_path / page).read_text()


def test_the_page_of_a_run_that_cannot_take_it_goes_into_the_working_folder(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    make_run(tmp_path / "one", 1)
    (tmp_path / "one/report.html").mkdir()  # Unlike a read-only folder, this also stops root.
    assert main(["report", "one"]) == 0
    out, err = capsys.readouterr()
    assert out == "report.html\n"
    assert "can't write one/report.html" in err


def test_a_run_that_has_not_begun_differs_only_in_what_was_typed(tmp_path, report):
    make_run(tmp_path / "one", 1, typed={"train.lr": 0.1}, chosen="[train]\nlr = 0.1\nbatch = 4")
    make_run(tmp_path / "two", 2, typed={"train.lr": 0.2}, chosen="[train]\nlr = 0.2\nbatch = 32")
    (tmp_path / "two/summary.json").unlink()
    assert json.loads(report("--json").out)["runs"][1]["differences"] == {"train.lr": "0.2"}


def test_dpo_losses_with_other_betas_are_not_compared(tmp_path, report):
    for number in 1, 2:
        chosen = f"[train]\ndpo = true\nbeta = 0.{number}"
        make_run(tmp_path / str(number), number, loss=number, chosen=chosen)
    assert "best" not in report().out


def test_a_damaged_line_costs_no_other_score(tmp_path, report):
    make_run(tmp_path / "one", 1)
    (tmp_path / "one" / SCORES).write_bytes(b'[]\n\xff\n{"file": "cut')
    append_scores(tmp_path / "one", [SCORE])
    out, err = report()
    assert "0.9000" in out
    assert f"damaged lines of one/{SCORES}" in err
