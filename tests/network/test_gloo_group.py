"""Beside NCCL, the library's gloo groups listen where their peers reach them, or say why not.

Machines are network namespaces, whose names stand for 127.0.1.1 unless a test says otherwise. The
default group has torch's fake backend, which like NCCL is not gloo and meets through the store.
"""

import json
import os
from functools import partial

import psutil
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.testing._internal.distributed import fake_pg  # noqa: F401  It registers the backend.

import thinwire as tw
from tests.app.launch.hosts import add_network, hosts
from tests.network.nets import Net, inside
from thinwire.data_parallel.reducer import connect
from thinwire.network.gloo_group import wrap_errors
from thinwire.network.hosts import Host
from thinwire.network.interfaces import GLOO
from thinwire.network.transport import TransportError

pytestmark = pytest.mark.long
PORT = 29500
#: The addresses of ``hosts``, and that of ``add_network``.
FIRST, SECOND, THIRD = (f"10.213.0.{number}" for number in (1, 2, 3))
INNER = "10.214.0.1"


def list_listeners():
    connections = psutil.Process().net_connections("tcp")
    return {c.laddr.ip for c in connections if c.status == "LISTEN" and c.laddr.port != PORT}


def average(rank, size, method, members, variable, deadline):
    """Print where gloo has listened for an average among ``members``, or else the error."""
    os.environ.pop(GLOO, None)
    if variable is not None:
        os.environ[GLOO] = variable
    store, _, _ = next(dist.rendezvous(method, rank, size))
    dist.init_process_group("fake", rank=rank, world_size=size, store=store)
    group = dist.new_group(members, sort_ranks=False)
    environment = dict(os.environ)
    result = None
    if rank in members:
        try:
            transport = connect(group, None, deadline, advice="all must come")
            parameter = nn.Parameter(torch.zeros(1))
            parameter.grad = torch.tensor([float(rank)])
            reducer = tw.GradientReducer([parameter], spec="raw", transport=transport)
            reducer.reduce()
            assert parameter.grad.item() == sum(members) / len(members)
            (result,) = list_listeners()
            reducer.close()
        except tw.LinkError as error:
            result = str(error)
    assert dict(os.environ) == environment
    print(json.dumps(result), flush=True)
    store.set(f"done/{rank}", "")
    if rank == 0:  # It holds the store.
        store.wait([f"done/{other}" for other in range(size)])


def run(machines, method, members=None, variables=None, deadline=30):
    """Start a rank on each of ``machines``, and return what they print."""
    size = len(machines)
    members = members or list(range(size))
    variables = variables or [None] * size
    processes = [
        machine.run(partial(average, rank, size, method, members, variables[rank], deadline))
        for rank, machine in enumerate(machines)
    ]
    for process in processes:
        assert process.wait(100) == 0, process.err.read_text()
    return [json.loads(process.out.read_text().splitlines()[-1]) for process in processes]


def name_address(host, address):
    """Let a machine's name stand for ``address`` on that machine."""
    path = host.folder.with_suffix(".hosts")
    path.write_text(path.read_text().replace("127.0.1.1", address))


@pytest.fixture
def machines(tmp_path, monkeypatch):
    monkeypatch.setenv("MASTER_ADDR", "office")
    monkeypatch.setenv("MASTER_PORT", str(PORT))
    with hosts(tmp_path, "office", "cloud", "attic") as made:
        yield made


@pytest.fixture(params=["env://", f"tcp://office:{PORT}", f"tcp://{FIRST}:{PORT}", "file://"])
def method(request, tmp_path):
    return f"file://{tmp_path}/store" if request.param == "file://" else request.param


def test_each_rank_listens_towards_the_others_however_they_have_met(machines, method):
    office, cloud, _ = machines
    with add_network(office), add_network(cloud):  # as Docker's bridge, with one address on both
        assert run([office, office, cloud], method) == [FIRST, FIRST, SECOND]


def test_a_group_without_the_master_connects(machines, method):
    assert run(machines, method, members=[2, 1]) == [None, SECOND, THIRD]


def test_a_group_on_one_machine_opens_no_port_to_the_network(machines, method):
    office, cloud, _ = machines
    assert run([office, cloud, cloud], method, members=[1, 2]) == [None, "127.0.1.1", "127.0.1.1"]


def test_a_world_on_one_machine_opens_no_port_to_the_network(machines):
    assert run([machines[0]] * 2, f"tcp://{FIRST}:{PORT}") == ["127.0.1.1"] * 2


@pytest.mark.parametrize("second_too", [False, True])
def test_a_name_that_stands_for_an_inner_network_is_passed_over(machines, second_too):
    office, cloud, _ = machines
    with add_network(office), add_network(cloud):
        name_address(office, INNER)
        name_address(cloud, INNER if second_too else SECOND)
        assert run([office, cloud], "env://") == [FIRST, SECOND]


def add_cable(one, other, name="fast", network="10.215.0"):
    """Connect two machines by another network, and return their addresses in it."""
    one.port.run(f"ip link add {name} type veth peer name {name} netns {other.port.namespace}")
    addresses = [f"{network}.1", f"{network}.2"]
    for host, address in zip((one, other), addresses, strict=True):
        host.port.run(f"ip address add {address}/24 dev {name}")
        host.port.run(f"ip link set {name} up")
    return addresses


def test_names_that_work_are_kept(machines):
    addresses = add_cable(*machines[:2])
    for host, address in zip(machines[:2], addresses, strict=True):
        name_address(host, address)
    assert run(machines[:2], f"tcp://{FIRST}:{PORT}") == addresses


def test_of_two_networks_the_one_to_the_master_is_taken(machines):
    addresses = add_cable(*machines[:2])
    assert run(machines[:2], f"tcp://{addresses[0]}:{PORT}") == addresses


def test_without_a_master_the_network_of_all_ranks_is_taken(machines, tmp_path):
    add_cable(*machines[:2])
    assert run(machines, f"file://{tmp_path}/store") == [FIRST, SECOND, THIRD]


def test_ranks_with_their_own_cables_to_the_master_take_the_network_of_all(machines):
    office, cloud, attic = machines
    for host, network in ((cloud, "10.215.0"), (attic, "10.216.0")):
        master, _ = add_cable(office, host, host.name, network)
        path = host.folder.with_suffix(".hosts")
        path.write_text(path.read_text().replace(FIRST, master))
    assert run(machines, "env://") == [FIRST, SECOND, THIRD]


@pytest.mark.parametrize("variables", [["fast", "fast"], ["fast", None], ["", "fast"]])
def test_the_users_interface_wins_and_ranks_without_one_follow(machines, variables):
    addresses = add_cable(*machines[:2])
    assert run(machines[:2], "env://", variables=variables) == addresses


@pytest.mark.parametrize("ipv6", [False, True])
def test_machines_behind_a_router_connect_without_a_master(tmp_path, ipv6):
    with Net(tmp_path) as net:
        sites = [net.public(name, ipv6) for name in ("office", "cloud")]
        for site in sites:
            inside(site.space, "ip link add inner up type bridge")
            inside(site.space, f"ip address add {INNER}/24 dev inner")
        assert run(sites, f"file://{tmp_path}/store") == [site.outer for site in sites]


@pytest.mark.parametrize("members", [[0, 1, 2], [1, 2]])
def test_all_ranks_soon_learn_of_a_refused_connection_and_of_the_variable(machines, members):
    lines = run(machines, "env://", members, variables=["lo"] * 3, deadline=600)
    for line in lines[members[0] :]:
        assert "Connection refused" in line
        assert f"this rank used lo; on each machine, set {GLOO}" in line
        assert "all must come" not in line
        assert "\n" not in line


def test_a_connection_that_is_never_answered_fails_by_the_deadline(tmp_path):
    with Net(tmp_path) as net:
        sites = [net.public(name) for name in ("office", "cloud")]
        sites[0].drop()
        lines = run(sites, f"file://{tmp_path}/store", deadline=5)
    assert all("no answer within 5 s" in line and GLOO in line for line in lines), lines


def test_an_unknown_interface_is_named(machines):
    lines = run(machines[:2], "env://", variables=[None, "eth9"], deadline=5)
    assert "Unable to find address for: eth9" in lines[1]
    assert GLOO in lines[0]


def wait_in_vain(rank, size):
    if rank == 1:
        dist.group.WORLD.get_group_store().wait(["named"])
        return None
    with pytest.raises(tw.LinkError) as caught:
        connect(None, None, 1, advice="all must come")
    dist.group.WORLD.get_group_store().set("named", "")
    return str(caught.value)


def test_the_callers_advice_is_given_for_a_rank_that_has_not_come(pool):
    assert pool.run(wait_in_vain)[0] == "rank 0: rank 1 has not come within 1 s; all must come"


def test_a_timeout_of_the_system_keeps_its_reason():
    reason = "Read error [::1]:7: Connection timed out"
    with pytest.raises(TransportError) as caught, wrap_errors("nothing arrived", 9):
        raise RuntimeError(f"[gloo/transport/tcp/pair.cc:538] {reason}. This is typically caused")
    assert str(caught.value) == f"nothing arrived within 9 s ({reason})"


@pytest.mark.parametrize(
    "data", [b"", b"\xff", b"[]", b'{"addresses": 3}', b'{"addresses": ["office"]}']
)
def test_an_invalid_host_in_the_store_has_no_addresses(data):
    assert Host.from_json(data) == Host()
