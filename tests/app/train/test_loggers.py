"""``--log``: the scalars that a service receives, here a stand-in for trackio's client."""

import sys
from types import SimpleNamespace

import pytest

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.train.report.loggers import Loggers, parse_logger_names


class Client:
    def __init__(self):
        self.logged, self.is_finished, self.is_down = [], False, False

    def init(self, **settings):
        print("a banner")
        self.settings = settings
        return self

    def log(self, values, step):
        if self.is_down:
            raise OSError("no route")
        self.logged.append((step, values))

    def finish(self):
        self.is_finished = True


@pytest.fixture
def client(monkeypatch):
    monkeypatch.setitem(sys.modules, "trackio", Client())
    monkeypatch.delenv("TRACKIO_NAME", raising=False)
    return sys.modules["trackio"]


def opened(folder):
    return Loggers(["trackio"], SimpleNamespace(folder=folder, run_id="abcdef"), Config(), done=0)


def test_the_scalars_of_a_record_are_logged_in_groups(client, tmp_path):
    record = {"step": 7, "loss": 2.5, "val_loss_codec": 3.5, "test_loss": 4.5, "links": []}
    record |= {"timers_ms": {"wait": 9, "encode": 0}, "traffic": {"sent_bytes": 64, "kinds": []}}
    opened(tmp_path).log(record)
    losses = {"train/loss": 2.5, "val/loss_codec": 3.5, "test/loss": 4.5}
    assert client.logged == [(7, losses | {"ms/wait": 9, "traffic/sent_bytes": 64})]


def test_a_run_is_named_by_its_folder_and_its_id(client, tmp_path):
    opened(tmp_path / "first")
    assert client.settings["name"] == "first-abcd"


def test_closing_finishes_the_run_of_the_service(client, tmp_path):
    opened(tmp_path).close()
    assert client.is_finished


def test_a_service_that_fails_is_dropped_with_one_warning(client, tmp_path, capsys):
    loggers, client.is_down = opened(tmp_path), True
    for step in (1, 2):
        loggers.log({"step": step, "loss": 1.0})
    assert capsys.readouterr().err.count("going on without trackio") == 1


@pytest.mark.usefixtures("client")
def test_a_service_prints_nothing_to_stdout(tmp_path, capsys):
    opened(tmp_path)
    assert capsys.readouterr().out == ""


def test_a_misspelled_service_is_refused_with_the_right_name():
    with pytest.raises(ConfigError, match=r"unknown 'tensorbord'.*tensorboard"):
        parse_logger_names(Config(log="tensorbord"))
