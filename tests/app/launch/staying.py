"""``join --stay`` and ``serve`` behind routers: make test-all SUITES=networks."""

import json
import os
import shutil
import signal
import urllib.error
import urllib.request
from functools import partial

import pytest

from tests import forks
from tests.app.generate.test_chat import FINETUNE, QUESTIONS, TOKENS, chat, expected_turns, prepare
from tests.app.launch.networks import TOKEN, relay_on
from tests.blocks import ROOT
from tests.network.nets import Net

SPLIT = ["--nodes=2", "--parallel.pipeline=2"]


@pytest.fixture
def net(tmp_path):
    with Net(tmp_path) as made:
        # Each job of a staying machine imports torch anew.
        made.completes = partial(made.completes, seconds=200)
        yield made


def post_question():
    """Print the status and the answer that this host's server gives to the first question."""
    body = {"messages": [{"role": "user", "content": QUESTIONS[0]}], "max_tokens": TOKENS}
    headers = {"Content-Type": "application/json"}
    url = "http://127.0.0.1:8000/v1/chat/completions"
    request = urllib.request.Request(url, json.dumps(body).encode(), headers)
    try:
        response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request)
        print(json.dumps([200, json.load(response)["choices"][0]["message"]["content"]]))
    except urllib.error.HTTPError as error:
        print(json.dumps([error.code, json.load(error)["error"]["code"]]))


def ask(site):
    process = site.run(post_question)
    site.net.completes(process)
    return json.loads(process.out.read_text())


def write_pairs(path):
    rows = [
        {
            "prompt": [{"role": "user", "content": f"one {word}"}],
            "chosen": [{"role": "assistant", "content": "red is warm"}],
            "rejected": [{"role": "assistant", "content": "blue"}],
        }
        for word in "abcdefghijkl"
    ]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


@pytest.mark.timeout(900)
@pytest.mark.parametrize("way", ["relay", "forwarded"])
def test_one_line_serves_every_command_until_it_is_revoked(net, way):
    public, one, attic = net.public("public"), net.home("one"), net.home("attic")
    relay_on(public)
    one.forward(29500, 29500)
    meeting = f"--via={public.outer}:4000" if way == "relay" else f"--address={one.outer}"
    prepare(one.folder)
    write_pairs(one.folder / "pairs.jsonl")
    first = one.typed(*FINETUNE, *SPLIT, meeting, THINWIRE_RELAY_TOKEN=TOKEN)
    staying = attic.joins(one, "--stay", "--keep-runs=2")
    net.completes(first)

    # No later command says how the machines meet.
    diverging = ["--out=failed", "--train.lr=1e30", "--steps=40"]
    failed = one.typed(*FINETUNE, *SPLIT, *diverging, "--with=attic")
    assert failed.wait(200), net.shown
    net.completes(one.typed(*FINETUNE, *SPLIT, "--out=second"))
    net.completes(one.typed("eval", "run", "--nodes=2"))
    dpo = ["run/adapter", "pairs.jsonl", "--dpo", "--steps=2", "--train.examples=0"]
    net.completes(one.typed("finetune", *dpo, *SPLIT, "--out=dpo"))

    # After a restart, it needs no key.
    staying.terminate()
    assert staying.wait(30) == 128 + signal.SIGTERM
    line = attic.shows(r"needs no key: thinwire (join .*)\n")[1].split()
    attic.typed(*line, "--keep-runs=2")
    talk = one.run(partial(chat, QUESTIONS[:1], "--nodes=2"))
    net.completes(talk)
    ((answer, _),) = expected_turns(one.folder, QUESTIONS[:1])
    assert json.loads(talk.out.read_text())["turns"][0]["text"] == answer
    server = one.typed("serve", "run", "--nodes=2")
    one.shows("serving run and base", 200)
    assert ask(one) == [200, answer]
    server.terminate()
    server.wait(30)
    assert attic.shown.count(", for one (log") == one.shown.count("waiting for attic\n") + 1 == 7
    left = {path.name for path in (attic.folder / "thinwire-work/runs").iterdir()}
    assert left == {"run-joined", "dpo-joined", "failed-joined"}

    net.completes(one.typed("pairs", "--revoke", "attic"))
    again = one.typed("eval", "run", "--nodes=2")
    one.shows("a revoked machine knows its key")
    with pytest.raises(AssertionError):
        net.until(lambda: attic.shown.count(", for one (log") > 7, 12)
    assert again.poll() is None


@pytest.mark.timeout(600)
def test_code_and_other_files_are_refused_until_the_owner_allows_them(net):
    cloud, attic = net.public("cloud"), net.home("attic")
    prepare(cloud.folder)
    shutil.copy(ROOT / "examples/plugins/lion.py", cloud.folder / "own.py")
    outside = net.folder / "outside"
    outside.mkdir()
    data = f"--data.path={shutil.copy(cloud.folder / 'chats.jsonl', outside)}"
    start = ["start", "--model.path=base", data, "--steps=2", "--lora.rank=2", "--send=model"]
    with_code = cloud.typed(*start, "--plugin=own.py")
    staying = attic.typed(*cloud.shows(r"thinwire (join \S+ --key \w+) ")[1].split(), "--stay")
    assert with_code.wait(200) == 2
    assert "refuses without --allow-code" in with_code.err.read_text()
    without_data = cloud.typed(*start, "--with=attic")
    assert without_data.wait(200) == 2
    assert "outside the work folder" in without_data.err.read_text()
    staying.terminate()
    staying.wait(30)
    attic.typed("join", cloud.outer, "--stay", "--allow-code", f"--allow-folder={outside}")
    net.completes(cloud.typed(*start, "--plugin=own.py"))


@pytest.mark.timeout(600)
@pytest.mark.parametrize("stays", [False, True])
def test_a_server_answers_503_while_a_machine_is_lost_and_recovers(net, stays):
    cloud, attic = net.public("cloud"), net.home("attic")
    prepare(cloud.folder)
    forks.done(*FINETUNE, "--pipeline.deadline=20", cwd=cloud.folder)
    ((answer, _),) = expected_turns(cloud.folder, QUESTIONS[:1])
    server = cloud.typed("serve", "run", "--nodes=2")
    words = ["--stay"] if stays else []
    friend = attic.joins(cloud, *words)

    def wait_for_load(count):
        net.until(lambda: server.out.read_text().count("serving") == count, 200)
        assert ask(cloud) == [200, answer]

    wait_for_load(1)
    with attic.asleep():  # for a moment, so that nothing is loaded again
        assert ask(cloud) == [503, "machine_lost"]
    net.until(lambda: ask(cloud) == [200, answer])
    with attic.asleep():
        cloud.shows("the server begins again")
        assert ask(cloud)[0] == 503
    wait_for_load(2)
    os.killpg(friend.pid, signal.SIGKILL)
    assert ask(cloud)[0] == 503
    friend = attic.joins(cloud, *words)
    wait_for_load(3)
    server.send_signal(signal.SIGINT)
    assert server.wait(30) == 128 + signal.SIGINT
    assert stays or friend.wait(30) == 0
