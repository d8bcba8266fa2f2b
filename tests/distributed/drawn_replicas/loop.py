"""Trains a case in a hand-written loop, as one rank."""

import contextlib

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard
from torch.distributed.tensor.debug import _clear_sharding_prop_cache
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from tests.distributed.drawn_replicas.model import (
    Model,
    clean_momentum,
    copy_weights,
    freeze,
    get_shard,
    make_optimizer,
)


def train_in_loop(rank, world, case, folder):
    """Return the weights after each step of an unbroken run, and of one that is resumed."""
    meshes = _make_meshes(case)
    with contextlib.closing(Run(case, meshes, case.frozen[0])) as run:
        unbroken = run.train(0, case.steps)
        check_refusal(case, run.wrapped)
    with contextlib.closing(Run(case, meshes, case.frozen[0])) as run:
        resumed = run.train(0, case.resumed_step)
        run.save(folder)
    with contextlib.closing(Run(case, meshes, case.frozen_at_resume, seed=1)) as run:
        run.load(folder)
        resumed += run.train(case.resumed_step, case.steps)
    return unbroken, resumed


def check_refusal(case, wrapped):
    """DDP can't average a parameter that was frozen when it wrapped the model."""
    if case.ddp_options is None or not case.frozen[0]:
        return
    dist.barrier()  # The error would abort the last exchange of a slower rank.
    name = min(case.frozen[0])
    wrapped.module.get_parameter(name).requires_grad_()
    with pytest.raises(ValueError, match=name):
        wrapped(0)


def get_options(case):
    """Return the keyword arguments of thinwire's call."""
    options = case.options | (case.rounds or {})
    if case.spec is not None:
        options["spec"] = case.spec
    return options


def _make_meshes(case):
    """Return the mesh of replicas and shards, and that of the experts, where the case has them."""
    # A worker's cache would bring back equal meshes of earlier cases, whose groups are gone.
    _clear_sharding_prop_cache()
    meshes = {}
    if case.shards:
        shape = case.ranks // case.shards, case.shards
        meshes["dense"] = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
    if case.expert_shards:
        shape = case.expert_shards, case.ranks // case.expert_shards
        meshes["experts"] = init_device_mesh("cpu", shape, mesh_dim_names=("part", "expert"))
    return meshes


def _shard(case, model, meshes):
    mesh = meshes["dense"] if case.wrapper == "hsdp" else meshes["dense"]["shard"]
    place = _make_placer(model, mesh, meshes["experts"]["part"]) if case.expert_shards else None
    for name in (*case.nested, ""):
        fully_shard(model.get_submodule(name), mesh=mesh, shard_placement_fn=place)
    if case.reduces_unused:
        model.set_reduce_scatter_unused_params(True)


def _make_placer(model, mesh, expert_mesh):
    """Return a function that gives the experts a mesh of their own, as torchtitan does."""
    # Older releases of torch lack some of these names.
    from torch.distributed.fsdp._fully_shard import _fsdp_common as common

    if mesh.ndim == 2:
        dense = common.HSDPMeshInfo(mesh, shard_mesh_dim=1, replicate_mesh_dim=0)
    else:
        dense = common.FSDPMeshInfo(mesh, shard_mesh_dim=0)
    sparse = common.FSDPMeshInfo(expert_mesh, shard_mesh_dim=0)
    experts = {p for name, p in model.named_parameters() if ".expert." in name}
    return lambda p: common.ShardPlacementResult(Shard(0), sparse if p in experts else dense)


class Run:
    """The objects that a script builds when it starts."""

    def __init__(self, case, meshes, frozen, seed=0):
        self.case = case
        self.rank = dist.get_rank()
        self.wrapped = model = Model(case, frozen, seed)
        group = None
        if case.shards:
            _shard(case, model, meshes)
            group = meshes["dense"]["replicate"].get_group()
        self.parameters = dict(model.named_parameters())
        self.optimizer = make_optimizer(model)
        options = get_options(case)
        if case.wrapper == "reducer":
            self.exchange = tw.GradientReducer(model.named_parameters(), group, **options)
        elif case.wrapper == "local":
            self.exchange = tw.LocalSteps(model, group=group, **options)
        elif case.wrapper == "ddp":
            self.wrapped = DistributedDataParallel(model, **case.ddp_options)
            self.exchange = tw.compress_ddp(self.wrapped, **options)
        else:
            self.exchange = tw.compress_fsdp(model, **options)

    def train(self, first, end):
        """Take these steps, and return the weights after each."""
        random_state = torch.get_rng_state()
        weights = []
        for step in range(first, end):
            freeze(self.parameters, self.case.frozen[step])
            batches = self.case.list_batches(step, self.rank)
            for batch in batches:
                with self._defer(batch != batches[-1]):
                    (self.wrapped(batch)["loss"] / len(batches)).backward()
            self._update(step)
            self.optimizer.zero_grad()
            weights.append(copy_weights(self.parameters))
        assert torch.equal(torch.get_rng_state(), random_state), "the user's generator has moved"
        return weights

    def _defer(self, is_early):
        """Return the context of a micro-batch, which may leave communication to the last one."""
        if self.case.defers == "all_reduce":
            self.wrapped.set_requires_all_reduce(not is_early)
        elif self.case.defers and self.case.shards:
            self.wrapped.set_requires_gradient_sync(not is_early)
        elif self.case.defers and is_early:
            return self.wrapped.no_sync()
        return contextlib.nullcontext()

    def _update(self, step):
        if self.case.rounds:  # An overflow reaches the weights, and the exchange must undo it.
            self.optimizer.step()
            clean_momentum(self.optimizer)
            self.exchange.step(now=step + 1 == self.case.steps)
            return
        if self.case.wrapper == "reducer":
            self.exchange.reduce()
        skipped = self.exchange.skipped
        assert skipped == self.case.is_skipped(step), f"skipped is wrong in step {step}"
        if not skipped:
            self.optimizer.step()

    def _get_tensors(self):
        """Return the weights and their momentum. Copies that differ have different keys."""
        tensors = {}
        for name, parameter in self.parameters.items():
            key = f"{name} of rank {self.case.list_peers(self.rank, name)[0]}"
            tensors[key] = parameter.detach()
            tensors[f"momentum of {key}"] = self.optimizer.state[parameter]["momentum_buffer"]
        return tensors

    def save(self, folder):
        tensors = self._get_tensors()
        if self.case.checkpoint == "distributed":
            dcp.save({"tensors": tensors, "exchange": self.exchange}, checkpoint_id=folder)
            return
        shards = {key: get_shard(x) for key, x in tensors.items()}
        torch.save((shards, self.exchange.state_dict()), folder / f"{self.rank}.pt")

    def load(self, folder):
        tensors = self._get_tensors()
        if self.case.checkpoint == "distributed":
            dcp.load({"tensors": tensors, "exchange": self.exchange}, checkpoint_id=folder)
            return
        shards, state = torch.load(folder / f"{self.rank}.pt")
        for key, x in tensors.items():
            get_shard(x).copy_(shards[key])
        self.exchange.load_state_dict(state)

    def close(self):
        self.exchange.close()
