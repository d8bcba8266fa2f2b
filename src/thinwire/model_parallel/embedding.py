"""``tw.ShardedEmbedding``: each table lives on one rank, which looks up the ids of all ranks."""

from __future__ import annotations

import dataclasses
import numbers
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from thinwire.codecs import Codec, codec
from thinwire.codecs.bound import ErrorBound
from thinwire.data_parallel.averager import make_seed
from thinwire.data_parallel.reducer import check_seed
from thinwire.model_parallel import adaption
from thinwire.model_parallel.collective import Collective, stateless
from thinwire.model_parallel.routing import Route
from thinwire.utils.devices import refuse_graph_capture
from thinwire.utils.spec import nearest

_LOSSLESS = codec("raw:zstd")


class _Table(nn.Module):
    """The rows of a table, and the place of its bound in ``adaption.FACTORS``."""

    level: Tensor

    def __init__(self, rows: int, dim: int, seed: int) -> None:
        super().__init__()
        generator, reach = torch.Generator().manual_seed(seed), rows**-0.5  # as DLRM begins
        self.weight = nn.Parameter(
            torch.empty(rows, dim).uniform_(-reach, reach, generator=generator)
        )
        self.register_buffer("level", torch.tensor(adaption.AS_GIVEN))


class ShardedEmbedding(nn.Module):
    """Embedding tables that are distributed over ranks and send their vectors in compressed form.

    Each table is stored on one rank, which looks up the ids of all ranks. Creating the module,
    calling it and its backward pass are collective. Keep the module out of DDP and of gradient
    reducers, because each rank holds different tables.

    Args:
        tables: The number of rows of each table, as a mapping by name or as a list. The tables of
            a list are named by their index.
        dim: The number of values in each embedding vector.
        group: A process group or a :class:`Collective`. If None, the default process group is
            used.
        forward: The codec of the vectors. After ``eval()``, vectors are sent losslessly.
        backward: The codec of the gradients of the vectors.
        adapt_every: The number of iterations between two choices of each table's error bound. If
            0, the bounds are never adapted. Needs a ``bound`` codec as ``forward``.
        decay_steps: If not 0, the error bounds start twice as large and shrink within this many
            iterations. Needs a ``bound`` codec as ``forward``.
        decay: The schedule by which the bounds shrink: ``"step"``, ``"linear"``, ``"log"`` or
            ``"constant"``.
        average: If True, gradients are averaged over the ranks, as with DDP. If False, they are
            summed.
        sparse: Whether the gradients of the tables are sparse, as in ``nn.Embedding``.
        seed: The seed of stochastic rounding and of the initial weights. The initial weights do
            not depend on the number of ranks.

    Attributes:
        owners: The rank that stores each table, by table name.

    Raises:
        ValueError: If an argument is invalid, or on all ranks if ``tables`` or ``dim`` differs
            between them.
        SpecError: If a codec is invalid or works only on the links of a pipeline.

    Example::

        tables = tw.ShardedEmbedding({"user": 50_000, "item": 4_000}, dim=32)
        vectors = tables(torch.tensor([[7, 3], [9, 3], [0, 1]]))  # shape (3, 2, 32)
        vectors.sum().backward()
    """

    iteration: Tensor
    _rank: Tensor

    def __init__(
        self,
        tables: Mapping[str, int] | Sequence[int],
        dim: int,
        group: dist.ProcessGroup | Collective | None = None,
        forward: str | Codec = "bound:0.01",
        backward: str | Codec = "raw",
        *,
        adapt_every: int = 0,
        decay_steps: int = 0,
        decay: str = "step",
        average: bool = True,
        sparse: bool = False,
        seed: int = 0,
    ) -> None:
        super().__init__()
        named = tables.items() if isinstance(tables, Mapping) else enumerate(tables)
        self.rows = {name: _whole(f"the rows of table {name!r}", rows, 1) for name, rows in named}
        _whole("the number of tables", len(self.rows), 1)
        self.dim, self.sparse, self.seed = _whole("dim", dim, 1), sparse, seed
        self.adapt_every = _whole("adapt_every", adapt_every, 0)
        self.decay_steps, self.decay = _whole("decay_steps", decay_steps, 0), decay
        check_seed(seed)
        coders = stateless(forward), stateless(backward)
        if decay not in adaption.SCHEDULES:
            raise ValueError(f"unknown decay {decay!r}{nearest(decay, adaption.SCHEDULES)}")
        if (adapt_every or decay_steps) and not isinstance(coders[0], ErrorBound):
            raise ValueError(f"adapt_every and decay_steps change a bound; {forward} has none")
        self.collective = group if isinstance(group, Collective) else Collective(group)
        self._route = Route(self.collective, *coders, self.collective.size if average else 1)
        shapes = self.collective.peers.gather(str([self.rows, self.dim]))
        if differing := [rank for rank, shape in enumerate(shapes) if shape != shapes[0]]:
            raise ValueError(f"rank 0 and rank {differing[0]} differ in their tables or their dim")
        #: The rank that has each table.
        self.owners = _place_tables(self.rows, self.collective.size)
        self._own = {
            name: _Table(rows, dim, make_seed(seed, number))
            for number, (name, rows) in enumerate(self.rows.items())
            if self.owners[name] == self.collective.rank
        }
        self.tables = nn.ModuleDict({_key(name): table for name, table in self._own.items()})
        # DDP would replace it by the first rank's, along with the tables
        self.register_buffer("_rank", torch.tensor(self.collective.rank), persistent=False)
        self.register_buffer("iteration", torch.tensor(0))
        # so that a rank without tables can make an optimizer like the others
        self.nothing = None if self._own else nn.Parameter(torch.empty(0))

    @property
    def weights(self) -> dict[Any, nn.Parameter]:
        """The weights of this rank's tables by name, each of shape ``(rows, dim)``."""
        return {name: table.weight for name, table in self._own.items()}

    @property
    def bounds(self) -> dict[Any, float]:
        """The largest error that compression may now cause in each of this rank's tables, by name.

        The errors are those of the ``forward`` codec ``bound``, as the adaptions have changed them.
        With any other codec the result is empty.
        """
        coder = self._route.forward
        if not isinstance(coder, ErrorBound):
            return {}
        return {name: coder.error * self._factor(table) for name, table in self._own.items()}

    def report(self) -> dict[str, dict[str, Any]]:
        """Return this rank's traffic statistics.

        Returns:
            Plain numbers for each kind of traffic that has occurred so far: ``"ids"``,
            ``"forward"``, ``"backward"`` and ``"evaluation"``.
        """
        return self.collective.report()

    def forward(self, ids: Tensor | Mapping[Any, Tensor]) -> Any:
        """Look up the vectors of this rank's ids. All ranks must call this method.

        Args:
            ids: An integer tensor of shape ``(*, tables)`` with one id for each table, or a mapping
                from table names to integer tensors of any shape.

        Returns:
            For a tensor, the vectors with shape ``(*, tables, dim)``. For a mapping, a dictionary
            with a tensor of shape ``(*, dim)`` for each table. A table that was left out has a
            tensor with no rows.

        Raises:
            ValueError: On all ranks, if the ids of any rank are invalid. If an id is out of range,
                the message names the table.
        """
        refuse_graph_capture()
        try:
            wanted = self._check_ids(ids)
        except ValueError as error:
            self.collective.refuse(str(error), _LOSSLESS, "ids")
            raise
        self.collective.reseed(self.seed, int(self.iteration))
        tables = list(self._own.values())
        wholes = list(map(self._look_up, tables, self._ask(wanted)))
        route = self._route
        if not self.training:
            route = dataclasses.replace(route, forward=_LOSSLESS, kind="evaluation")
        arrived = route.send(wholes, self.iteration.device, list(map(self._factor, tables)))
        if self.training:
            self.iteration += 1
        of_rank = list(map(iter, arrived))
        vectors = {
            name: next(of_rank[self.owners[name]]).view(*asked.shape, self.dim)
            for name, asked in wanted.items()
        }
        return torch.stack(list(vectors.values()), -2) if isinstance(ids, Tensor) else vectors

    def _check_ids(self, ids: Tensor | Mapping[Any, Tensor]) -> dict[Any, Tensor]:
        """Return the ids of every table, int64; raises ValueError."""
        if self._rank != self.collective.rank:
            raise ValueError(
                "its tables were replaced by those of rank 0; keep them outside of DDP"
            )
        if isinstance(ids, Tensor) and ids.shape[-1:] == (len(self.rows),):
            ids = dict(zip(self.rows, ids.unbind(-1), strict=True))
        if not isinstance(ids, Mapping):
            found = (
                f"of shape {tuple(ids.shape)}" if isinstance(ids, Tensor) else type(ids).__name__
            )
            raise ValueError(f"ids are [batch, {len(self.rows)}] or tensors by name, not {found}")
        wanted = dict.fromkeys(self.rows, torch.empty(0, dtype=torch.int64))
        for name, asked in ids.items():
            if name not in self.rows:
                raise ValueError(
                    f"there is no table {name!r}{nearest(str(name), map(str, self.rows))}"
                )
            if not isinstance(asked, Tensor) or (asked.is_floating_point() and asked.numel()):
                raise ValueError(f"the ids of table {name!r} are not an integer tensor")
            wanted[name], rows = asked.long(), self.rows[name]
            for end in map(int, wanted[name].aminmax() if asked.numel() else ()):
                if not 0 <= end < rows:
                    raise ValueError(f"id {end} is beyond table {name!r}, which has 0 … {rows - 1}")
        return wanted

    def _ask(self, wanted: Mapping[Any, Tensor]) -> list[tuple[Tensor, ...]]:
        """Send the ids to their owners; returns for each table here the ids from each rank."""
        collective, sections = self.collective, []
        for rank in range(collective.size):
            asked = [x.cpu().flatten() for name, x in wanted.items() if self.owners[name] == rank]
            counts = torch.tensor(list(map(len, asked)), dtype=torch.int64)
            sections.append([collective.encode(torch.cat([counts, *asked]), _LOSSLESS)])
        arrived, tables = collective.swap(sections, _LOSSLESS, "ids").tensors, len(self._own)
        return list(zip(*(x[tables:].split(x[:tables].tolist()) for (x,) in arrived), strict=True))

    def _look_up(self, table: _Table, asked: Sequence[Tensor]) -> Sequence[Tensor]:
        """Return the vectors for each rank. One lookup sums gradients as one process does."""
        ids, coder = torch.cat(list(asked)).to(table.weight.device), self._route.forward
        if not len(ids):  # it gets no gradient, so that optimizers leave it alone
            return [
                table.weight.new_empty(0, self.dim, requires_grad=table.weight.requires_grad)
            ] * len(asked)
        vectors = nn.functional.embedding(ids, table.weight, sparse=self.sparse)
        if self.training and self.adapt_every and int(self.iteration) % self.adapt_every == 0:
            assert isinstance(coder, ErrorBound)
            merged = adaption.homogenisation(vectors, coder)
            table.level.fill_(adaption.next_level(int(table.level), merged))
        parts: Sequence[Tensor] = vectors.split(list(map(len, asked)))
        return parts

    def _factor(self, table: _Table) -> float:
        factor, done = adaption.FACTORS[int(table.level)], int(self.iteration)
        if done < self.decay_steps:
            factor *= adaption.SCHEDULES[self.decay](done / self.decay_steps)
        return factor

    def _load_from_state_dict(self, state: dict[str, Any], prefix: str, *args: Any) -> None:
        """Pass over the tables of other ranks, so that the states of any number can be merged."""
        for table in set(map(_key, self.rows)) - set(self.tables):
            for key in ("weight", "level"):
                state.pop(f"{prefix}tables.{table}.{key}", None)
        state.pop(f"{prefix}nothing", None)
        if self.nothing is not None:
            state[f"{prefix}nothing"] = self.nothing
        super()._load_from_state_dict(state, prefix, *args)


def _key(name: Any) -> str:
    """A table's name in a state; torch refuses names such as "type" or "user.id"."""
    return "of_" + str(name).replace("%", "%25").replace(".", "%2E")


def _place_tables(rows: Mapping[Any, int], ranks: int) -> dict[Any, int]:
    """Assign equally many tables to each rank, to balance traffic, and the largest ones to the
    ranks with the fewest rows."""
    loads, owners = [(0, 0)] * ranks, {}
    for name in sorted(rows, key=lambda name: -rows[name]):
        rank = owners[name] = loads.index(min(loads))
        loads[rank] = loads[rank][0] + 1, loads[rank][1] + rows[name]
    return owners


def _whole(what: str, value: Any, least: int) -> int:
    value = value.item() if isinstance(value, Tensor) else value
    if not isinstance(value, numbers.Integral) or value < least:
        raise ValueError(f"{what}: {value!r} is not an integer of at least {least}")
    return int(value)
