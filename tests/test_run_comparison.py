"""``thinwire report`` tells which run to keep, from typed options and stored scores."""

import dataclasses
import json

import pytest
from rich.cells import cell_len

from thinwire.cli import main
from thinwire.train.report.stored_scores import SCORES, Score, append_scores

SCORE = Score("data/other.jsonl", "abc", 6, 60, "", step=9, time=1.0, value=0.9, base=0.88)


def make_run(folder, started, loss=1.0, typed=None, chosen="", scores=()):
    folder.mkdir()
    (folder / "config.toml").write_text(chosen)
    info = {"run": "id", "committed": 9, "started": started}
    info["records"] = {"chats": 40, "held_out": 3}
    if typed is not None:
        info["given"] = {"settings": typed, "typed": [*typed]}
    (folder / "run.json").write_text(json.dumps(info))
    summary = {"steps": 9, "train_s": 1, "val_loss": loss, "data": {"sha256": "same"}}
    (folder / "summary.json").write_text(json.dumps(summary))
    append_scores(folder, [dataclasses.replace(SCORE, **changes) for changes in scores])


@pytest.fixture
def report(tmp_path, capsys):
    def run_report(*options):
        assert main(["report", str(tmp_path), "-o", str(tmp_path / "all.html"), *options]) == 0
        return capsys.readouterr()

    return run_report


def test_typed_options_and_parents_are_shown_in_order_of_time(tmp_path, report):
    make_run(tmp_path / "two", 1, typed={}, chosen="[train]\nlr = 0.5\nbatch = 4")
    adapter = json.dumps(str(tmp_path / "two/adapter"))
    chosen = f"[train]\nlr = 0.1\nbatch = 8\n[lora]\nadapter = {adapter}"
    make_run(tmp_path / "three", 2, typed={"train.lr": 0.1}, chosen=chosen)
    runs = json.loads(report("--json").out)["runs"]
    assert [(run["name"], run["continues"], run["differences"]) for run in runs] == [
        ("two", "", {"train.lr": "–"}),
        ("three", "two", {"train.lr": "0.1"}),
    ]


def test_rows_fit_the_screen_and_nothing_is_cut(tmp_path, report):
    for number in range(3):
        typed = {f"train.option_{k}": f"{number}" + "§" * 7 * k for k in range(12)}
        scores = [{"file": f"file-{k}.jsonl", "sha256": str(k)} for k in range(6)]
        make_run(tmp_path / f"{'語' * 50}{number}", number + 1, typed=typed, scores=scores)
    out = report().out
    assert max(cell_len(line) for line in out.splitlines() if "  " in line) <= 120
    assert out.count("§") == 3 * 7 * sum(range(12))
    assert out.count("0.9000 (base 0.8800)") == 3 * 6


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
    assert ("1.2000, but" in verdict) == ("forgetting" in verdict) == has_forgotten


@pytest.mark.parametrize("change", [{"sha256": "edited"}, {"targets": 61}])
def test_an_edited_file_or_other_tokens_get_another_column(tmp_path, report, change):
    make_run(tmp_path / "one", 1, scores=[{}])
    make_run(tmp_path / "two", 2, scores=[change])
    out = report().out
    assert "other.jsonl #2" in out
    assert "is lowest" not in out


def test_dpo_losses_with_other_betas_are_not_compared(tmp_path, report):
    for number in 1, 2:
        chosen = f"[train]\ndpo = true\nbeta = 0.{number}"
        make_run(tmp_path / str(number), number, loss=number, chosen=chosen)
    assert "lowest" not in report().out


def test_a_damaged_line_costs_no_other_score(tmp_path, report):
    make_run(tmp_path / "one", 1)
    (tmp_path / "one" / SCORES).write_bytes(b'[]\n\xff\n{"file": "cut')
    append_scores(tmp_path / "one", [SCORE])
    out, err = report()
    assert "0.9000" in out
    assert f"damaged lines of one/{SCORES}" in err
