"""A run as it is seen: the page, written and live, loggers, the trace and bars."""

import contextlib
import http.client
import io
import json
import re
import socket
import statistics
import threading
import time

import pytest
from rich.console import Console

from tests import forks
from tests.app.pooled_runs import TINY, text_in
from tests.browser import needs_chromium, open_browser
from thinwire.app.cli import main
from thinwire.app.runs.metrics import read_metrics
from thinwire.app.train.report.page import watch
from thinwire.app.train.report.page.content import Runs
from thinwire.utils.console import bar
from thinwire.utils.console.screen import waiting

NAME = "<img src=x onerror=alert(1)><!--<script>"


def train(folder, *options):
    words = [*TINY, f"--data.path={text_in(folder)}", *options]
    offline = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "HOME": str(folder)}
    with forks.thinwire(
        "train", *words, "--json", f"--out={NAME}", cwd=folder, more=offline
    ) as job:
        out, err = job.communicate(100)
    assert json.loads(out)["steps"], err
    return folder / NAME


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return train(tmp_path_factory.mktemp("seen"), "--trace=2")


def summary_of(run):
    return json.loads((run / "summary.json").read_text())


@needs_chromium
@pytest.mark.long
def test_a_browser_draws_the_summarys_numbers_and_names_stay_text(run, tmp_path):
    with open_browser(tmp_path) as tab:
        tab.open((run / "report.html").as_uri())
        assert tab.run("document.querySelectorAll('canvas').length") == 5
        assert tab.run("document.images.length") == 0
        drawn = tab.text
    summary = summary_of(run)
    assert NAME in drawn
    assert f"{summary['val_loss']:.4f}" in drawn
    assert f"{summary['traffic']['sent_bytes'] / 1e3:.2f} kB" in drawn


@pytest.mark.long
def test_tensorboard_and_wandb_have_the_scalars(tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    run = train(tmp_path, "--log=tensorboard,wandb")
    events = EventAccumulator(str(run / "tensorboard")).Reload()
    losses = [record["loss"] for record in read_metrics(run) if "loss" in record]
    assert [event.value for event in events.Scalars("train/loss")] == pytest.approx(losses)
    (offline,) = run.glob("wandb/offline-*/*.wandb")
    assert repr(summary_of(run)["val_loss"]).encode() in offline.read_bytes()


@pytest.mark.long
def test_the_trace_has_each_message_after_its_pass(run):
    events = json.loads((run / "trace.json").read_text())["traceEvents"]
    passes, sent = (
        [e for e in events if e["name"] == name and e["ph"] != "e"]
        for name in ("forward, stage 0", "stage 0 → 1")
    )
    assert len(sent) == 2 * 4
    assert all(p["ts"] + p["dur"] <= s["ts"] for p, s in zip(passes, sent, strict=True))


def steps(folder, count):
    (folder / "config.toml").touch()
    lines = (json.dumps({"step": k, "loss": k, "step_ms": 1}) + "\n" for k in range(1, count + 1))
    (folder / "metrics.jsonl").write_text("".join(lines) + '{"step": ')


def test_a_long_run_is_averaged_as_it_grows_and_read_anew_after_a_resume(tmp_path):
    runs = Runs([tmp_path])
    for count, points in ((7, 7), (10_000, 1250), (500, 500)):
        steps(tmp_path, count)
        losses = [loss for *_, loss in runs.read_all()[0]["points"]]
        assert (len(losses), statistics.fmean(losses)) == (points, (count + 1) / 2)


@pytest.mark.parametrize("host", [None, "127.0.0.1"])
def test_watch_answers_only_at_its_own_address(host, tmp_path):
    steps(tmp_path, 3)

    def status(path, name):
        connection = http.client.HTTPConnection("127.0.0.1", server.server_port, timeout=10)
        connection.request("GET", path, headers={"Host": name})
        return connection.getresponse().status

    with watch._bind_server(Runs([tmp_path]), host, 0) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        found = [
            status(server.root + name, "localhost") for name in ("", "runs.json", "config.toml")
        ]
        found.append(status("/", "other.example"))
        server.shutdown()
    assert found == [200, 200, 404, 404]


def test_watch_closes_the_oldest_of_too_many_connections(tmp_path):
    steps(tmp_path, 3)
    with watch._bind_server(Runs([tmp_path]), None, 0) as server, contextlib.ExitStack() as stack:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        stack.callback(server.shutdown)
        idle = []
        for _ in range(watch.CONNECTIONS + 1):
            idle.append(stack.enter_context(socket.create_connection(server.server_address, 10)))
            time.sleep(0.01)  # More than a few callers at once would wait a second.
        assert idle[0].recv(1) == b""
        idle[-1].sendall(b"GET / HTTP/1.0\r\nHost: localhost\r\n\r\n")
        assert idle[-1].recv(12).endswith(b"200")


def test_a_damaged_summary_is_one_line(tmp_path, capsys):
    steps(tmp_path, 3)
    (tmp_path / "summary.json").write_text("{")
    assert main(["report", str(tmp_path), "-o", str(tmp_path)]) == 2
    assert capsys.readouterr().err.endswith("summary.json is damaged\n")


@pytest.mark.parametrize("terminal", [False, True])
def test_slow_work_shows_the_time_left(terminal, monkeypatch):
    shown, clock = io.StringIO(), [0]
    monkeypatch.setattr(bar, "time", type("Clock", (), {"monotonic": lambda: clock[0]}))
    with waiting(
        Console(file=shown, force_terminal=terminal, highlight=False, _environ={}), "reading"
    ):
        for _ in bar.tracked("tokenizing", range(4), 4):
            clock[0] += 30
    assert "50 %  1:00 left" in shown.getvalue()
    assert ("\x1b" in shown.getvalue()) == terminal


def test_a_folder_of_runs_is_listed_and_compared(tmp_path, capsys):
    results = {"slow": (1e-4, 2.0, "a"), "fast": (1e-3, 1.5, "a"), "other": (1e-3, 0.1, "b")}
    for name, (rate, loss, digest) in (results | {"unfinished": (1e-2, None, None)}).items():
        folder = tmp_path / name
        folder.mkdir()
        steps(folder, 3)
        (folder / "run.json").write_text('{"steps": 9}')
        (folder / "config.toml").write_text(f'out = "{name}"\n[train]\nlr = {rate}\n')
        summary = {"steps": 9, "train_s": 1, "val_loss": loss, "data": {"sha256": digest}}
        if loss:
            (folder / "summary.json").write_text(json.dumps(summary))
    for name, files in {"site": ["config.toml"], "damaged": ["config.toml", "run.json"]}.items():
        (tmp_path / name).mkdir()
        for file in files:
            (tmp_path / name / file).write_text('title = "mine"')
    assert main(["report", str(tmp_path), "-o", str(tmp_path / "all.html")]) == 0
    out, err = capsys.readouterr()
    assert re.search(r"fast is best among \w+ and \w+ \(validation loss: 1.5000\)", out)
    assert "0.1000 other tokens" in out
    assert "ended at step 3" in out
    assert "site is no run" in err
    assert "run.json is damaged" in err
