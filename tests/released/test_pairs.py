"""Machines that a release has paired stay paired."""

import dataclasses
import json
from pathlib import Path

import pytest

from tests.ports import reserve_port
from tests.released import pairing
from thinwire.app.launch.pairing import choosing, pairs
from thinwire.network.tls.key import Key

STORED = {
    file.stem: json.loads(file.read_text())
    for file in Path(__file__).with_name("pairs").glob("*.json")
}
PORT = 29500
pytestmark = pytest.mark.parametrize("release", sorted(STORED))


@pytest.fixture
def enter(release, tmp_path, monkeypatch):
    """A function that gives this process a machine's stored pairs, and returns their folder."""
    pairing.write_files(STORED[release]["files"], tmp_path, PORT)

    def enter_machine(machine):
        monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / machine / "config"))
        return pairing.locate_pairs(tmp_path, machine)

    return enter_machine


@pytest.mark.parametrize("machine", pairing.MACHINES)
def test_every_field_of_a_stored_pair_is_read(machine, enter):
    (file,) = enter(machine).glob("*.json")
    (pair,) = pairs.list_pairs()
    assert json.loads(file.read_text()).items() <= dataclasses.asdict(pair).items()


def test_a_stored_pair_that_nobody_has_confirmed_gets_no_data(enter):
    enter("office")
    assert [pair.consent for pair in pairs.list_pairs()] == [pairs.UNASKED]
    assert choosing.choose_pairs(None, choosing.Need(1)) == []


def test_the_staying_machine_keeps_the_id_by_which_it_is_known(enter):
    enter("office")
    (pair,) = pairs.list_pairs()
    enter("attic")
    assert pair.id == f"with-{pairs.load_machine_id()}"


def test_revoking_a_stored_pair_revokes_the_key_that_it_knows(release, enter):
    enter("office")
    key = Key(STORED[release]["first_key"])
    assert not pairs.is_key_revoked(key)
    pairs.revoke_pairs("attic")
    assert pairs.is_key_revoked(key)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_stored_pair_serves_a_run_without_a_key_or_an_address(release, tmp_path):
    port = reserve_port()
    pairing.write_files(STORED[release]["files"], tmp_path, port)
    shown = pairing.finetune_together(tmp_path, port, "--with=attic")
    assert "staying for office" in shown
    assert [*(tmp_path / "attic/work").rglob("runs/run-joined")]
    assert (tmp_path / "office/work/run/adapter/adapter_model.safetensors").exists()
