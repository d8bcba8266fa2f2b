"""What a reader sees on the pages of ``report`` and ``watch`` is true, and stays in place."""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import time

import pytest

from tests import forks
from tests.app.pooled_runs import TINIEST, text_in
from tests.browser import LAPTOP, PHONE, needs_chromium, open_browser
from tests.chaos import Cluster
from tests.models import saved
from tests.ports import reserve_port
from thinwire.app.cli import main
from thinwire.utils.lock import FolderLock

pytestmark = [needs_chromium, pytest.mark.long, pytest.mark.timeout(300)]

FINETUNE = ["finetune", "base", "chats.jsonl", "--steps=12"]
LOCAL = "Ann's run"  # A shell needs quotes for this name.
COMMANDS = "[...document.querySelectorAll('pre')].map((line) => line.innerText)"
NAMES = [f"smollm-lr{rate}e-4-rank16-bakery" for rate in range(1, 6)]


@pytest.fixture(scope="module")
def tab(tmp_path_factory):
    with open_browser(tmp_path_factory.mktemp("profile")) as tab:
        yield tab


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """The working folder of the first machine, with a model and chats."""
    folder = tmp_path_factory.mktemp("machines") / "first"
    folder.mkdir()
    saved.save(folder / "base", num_hidden_layers=2)
    saved.chats(folder / "chats.jsonl", 60)
    return folder


@pytest.fixture(scope="module")
def local(home):
    """A run of two stages on one machine, and the output of its command."""
    words = [*FINETUNE, "--nproc=2", "--verbose", f"--out={home / LOCAL}"]
    return home / LOCAL, forks.done(*words, cwd=home).stdout


def train_on_two_machines(home, name, *layout):
    words = [*FINETUNE, *layout, "--nodes=2", "--address=127.0.0.1", "--checkpoint.every=4"]
    with Cluster(home.parent) as cluster:
        cluster.open_proxy()
        first = cluster.typed("first", *words, f"--out={home / name}")
        cluster.completes(first, cluster.join(name))
        return home / name, first.out.read_text()


@pytest.fixture(scope="module")
def replicas(home):
    """A run of two replicas on two machines, and the output of its command."""
    return train_on_two_machines(home, "replicas", "--parallel.data=2", "--gradients=int8")


def show_report(tab, tmp_path, *runs, width=LAPTOP):
    page = tmp_path / "page.html"
    assert main(["report", *map(str, runs), f"--out={page}"]) == 0
    tab.open(page.as_uri(), width)


@contextlib.contextmanager
def watch(tab, folder, *runs, width=LAPTOP):
    port = reserve_port()
    with forks.thinwire("watch", *runs, f"--port={port}", cwd=folder) as server:
        while "http://" not in server.out.read_text():
            assert server.poll() is None, server.err.read_text()
            time.sleep(0.05)
        tab.open(f"http://127.0.0.1:{port}/", width)
        yield


def read_comparison(tab):
    """Return the cells of the table of scores and settings, by the titles of their rows."""
    rows = "[...document.querySelector('table.runs').rows]"
    cells = tab.run(f"{rows}.map((row) => [...row.cells].map((cell) => cell.innerText))")
    return {title: others for title, *others in cells[1:]}


def read_summary(run):
    return json.loads((run / "summary.json").read_text())


def make_run(folder, lr=0.1, step=300):
    """Write the files of a run with ``--steps 300`` that has come to ``step``."""
    folder.mkdir(exist_ok=True)
    (folder / "config.toml").write_text(f"[train]\nlr = {lr}\nsteps = 300\nepochs = 3\n")
    given = {"settings": {"train.lr": lr, "train.steps": 300}, "typed": ["train.lr", "train.steps"]}
    info = {"run": folder.name, "steps": 300, "started": lr, "given": given}
    (folder / "run.json").write_text(json.dumps(info))
    records = ({"step": k, "loss": lr + 1 / k, "step_ms": 100} for k in range(1, step + 1))
    (folder / "metrics.jsonl").write_text("".join(f"{json.dumps(x)}\n" for x in records))
    if step == 300:
        summary = {"steps": 300, "epochs": 19, "train_s": 30, "val_loss": lr}
        (folder / "summary.json").write_text(json.dumps(summary | {"data": {"sha256": "same"}}))
    return folder


def make_five_runs(folder):
    return [make_run(folder / name, lr) for lr, name in enumerate(NAMES, 1)]


@pytest.mark.parametrize("state", ["running", "stopped"])
def test_runs_that_differ_in_their_rate_differ_in_nothing_else(tab, tmp_path, state):
    runs = make_run(tmp_path / "one"), make_run(tmp_path / "two", lr=0.2, step=40)
    with contextlib.ExitStack() as stack:
        if state == "running":
            stack.callback(FolderLock(runs[1]).release)
        else:
            (runs[1] / "times.jsonl").write_text('{"step": 40, "stopped": true}\n')
        show_report(tab, tmp_path, *runs)
    rows = read_comparison(tab)
    assert [title for title in rows if "." in title] == ["train.lr"]
    assert ("left" if state == "running" else "stopped at step 40") in rows["state"][-1]
    assert ("--resume" in tab.text) == (state == "stopped")


def test_choices_that_were_not_typed_are_compared(tab, tmp_path, local, replicas):
    show_report(tab, tmp_path, local[0], replicas[0])
    rows = {title: sorted(cells[-2:]) for title, cells in read_comparison(tab).items()}
    for title in "machines", "replicas (parallel.data)", "stages (pipeline.stages)":
        assert rows[title] == ["1", "2"]
    codecs = [cells for title, cells in rows.items() if title.startswith("codec")]
    assert [cells.count("none") for cells in codecs] == [1, 1, 1]


def test_the_page_of_a_run_shows_a_later_score_that_is_worse_than_the_base(tab, tmp_path, home):
    run = tmp_path / "run"
    # Without an adapter, so few steps are enough to forget.
    forks.done(*FINETUNE, "--lora.rank=none", "--train.lr=0.02", f"--out={run}", cwd=home)
    # No answer in training has had these characters.
    turns = [{"role": "user", "content": "red"}, {"role": "assistant", "content": "Q Z 7 X " * 5}]
    (tmp_path / "other.jsonl").write_text(json.dumps({"messages": turns}))
    forks.done("eval", "run", "other.jsonl", "--base", cwd=tmp_path)
    score = json.loads((run / "scores.jsonl").read_text().splitlines()[-1])
    tab.open((run / "report.html").as_uri())
    cells = read_comparison(tab)["other.jsonl, loss"]
    assert cells == [f"{score['base']:.4f}", f"{score['value']:.4f} worse than base"]


def test_replicas_are_not_said_to_validate_over_compressed_links(tab, replicas):
    tab.open((replicas[0] / "report.html").as_uri())
    assert read_summary(replicas[0])["validation"]["links"] == "uncompressed"
    assert "compressed links" not in tab.text


def test_a_validation_over_compressed_links_is_named_so(tab, tmp_path, local):
    run = shutil.copytree(local[0], tmp_path / "run")
    passes = {"val_loss_codec": 9.8765, "validation": {"passes": 2, "links": "uncompressed"}}
    (run / "summary.json").write_text(json.dumps(read_summary(run) | passes))
    show_report(tab, tmp_path, run)
    assert "validation loss, compressed links\t9.8765" in tab.text


def test_the_saving_is_that_of_training_on_the_page_and_on_the_terminal(tab, replicas):
    run, screen = replicas
    rows = {row["kind"]: row for row in read_summary(run)["traffic"]["kinds"]}
    exchanges = rows["between replicas"]
    saving = exchanges["uncompressed_bytes"] / exchanges["sent_bytes"]
    tab.open((run / "report.html").as_uri())
    assert f"{saving:.1f}×\nfewer bytes" in tab.text
    assert f"{saving:.1f}x fewer bytes" in screen
    copies = rows["checkpoint copies"]
    assert copies["uncompressed_bytes"] == copies["sent_bytes"]


def test_the_copies_of_an_earlier_release_do_not_count_as_a_saving(tab, tmp_path):
    run = make_run(tmp_path / "run")
    rows = [("between replicas", 1_000_000, 7_800_000), ("checkpoint copies", 150, 1_090_650)]
    kinds = [{"kind": k, "sent_bytes": n, "uncompressed_bytes": plain} for k, n, plain in rows]
    traffic = {"sent_bytes": 1_000_150, "uncompressed_bytes": 8_890_650, "kinds": kinds}
    (run / "summary.json").write_text(json.dumps(read_summary(run) | {"traffic": traffic}))
    show_report(tab, tmp_path, run)
    assert {*re.findall(r"[\d.]+×", tab.text)} == {"7.8×"}


def test_the_chart_and_the_sentence_have_one_time_for_the_link(tab, tmp_path, replicas):
    run = shutil.copytree(replicas[0], tmp_path / "run")
    summary = read_summary(run)
    # The link of a test is so fast that any two times would be rounded to the same.
    sentence = re.sub(r"the link \d+ ms", "the link 3161 ms", summary["bound"]["sentence"])
    summary["bound"] |= {"link_ms": 3161.0, "sentence": sentence}
    (run / "summary.json").write_text(json.dumps(summary))
    show_report(tab, tmp_path, run)
    tab.point_at("[...document.querySelectorAll('.u-over')].at(-1)")
    tab.wait_for(r"/link\s*3161\.0/.test(document.body.innerText)")
    assert "the link 3161 ms" in tab.text


def test_a_watched_run_appears_and_once_it_is_killed_says_how_to_resume(tab, tmp_path):
    words = [*TINIEST, f"--data.path={text_in(tmp_path)}", "--steps=100000", "--out=run"]
    with watch(tab, tmp_path, "run"):
        assert "run has no run now" in tab.text
        with forks.thinwire("train", *words, cwd=tmp_path) as training:
            tab.wait_for(r"/of 100,000, [\d:]+ left/.test(document.body.innerText)", 100)
            assert tab.run(COMMANDS) == []
            os.killpg(training.pid, signal.SIGKILL)
            tab.wait_for_text("ended at step", 15)
        assert tab.run(COMMANDS) == [f"thinwire train --resume {tmp_path / 'run'}"]


def test_a_run_on_two_machines_is_resumed_on_two(tab, tmp_path, replicas):
    run = shutil.copytree(replicas[0], tmp_path / "run")
    (run / "summary.json").unlink()
    show_report(tab, tmp_path, run)
    assert tab.run(COMMANDS) == [f"thinwire finetune --resume {run} --nodes 2"]


@pytest.mark.parametrize("names", [["."], ["one", "two"]])
def test_a_run_with_a_damaged_summary_is_named(tab, tmp_path, names):
    make_run(tmp_path / "one")
    (make_run(tmp_path / "two") / "summary.json").write_text("{")
    show_report(tab, tmp_path, *(tmp_path / name for name in names))
    assert f"{tmp_path / 'two'}: summary.json is damaged" in tab.text


def test_the_commands_are_those_of_the_terminal(tab, local):
    run, screen = local
    tab.open((run / "report.html").as_uri())
    commands = tab.run(COMMANDS)
    assert {"chat", "eval", "export"} == {shlex.split(line)[1] for line in commands}
    for line in commands:
        assert shlex.split(line)[2] == str(run)
        assert f": {line}\n" in screen


def test_a_better_step_than_the_last_is_offered_as_on_the_terminal(tab, tmp_path, home):
    # At this rate, the validation loss goes up and down.
    words = [*FINETUNE, "--train.lr=1", "--train.eval-steps=1", f"--out={tmp_path / 'run'}"]
    screen = forks.done(*words, cwd=home).stdout
    tab.open((tmp_path / "run/report.html").as_uri())
    assert re.search(r"for step \d+ instead: (.*)", screen)[1] in tab.run(COMMANDS)


def test_a_model_on_two_machines_is_asked_on_two(tab, home):
    run, screen = train_on_two_machines(home, "stages", "--pipeline.stages=2")
    tab.open((run / "report.html").as_uri())
    assert f"thinwire chat {run} --nodes 2" in tab.run(COMMANDS)
    assert f"thinwire chat {run} --nodes 2" in screen


def test_the_verdict_is_the_largest_text_of_its_card(tab, tmp_path):
    show_report(tab, tmp_path, *make_five_runs(tmp_path))
    largest = tab.run("""{
        const size = (node) => parseFloat(getComputedStyle(node).fontSize);
        const card = document.querySelector("table.runs").closest(".card");
        [...card.querySelectorAll("*")].sort((a, b) => size(b) - size(a))[0].innerText
    }""")
    assert largest.startswith(f"{NAMES[0]} is best")


def test_an_update_keeps_scrolling_hidden_curves_and_selected_text(tab, tmp_path):
    make_five_runs(tmp_path)
    make_run(tmp_path / "new", lr=6, step=10)
    view = """[
        scrollY,
        document.querySelector(".scrolls").scrollLeft,
        [...document.querySelectorAll(".u-off")].map((curve) => curve.textContent),
        getSelection().toString(),
    ]"""
    with watch(tab, tmp_path, ".", width=PHONE):
        tab.run("""
            document.querySelector(".scrolls").scrollLeft = 120;
            document.querySelector(".u-legend .line th").click();
            getSelection().selectAllChildren([...document.querySelectorAll(".figures")].at(-1));
            document.querySelector(".u-legend").scrollIntoView();
        """)
        before = tab.run(view)
        assert all(before)
        make_run(tmp_path / "new", lr=6, step=20)
        tab.wait_for_text("step 20 of 300")
        assert tab.run(view) == before
        tab.run("getSelection().removeAllRanges()")
        tab.wait_for_text("6.0500")


def test_the_other_runs_are_still_updated_when_one_is_moved(tab, tmp_path):
    make_run(tmp_path / "one", step=10)
    make_run(tmp_path / "two")
    with watch(tab, tmp_path, "one", "two"):
        (tmp_path / "two").rename(tmp_path / "elsewhere")
        tab.wait_for_text("two has no run now")
        make_run(tmp_path / "one", step=20)
        tab.wait_for_text("step 20 of 300")


def test_the_legend_tells_similar_names_apart(tab, tmp_path):
    show_report(tab, tmp_path, *make_five_runs(tmp_path))
    legend = tab.run("document.querySelector('.u-legend').innerText")
    assert all(name in legend for name in NAMES)


@pytest.mark.parametrize("width", [LAPTOP, PHONE])
def test_a_page_fits_its_window_and_says_which_tables_scroll(tab, tmp_path, width, local, replicas):
    runs = [shutil.copytree(local[0], tmp_path / name) for name in NAMES[:4]]
    show_report(tab, tmp_path, *runs, replicas[0], width=width)
    assert tab.run("document.documentElement.scrollWidth <= document.documentElement.clientWidth")
    tables = tab.run("""[...document.querySelectorAll(".card > .table")].map((box) => [
        box.querySelector("table").offsetWidth > box.offsetWidth,
        box.innerText.includes("Scroll sideways"),
    ])""")
    assert all(is_cut == has_hint for is_cut, has_hint in tables)
    assert any(is_cut for is_cut, _ in tables) == (width == PHONE)
