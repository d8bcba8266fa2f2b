"""The figures of the README and of the manual are those of the stored results."""

import re
import shutil
import subprocess

import pytest

from scripts.results import pages, sources, tables
from tests.blocks import ROOT, blocks

SOURCES = [x for x in vars(sources).values() if isinstance(x, sources.Source)]
FIGURE = re.compile(r"(?<![\w.])\d+\.\d+")


def read(page):
    return page.read_text(encoding="utf-8")


@pytest.mark.parametrize("page", pages.PAGES, ids=lambda page: page.name)
def test_the_tables_are_those_of_the_stored_results(page):
    assert read(page) == pages.fill_tables(page), "run make docs"


@pytest.mark.parametrize(("name", "end"), [("headline", ""), ("misspelled", "<!-- end -->")])
def test_a_damaged_place_is_refused_instead_of_losing_text(name, end, tmp_path):
    page = tmp_path / "page.md"
    page.write_text(f"<!-- {name} -->\n{end}\nWritten text.\n<!-- clock -->\n<!-- end -->\n")
    with pytest.raises(ValueError, match=f"page.md: <!-- {name} -->"):
        pages.fill_tables(page)


def test_each_table_stands_once():
    places = [name for page in pages.PAGES for name in pages.PLACE.findall(read(page))]
    assert sorted(places) == sorted(pages.TABLES)


def test_each_stored_result_is_shown():
    shown = read(pages.RESULTS)
    files = (ROOT / "benchmarks/results").iterdir()
    assert [file.name for file in files if f"results/{file.name})" not in shown] == []


def test_the_figures_in_the_sentences_of_the_readme_are_the_stored_ones():
    command = pages.TABLES["whole_command"]()
    (largest,) = {run["parameters"] for run in sources.PAPER_SIZE.read_rows()}
    clock = tables.find_row(sources.CLOCK.read_rows(), name="thinwire's default")
    phrases = [
        f"{command.get_cell('thinwire, two hosts', 'Speed-up')} times as fast as TRL",
        f"has {largest / 1e9:.1f}B parameters",
        f"over {clock['mbit']:.0f} Mbit/s",
        f"{max(run['machines'] for run in sources.SIZES.read_rows())} machines",
    ]
    prose = pages.PLACE.sub("", read(pages.README))
    for phrase in phrases:
        assert re.search(rf"(?<![\d.]){re.escape(phrase)}", prose), phrase
    # A new ratio needs a phrase above.
    assert len(re.findall(r"\d ?(?:times|x|×|%) (?!RTX)", prose)) == 1


def test_the_readme_shows_the_stored_end_of_the_demo():
    (shown,) = blocks("../README.md", "text")
    assert read(ROOT / "benchmarks/results/demo.txt").endswith(shown)


def test_the_figures_beside_the_claims_stand_in_the_sections_that_they_link():
    sections = {}
    for section in re.split(r"^#+ ", read(pages.RESULTS), flags=re.M):
        heading = section.partition("\n")[0].lower()
        sections[re.sub(r"[^\w\- ]", "", heading).replace(" ", "-")] = FIGURE.findall(section)
    claims = re.findall(r"\[([^]]+)\]\(results\.md#([\w-]+)\)", read(ROOT / "docs/papers.md"))
    assert len(claims) > 14
    for text, anchor in claims:
        assert {*FIGURE.findall(text)} <= {*sections[anchor]}, text


def test_a_difference_is_paired_by_seed_and_has_its_standard_error():
    baselines = [{"seed": seed, "loss": loss} for seed, loss in enumerate([1.0, 5.0, 9.0])]
    runs = [{"seed": 2, "loss": 9.3}, {"seed": 0, "loss": 1.1}, {"seed": 1, "loss": 5.2}]
    # The deviation of 0.1, 0.2 and 0.3 is 0.1, and that of their mean 0.1 / √3.
    assert tables.format_increase(runs, baselines, lambda run: run["loss"], 3) == "+0.200 ±0.058"
    assert tables.format_increase(runs[:1], baselines, lambda run: -run["loss"], 1) == "−0.3 (1)"


def test_the_commit_of_each_result_has_exactly_its_rows():
    def ask_git(*words):
        command = ["git", *words]
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout

    if not shutil.which("git") or ask_git("rev-parse", "--is-shallow-repository") != "false\n":
        pytest.skip("the history is not here")
    for source in SOURCES:
        committed = source.parse(ask_git("show", f"{source.commit}:benchmarks/{source.file}"))
        rows = committed["rows"] if isinstance(committed, dict) else committed
        assert source.read_rows() == list(rows), source.file
