"""The side of a command: which paired machines it takes, and which are told its key."""

import asyncio
import contextlib
import dataclasses
import io
import json
import os
import re
import sys
import time
from functools import partial
from unittest import mock

import pytest

from tests import forks
from tests.app.launch import scripted
from tests.app.launch.test_pauses import train
from tests.ports import reserve_port
from thinwire.app.cli import main
from thinwire.app.config.address import MeetingPoint
from thinwire.app.config.config import ConfigError
from thinwire.app.config.requests import EvalRequest, GenerateRequest, as_json
from thinwire.app.launch.agent import kept_meeting, keys, meeting, versions
from thinwire.app.launch.agent import port as opening
from thinwire.app.launch.job import Job, Port
from thinwire.app.launch.machines import Machines
from thinwire.app.launch.pairing import choosing, consent, exchange, pairs, reception, waking
from thinwire.app.launch.pairing.choosing import Need
from thinwire.app.launch.pairing.pairs import NO, UNASKED, YES
from thinwire.app.runs import out_folder
from thinwire.app.runs.run_info import RunInfo
from thinwire.network.tls import dialling, sockets
from thinwire.network.tls.key import Key
from thinwire.network.tls.relay import Relay
from thinwire.network.tls.server import TLSServer
from thinwire.utils import running
from thinwire.utils.console import status_line

clock = scripted.clock
run = scripted.run

ATTIC = exchange.Question("id-1", "attic", "office", versions.get_versions()["thinwire"])
TOKEN = "a-token-of-this-test"


@pytest.fixture(autouse=True)
def _own_configuration(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.delenv("THINWIRE_KEY", raising=False)


def open_server(key, invited=(), meeting=None):
    """Begin a command's reception on loopback, and return its address and its server."""
    listener = sockets.listening("127.0.0.1", [0])
    server = TLSServer(listener, key, print)
    invitation = reception.Invitation(key, "finetune one", meeting or {"listen": "1"}, "moved")
    reception.Reception(invitation, invited).open(server)
    return listener.getsockname(), server


def ask(run_key, own_key, question=ATTIC, names=None):
    """Return what a new command with ``run_key`` answers to a machine that has ``own_key``."""

    async def command():
        address, _ = open_server(run_key, choosing.choose_pairs(names, Need(1)))
        return await exchange.ask(address, own_key, question, "")

    return sockets.run(command())


def pair(question=ATTIC):
    """Pair a machine that the user confirms; returns its secret and the run's key."""
    key = Key()
    secret = Key(ask(key, key, question).secret)
    pairs.update_pair(pairs.list_pairs()[0], consent=YES)
    return secret, key


def test_a_later_command_tells_its_key_for_the_new_secret_but_not_for_the_first_key():
    secret, first = pair()
    later = Key()
    assert ask(later, secret).key == later.text
    for key in (first, Key()):
        with pytest.raises(dialling.WrongKey):
            ask(later, key)


def test_only_the_user_can_read_a_pair():
    umask = os.umask(0)
    try:
        secret, _ = pair()
    finally:
        os.umask(umask)
    folder = pairs.get_folder()
    (file,) = folder.glob("*.json")
    assert secret.text in file.read_text()
    assert [path.stat().st_mode & 0o777 for path in (folder, file)] == [0o700, 0o600]


def test_a_revoked_machine_is_refused_and_the_run_that_it_knows_gets_a_new_key(tmp_path):
    secret, first = pair()
    other, _ = pair(exchange.Question("id-2", "cellar", "office"))
    RunInfo.create(tmp_path)
    kept_meeting.keep_key(tmp_path, first.text)
    assert keys.load_or_create_key(tmp_path).text == first.text
    assert main(["pairs", "--revoke", "ATTIC"]) == 0
    with pytest.raises(dialling.WrongKey):
        ask(Key(), secret)
    assert not ask(first, first).secret
    assert keys.load_or_create_key(tmp_path).text != first.text
    assert ask(Key(), other).key


def test_the_key_of_a_run_opens_no_job_with_other_data_and_with_a_pair_no_chat(tmp_path):
    stored = Key()
    RunInfo.create(tmp_path, meeting={})
    kept_meeting.keep_key(tmp_path, stored.text)
    request = Job("eval", folder=tmp_path, request=EvalRequest(data_name="other"))
    assert meeting._choose_key(request).text != stored.text
    request = Job("chat", folder=tmp_path, request=GenerateRequest(""))
    assert meeting._choose_key(request).text == stored.text
    pair()
    assert meeting._choose_key(request).text != stored.text


def test_a_paired_machine_that_the_command_does_not_wait_for_gets_no_key():
    pair(exchange.Question("id-2", "cellar", "office"))
    secret, _ = pair()
    assert [bool(ask(Key(), secret, names=x).key) for x in (None, "none", "attic")] == [0, 0, 1]


def test_equal_names_in_stored_pairs_are_numbered():
    for age in 2, 1:
        store(f"office-of-{age}", UNASKED, age)
    for stored in pairs.list_pairs():
        pairs.save_pair(dataclasses.replace(stored, name="office", stays=True))
    assert [one.name for one in pairs.list_served()] == ["office-2", "office"]


def test_pairing_again_replaces_the_secret_and_equal_names_are_numbered():
    old, _ = pair()
    pair()
    pair(exchange.Question("id-2", "attic", "office"))
    pair(exchange.Question("../../id-3", "a/\x1b[2J b", "office"))
    assert [one.name for one in pairs.list_pairs()] == ["a-2J-b", "attic-2", "attic"]
    with pytest.raises(dialling.WrongKey):
        ask(Key(), old)


def store(name, answer, age):
    """Store a pair that was made ``age`` seconds ago."""
    made = pairs.Pair(f"with-{name}", name, False, Key().text, "office", 1e9 - age, consent=answer)
    pairs.save_pair(made)
    return made


def choose(*need, names=None, **more):
    return [one.name for one in choosing.choose_pairs(names, Need(*need, **more))]


def test_without_a_terminal_only_confirmed_pairs_serve_and_the_others_are_named(capsys):
    consents = {"guest": UNASKED, "late": YES, "old": "implied", "own": YES, "foe": NO}
    for age, (name, answer) in enumerate(consents.items()):
        store(name, answer, age)
    assert choose(1) == ["own"]
    assert not capsys.readouterr().err
    assert choose(9) == ["own", "late"]
    assert re.findall(r"add --with (\w+)", capsys.readouterr().err) == ["foe", "old", "guest"]


def test_a_command_names_a_skipped_pair_once_and_before_it_loads_anything(capsys):
    store("guest", UNASKED, 1)
    request = Job("start", machines=Machines(2, listen=f"127.0.0.1:{reserve_port()}"))
    with opening.hold_port(request) as port:
        assert "add --with guest" in capsys.readouterr().err
        assert opening.open_port(dataclasses.replace(request, port=port)).invited == []
    assert not capsys.readouterr().err


@pytest.mark.parametrize(
    ("count", "hosts", "is_resumed", "expected"),
    [
        (1, ["cellar"], False, ["cellar"]),
        (1, ["friend"], False, ["attic"]),
        (1, ["friend"], True, []),
        (2, ["friend"], True, ["attic"]),
        (2, ["cellar"], True, ["cellar", "attic"]),
    ],
)
def test_a_command_waits_for_the_machines_of_its_run(count, hosts, is_resumed, expected):
    store("attic", YES, 2)
    store("cellar", YES, 1)
    assert choose(count, "run", hosts, is_resumed) == expected


@pytest.mark.parametrize("answer", [UNASKED, NO])
def test_a_guest_serves_its_own_run_but_its_name_opens_no_other(answer):
    guest = store("laptop", answer, 2)
    own = store("laptop-2", YES, 1)
    pairs.note_shared_run(guest, "shared")
    pairs.note_shared_run(own, "private")
    assert choose(1, "shared", ["laptop"], True) == ["laptop"]
    assert choose(1, "private", ["laptop"], True) == ["laptop-2"]
    assert choose(1, "shared", ["laptop"], has_other_data=True) == ["laptop-2"]
    assert choose(2, "private", ["laptop"], True) == ["laptop-2"]


@pytest.fixture
def keyboard(monkeypatch):
    """A function that types on the terminal at which this process runs."""
    pty = pytest.importorskip("pty")
    ours, theirs = pty.openpty()
    with os.fdopen(theirs, "r+b", 0) as device, os.fdopen(ours, "wb", 0) as keys:
        terminal = io.TextIOWrapper(device, write_through=True)

        def type_text(text):
            monkeypatch.setattr(sys, "stdin", terminal)
            monkeypatch.setattr(sys, "stderr", terminal)
            keys.write(text.encode())

        yield type_text


@pytest.mark.timeout(20)
def test_a_terminal_is_asked_once_and_with_overrules_a_no(keyboard):
    store("guest", UNASKED, 3)
    store("attic", UNASKED, 2)
    store("spare", UNASKED, 1)
    keyboard("\nwhat?\n No\ny\n")
    assert choose(1) == choose(1) == ["attic"]
    assert [one.consent for one in pairs.list_pairs()] == [UNASKED, YES, NO]
    keyboard("\x04")
    with pytest.raises(ConfigError, match="nothing was sent"):
        choose(2)
    assert choose(1, names="Guest") == choose(1) == ["guest"]


def ask_during_run(asked, meanwhile):
    """Call ``meanwhile`` once the question about a pair is open, and then end the run."""

    async def command():
        question = sockets.spawn(consent.ask_during_run(asked))
        await asyncio.sleep(0.01)
        meanwhile()
        await asyncio.wait([question], timeout=0.2)

    with mock.patch.object(consent, "_POLL_S", 0.001):
        sockets.run(command())
    assert not status_line.STATE.question
    return pairs.reload_pair(asked).consent


@pytest.mark.timeout(20)
@pytest.mark.parametrize(
    ("typed", "expected"), [("what?\ny\n", YES), ("n\n", NO), ("y", UNASKED), ("\x04", UNASKED)]
)
def test_only_a_whole_answer_during_the_run_changes_a_new_pair(keyboard, typed, expected):
    keyboard("")
    assert ask_during_run(store("attic", UNASKED, 1), partial(keyboard, typed)) == expected


@pytest.mark.timeout(20)
def test_a_command_in_the_background_does_not_read_its_terminal(keyboard, monkeypatch):
    monkeypatch.setattr(os, "tcgetpgrp", lambda terminal: os.getpgrp() + 1)
    keyboard("y\n")
    assert ask_during_run(store("attic", UNASKED, 1), list) == UNASKED


@pytest.mark.timeout(20)
def test_an_answer_is_not_for_a_machine_that_has_taken_the_id_meanwhile(keyboard):
    def replace_and_answer():
        store("attic", UNASKED, 0)
        keyboard("y\n")

    keyboard("")
    assert ask_during_run(store("attic", UNASKED, 1), replace_and_answer) == UNASKED


@pytest.mark.parametrize(("earlier", "expected"), [(YES, UNASKED), (NO, NO)])
def test_a_machine_that_claims_an_id_inherits_a_no_but_neither_a_yes_nor_a_run(earlier, expected):
    pair()
    (first,) = pairs.list_pairs()
    pairs.note_shared_run(pairs.update_pair(first, consent=earlier), "private")
    key = Key()
    ask(key, key)
    (second,) = pairs.list_pairs()
    assert (second.consent, pairs.has_shared_run(second, "private")) == (expected, False)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"version": "0.1.0+9"}, "0.1.0+9 on attic; attic has the older one; install the same"),
        ({"busy": "serve one, for \x1b[2J"}, "attic is busy with serve one, for \\x1b[2J"),
    ],
)
def test_a_command_says_why_a_machine_that_asks_does_not_join(changes, expected, capsys):
    secret, _ = pair()
    ask(Key(), secret, dataclasses.replace(ATTIC, **changes))
    assert expected in capsys.readouterr().err


def test_a_machine_that_names_no_version_gets_no_job_and_the_command_says_why(capsys):
    secret, _ = pair()
    assert not ask(Key(), secret, dataclasses.replace(ATTIC, version="")).key
    assert "on attic names no version; update thinwire there" in capsys.readouterr().err


def test_a_command_explains_an_absence_and_then_meets_at_the_new_address(monkeypatch, capsys):
    monkeypatch.setattr(reception, "_OVERDUE_S", 0.0)
    monkeypatch.setattr(reception, "_WATCH_S", 0.01)
    secret, _ = pair()

    async def command():
        address, _ = open_server(Key(), pairs.list_staying(), {"listen": "1", "address": "moved"})
        await asyncio.sleep(0.1)
        return await exchange.ask(address, secret, dataclasses.replace(ATTIC, address="moved"), "")

    assert sockets.run(command()).key
    shown = capsys.readouterr().err
    assert shown.count("attic does not ask for work. It dials office;") == 1
    assert shown.endswith("type there: thinwire join moved --stay\n")
    assert opening._meet_as_paired(Machines(2), *pairs.list_pairs()).address == "moved"


def test_a_command_at_another_address_than_the_last_says_so_at_once(capsys):
    pair(dataclasses.replace(ATTIC, address="moved"))
    for host, count in (("moved", 0), ("127.0.0.2", 1)):
        with sockets.listening("127.0.0.1", [0]) as listener:
            ours = Port(
                Machines(2, paired="attic"), pairs.list_pairs(), listener, MeetingPoint(host)
            )
            opening.print_awaited(ours, reception.Invitation(Key(), "", {"listen": "1"}, host))
        assert capsys.readouterr().err.count(f"type there: thinwire join {host} --stay") == count


@pytest.mark.parametrize(("nodes", "is_shown"), [(2, False), (3, True)])
def test_the_key_is_shown_only_if_the_pairs_are_too_few(nodes, is_shown, capsys):
    pair()
    invitation = reception.Invitation(Key(), "", {"listen": "1"})
    with sockets.listening("127.0.0.1", [0]) as listener:
        ours = Port(Machines(nodes), pairs.list_pairs(), listener, MeetingPoint("127.0.0.1"))
        withheld = opening.print_awaited(ours, invitation)
    assert (invitation.key.text in capsys.readouterr().err) == is_shown
    assert (invitation.key.text in withheld) != is_shown


@pytest.mark.timeout(20)
@pytest.mark.parametrize(
    ("missing", "changes", "count"), [(0, None, 0), (1, None, 1), (1, {}, 0), (1, {"busy": "x"}, 1)]
)
def test_the_key_is_offered_once_if_a_machine_is_missing_and_is_not_starting(
    missing, changes, count, monkeypatch, capsys
):
    monkeypatch.setattr(reception, "_WATCH_S", 0.01)
    secret, _ = pair()

    async def command():
        listener = sockets.listening("127.0.0.1", [0])
        invitation = reception.Invitation(Key(), "", {"listen": "1"})
        desk = reception.Reception(invitation, pairs.list_staying(), key_offer="THE KEY")
        lacking = [0]
        desk.open(TLSServer(listener, invitation.key, print), lambda: lacking[0])
        if changes is not None:
            question = dataclasses.replace(ATTIC, **changes)
            await exchange.ask(listener.getsockname(), secret, question, "")
        monkeypatch.setattr(reception, "_OVERDUE_S", 0.02)
        await asyncio.sleep(0.02)
        lacking[0] = missing
        await asyncio.sleep(0.15)

    sockets.run(command())
    assert capsys.readouterr().err.count("THE KEY") == count


def hold_port(port):
    """Be a command that has a port, a run folder and the attic."""
    command = running.Command("finetune runs/one", port, os.path.realpath("one"), ["attic"])
    with sockets.listening("127.0.0.1", [port]), running.register(command):
        running.publish_progress("step 3/9, 1:00 left")
        print("ready", flush=True)
        time.sleep(60)


def test_a_second_command_names_the_first_until_that_is_killed(tmp_path, capsys):
    pair()
    port = reserve_port()
    request = Job("start", machines=Machines(2, listen=f"127.0.0.1:{port}"))
    with forks.Fork(partial(hold_port, port), tmp_path) as first:
        while "ready" not in first.out.read_text():
            assert first.poll() is None
            time.sleep(0.01)
        name = f"finetune runs/one (process {first.pid}; step 3/9, 1:00 left)"
        with pytest.raises(ConfigError) as taken:
            opening.open_port(request)
        advice = "wait until it ends, or stop it"
        assert (
            str(taken.value) == f"{name} is running here, and has attic and port {port}; {advice}"
        )
        with pytest.raises(ConfigError, match=re.escape(f"is in use by {name}")):
            out_folder.check_out_folder(tmp_path / "one")
        assert main(["pairs", "--revoke", "attic"]) == 0
        assert f"{name} is running with it" in capsys.readouterr().out
    assert running.list_commands() == []
    opening.open_port(request).listener.close()


async def ask_until_answered(address, key):
    while True:
        try:
            return await exchange.ask(address, key, ATTIC, "")
        except dialling.NoRun:
            await asyncio.sleep(0.02)


def test_a_later_command_is_found_through_the_relay_whose_token_the_pair_has_kept():
    async def pair_and_ask():
        listener = sockets.listening("127.0.0.1", [0])
        Relay(listener, TOKEN, print)
        address = listener.getsockname()
        via = {"via": f"127.0.0.1:{address[1]}", "token": TOKEN}
        _, server = open_server(key, meeting=via)
        sockets.spawn(dialling.listen_via(address, TOKEN, key, server.accept, print))
        secret = Key((await ask_until_answered(address, key)).secret)
        assert keys.load_relay_token(None, via["via"]) == TOKEN
        return await ask_until_answered(address, secret)

    key = Key()
    assert sockets.run(pair_and_ask()).key == key.text
    request = opening._meet_as_paired(Machines(2), *pairs.list_staying())
    assert (request.token, request.listen) == (TOKEN, None)


def test_a_command_wakes_its_pair_through_the_relay_and_then_gives_it_the_key():
    async def wake_and_invite():
        listener = sockets.listening("127.0.0.1", [0])
        Relay(listener, TOKEN, print)
        address = listener.getsockname()
        via = {"via": f"127.0.0.1:{address[1]}", "token": TOKEN}
        with sockets.listening("127.0.0.1", [0]) as own, contextlib.ExitStack() as loading:
            loading.enter_context(waking.wake_pairs(own, pairs.list_staying(), via))
            early = await ask_until_answered(address, secret)
            await asyncio.to_thread(loading.close)  # The relay needs this thread meanwhile.
        open_server(key, pairs.list_staying(), via)
        return early, await ask_until_answered(address, secret)

    secret, _ = pair()
    key = Key()
    early, later = sockets.run(asyncio.wait_for(wake_and_invite(), 30))
    assert (early.is_beginning, early.key) == (True, "")
    assert (later.is_beginning, later.key) == (False, key.text)


def test_the_list_has_no_secret_and_a_damaged_pair_is_named(capsys):
    secret, _ = pair()
    (pairs.get_folder() / "with-other.json").write_text("{")
    capsys.readouterr()
    assert main(["pairs", "--json"]) == 0
    out, err = capsys.readouterr()
    assert [one["name"] for one in json.loads(out)["pairs"]] == ["attic"]
    assert secret.text not in out
    assert "with-other.json can't be read" in err


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("pairs --revoke attic", "no machine named 'attic'"),
        ("join 127.0.0.1 --keep-runs 0", "--keep-runs is for --stay"),
        ("join 127.0.0.1 --stay --allow-code --no-code", "exclude each other"),
        ("join 127.0.0.1 --forget device", "--forget is for --stay"),
        ("join 127.0.0.1 --stay --forget colour", "write the name of an option"),
        ("join 127.0.0.1 --stay --device gpu", "unknown device 'gpu'"),
        ("join 127.0.0.1 --stay --allow-folder=", "--allow-folder is empty"),
        ("join 127.0.0.1 --stay --out=", "--out is empty"),
        ("join 127.0.0.1 --stay", "not paired with 127.0.0.1; add the --key"),
    ],
)
def test_a_mistake_is_one_line(words, message, capsys, monkeypatch):
    monkeypatch.setattr(keys, "_prompt_for_key", lambda remark: "")
    assert main(words.split()) == 2
    assert message in capsys.readouterr().err


def revoke(run, machine):
    machine.says("badge", badge="attic")
    run.coordinator.revoked = {"attic"}
    run.wait()


def test_a_revoked_machine_is_dismissed_once_the_step_is_saved_and_if_it_returns(run):
    desk, laptop = machines = train(run)
    revoke(run, laptop)
    assert (len(desk.heard("save_and_stop")), laptop.ending) == (1, None)
    assert run.coordinator.policy.collector._backups.machine is None
    run.own.phase_name = None
    run.stop(machines)
    assert (desk.ending, laptop.ending) == (None, (2, "error: desk has revoked the pair"))
    again = run.connect("laptop")
    revoke(run, again)
    assert again.ending == laptop.ending
    run.get_ready(desk)
    assert desk.heard("pause")[-1]["awaited"].startswith("waiting for a machine in place of laptop")
    assert scripted.slots_of(run.machine("cellar", [(1, 4)])) == [1]


@pytest.mark.parametrize(
    ("settings", "choices", "goes_on"),
    [
        ({"parallel.data": 2, "parallel.elastic": True}, {}, True),
        ({}, {"offer": {"request": as_json(EvalRequest())}, "folder": None}, False),
    ],
)
def test_a_revoked_machine_without_a_checkpoint_to_hand_over_is_dismissed_at_once(
    run, settings, choices, goes_on
):
    run.start(settings, **choices)
    desk, laptop = run.machines("desk", "laptop")
    revoke(run, laptop)
    assert (laptop.ending[0], desk.ending is None) == (2, goes_on)
