"""``start`` and ``join`` behind routers and on faulty lines: make test-all SUITES=networks.

SLEEPS=20 lets the replica that sleeps do so twenty times.
"""

import json
import os
import re
import shutil
import signal
import time

import pytest
import torch
from safetensors.torch import load_file

from tests import forks
from tests.app.launch.test_finetune import prepare
from tests.app.launch.test_long_runs import plugin
from tests.app.launch.test_scripts import EXAMPLES, RESULTS, under_torchrun
from tests.app.pooled_runs import TINY, digests, run, text_in
from tests.chaos import KEY
from tests.network.nets import Net
from tests.network.routes import measured_route
from thinwire.app.runs.metrics import read_metrics

TOKEN = "a-token-of-this-test"
SMALL_GPU = forks.with_device("cuda", 7e6) | {"THINWIRE_KEY": KEY}
THREE = ["--nodes=3", "--model.layers=3"]


@pytest.fixture
def net(tmp_path):
    with Net(tmp_path) as made:
        yield made


def start(site, *words, steps=12, **environment):
    words = [*TINY, f"--data.path={text_in(site.net.folder)}", f"--steps={steps}", *words]
    return site.typed("start", *words, "--out=run", THINWIRE_KEY=KEY, **environment)


def step_of(site):
    return max((record["step"] for record in read_metrics(site.folder / "run")), default=0)


def relay_on(site):
    return site.typed("relay", f"--address={site.outer}:4000", THINWIRE_RELAY_TOKEN=TOKEN)


@pytest.mark.parametrize(
    ("symmetric", "path"),
    [(False, "directly"), (True, "through the relay")],
    ids=["cone", "symmetric"],
)
def test_two_homes_train_as_one_network_does_though_the_relay_restarts(net, pool, symmetric, path):
    public, one, other = (
        net.public("public"),
        net.home("one", symmetric),
        net.home("other", symmetric),
    )
    relay = relay_on(public)
    first = start(one, f"--via={public.outer}:4000", steps=200, THINWIRE_RELAY_TOKEN=TOKEN)
    second = other.joins(one)
    for home in (one, other):
        home.shows(f"are connected {path}")
    net.until(lambda: step_of(one) > 10)
    relay.kill()
    time.sleep(6)
    relay_on(public)
    net.completes(first, second)
    words = [*TINY, f"--data.path={text_in(net.folder)}", "--steps=200"]
    pool.run(run, words, str(net.folder / "plain"), world_size=2)
    assert digests(one.folder / "run", ("model",)) == digests(net.folder / "plain", ("model",))


@pytest.mark.parametrize("name", RESULTS)
def test_a_script_in_two_homes_ends_with_the_weights_of_torchrun(net, name):
    public, one, other = net.public("public"), net.home("one"), net.home("other")
    words, expected = under_torchrun(net.folder, name)
    relay_on(public)
    words = [str(EXAMPLES / name), f"--via={public.outer}:4000", "--threads=1", "--", *words]
    first = one.typed("start", *words, THINWIRE_RELAY_TOKEN=TOKEN)
    net.completes(first, other.joins(one, "--threads=1"))
    for home in (one, other):
        torch.testing.assert_close(load_file(home.folder / RESULTS[name]), expected, rtol=0, atol=0)


def test_three_homes_reach_each_other_directly(net):
    public, homes = net.public("public"), [net.home(name) for name in ("one", "two", "three")]
    relay_on(public)
    first = start(
        homes[0], *THREE, f"--via={public.outer}:4000", steps=60, THINWIRE_RELAY_TOKEN=TOKEN
    )
    net.completes(first, *(home.joins(homes[0]) for home in homes[1:]))
    assert re.findall("are connected (.*)", homes[0].shown) == ["directly"], net.shown


def test_without_a_relay_two_homes_are_told_why(net):
    one, other = net.home("one"), net.home("other")
    start(one)
    one.shows("192.168.1.2 is a private address.*--via")
    other.joins(one)
    other.shows("That address is private.*--via", 15)


def test_an_outer_port_may_differ_from_the_inner_one(net):
    pod, home = net.home("pod"), net.home("home")
    pod.forward(41234, 29500)
    net.completes(start(pod, f"--address={pod.outer}:41234", "--listen=29500"), home.joins(pod))


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_two_homes_with_the_same_private_address_and_port(net, is_forwarded):
    cloud, homes = net.public("cloud"), [net.home("one", True), net.home("other", True)]
    if is_forwarded:
        homes[0].forward(29500, 29500)
    first = start(cloud, *THREE, steps=150)
    net.completes(first, *(home.joins(cloud, "--link.ports=29500") for home in homes))
    assert ("can't reach each other" in cloud.shown) != is_forwarded, net.shown


def test_the_doctor_reports_loss_and_congestion_control(net):
    cloud, home = net.public("cloud"), net.home("home")
    home.lose(2)
    environment = {"THINWIRE_KEY": KEY, "THINWIRE_CONGESTION": "reno"}
    first = cloud.typed("start", "doctor", *TINY, "--json", **environment)
    net.completes(first, home.typed("join", cloud.outer, **environment))
    for rank in json.loads(first.out.read_text())["ranks"]:
        assert rank["tcp"]["congestion"] == "reno"
        assert 0.005 < rank["tcp"]["loss"] < 0.06


@pytest.mark.skipif(not shutil.which("wirefilter"), reason="vde-wirefilter is not installed")
@pytest.mark.parametrize("congestion", ["bbr", "cubic"])
def test_the_arrangement_measures_most_of_the_bandwidth_of_a_lossy_line(net, congestion):
    cloud = net.public("cloud")
    home = net.home("home", delay_ms=20)
    home.shape("50mbit", "50mbit")
    home.lose(1)
    # The link sustains 40 Mbit/s with cubic, of which one connection carries 3. The losses are
    # random, and a busy machine delays the packets further, so one measurement may fall short.
    down = up = 0
    for _ in range(3):
        rates = measured_route(cloud, home, congestion)
        down = max(down, rates[0])
        up = max(up, rates[1])
        if min(down, up) > 20e6:
            break
    assert 20e6 < down < 60e6
    assert 20e6 < up < 60e6


def test_large_packets_vanish(net):
    cloud, home = net.public("cloud"), net.home("home")
    home.drop("meta length gt 1400")
    net.completes(start(cloud), home.joins(cloud))


def test_a_name_has_a_dead_address_and_one_of_ipv6(net):
    office, six = net.public("office", ipv6=True), net.public("six", ipv6=True)
    first = start(office)
    office.shows(f"thinwire join {office.outer} ")
    six.knows(f"{net.home('carrier').outer} there", f"{office.outer} there")
    net.completes(first, six.typed("join", "there", f"--key={KEY}"))


def test_a_name_moves(net):
    one, other = net.home("one"), net.home("other")
    one.forward(29500, 29500)
    other.knows(f"{one.outer} office")
    machines = start(one, "--address=office", steps=100), other.joins(one)
    net.until(lambda: step_of(one) > 10)
    one.renumber()
    other.shows("one is silent")  # It knows only the old address.
    other.knows(f"{one.outer} office")
    net.completes(*machines, seconds=150)
    assert json.loads((one.folder / "run/summary.json").read_text())["steps"] == 100


@pytest.mark.timeout(900)
def test_a_replica_that_has_slept_rejoins(net):
    cloud, one, other = net.public("cloud"), net.home("one"), net.home("other")
    words = ["--nodes=3", "--parallel.data=3", "--train.batch=12", "--parallel.sync-every=20"]
    first = start(cloud, *words, "--pipeline.microbatches=1", steps=1_000_000)
    machines = first, one.joins(cloud), other.joins(cloud)
    net.until(lambda: step_of(cloud) > 45)
    for count in range(1, 1 + int(os.environ.get("SLEEPS", "1"))):
        with one.asleep():
            net.until(lambda n=count: cloud.shown.count("2 of 3 replicas") == n, 15)
            time.sleep(count % 5)
        net.until(lambda n=count: cloud.shown.count("3 of 3 replicas") == n, 30)
    first.send_signal(signal.SIGINT)
    assert [machine.wait(60) for machine in machines] == [130] * 3, net.shown
    assert not re.search(r"one \(rank \d\) is silent", one.shown)


#: While the file "game" exists, another program holds the GPU's memory.
GAME = """
@before(trainer.Trainer, "train_step")
def play(*_):
    if Path("game").exists():
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 MiB.")
    if Path("night").exists():
        time.sleep(0.5)
"""


def begin_night(net, is_slow):
    """Begin to fine-tune a model that needs two homes; returns these and their commands."""
    one, other = net.home("first"), net.home("second")
    one.forward(29500, 29500)
    prepare(net, longest=60, hidden_size=256, intermediate_size=512)
    if is_slow:
        (one.folder / "night").touch()
    words = ["base", "chats.jsonl", "--nodes=2", f"--address={one.outer}", "--out=run"]
    # Measuring the machines might give the two runs different cuts.
    words += ["--parallel.pipeline=2", "--steps=24", "--train.batch=2", "--train.examples=0"]
    words += ["--train.recompute", "--pipeline.microbatch-tokens=1"]  # With these, it just fits.
    words += ["--pipeline.deadline=10", "--pipeline.pause-limit=5min", "--checkpoint.every=2"]
    first = one.typed("finetune", *words, plugin(one.folder, GAME), **SMALL_GPU)
    return one, other, first, other.typed("join", one.outer, "--allow-code", **SMALL_GPU)


@pytest.mark.timeout(900)
def test_a_bad_night_ends_with_the_adapter_of_a_quiet_one(tmp_path):
    def goes_on():
        step = step_of(one)
        net.until(lambda: step_of(one) > step + 1, 200)

    with Net(tmp_path / "bad") as net:
        one, other, first, second = begin_night(net, is_slow=True)
        goes_on()
        with other.asleep():
            one.shows(r"paused since \d\d:\d\d; waiting for second")
            net.until(lambda: not forks.descendants(first.pid))
        goes_on()
        with one.refusing():
            other.shows("first is silent")
        goes_on()
        (other.folder / "game").touch()
        for home in (one, other):
            home.shows("paused since .*; waiting for memory on second", 200)
        net.until(lambda: not forks.descendants(second.pid))
        (other.folder / "game").unlink()
        goes_on()
        second.send_signal(signal.SIGINT)
        assert second.wait(60) == 130, net.shown
        second = other.typed("join", one.outer, "--allow-code", **SMALL_GPU)
        goes_on()
        os.killpg(first.pid, signal.SIGKILL)
        first.wait(30)
        (one.folder / "night").unlink()
        first = one.typed("finetune", "--resume=run", **SMALL_GPU)
        net.completes(first, second, seconds=300)
    with Net(tmp_path / "quiet") as net:
        net.completes(*begin_night(net, is_slow=False)[2:], seconds=300)
    quiet, bad = (tmp_path / night / "first/run/adapter" for night in ("quiet", "bad"))
    name = "adapter_model.safetensors"
    assert (bad / name).read_bytes() == (quiet / name).read_bytes()
