"""How many channels and singular components each layer keeps.

One score serves both: the squared change of each weight, times the mean square of its gradient.
These squares are taken as a product of one factor for the row and one for the column, so that a
single SVD gives the best factors of every rank, and their scores.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping

import torch
from torch import Tensor

from thinwire.models.shrinking.channels import Channels

TOLERANCE = 0.01  # of the budget
_STEPS = 256  # numbers of channels, and ranks, that a layer chooses from
_KNOTS = 6  # numbers of channels at which an SVD is taken; scores between are interpolated
_REMOVALS = 32  # steps in which the stepwise choice removes all units of a layer
Choice = tuple[int, int]  # a row and a column of a layer's table


class Scored:
    """A weight [outputs, inputs, …] with its table: the score of keeping ``counts[row]`` channels
    at rank ``ranks[column]``. The last row has all channels; column 0 is not decomposed."""

    def __init__(
        self, weight: Tensor, squares: Tensor, channels: Channels | None, stepwise: bool
    ) -> None:
        squares = squares.flatten(1).cpu().double()
        squares = squares + 1e-3 * squares.mean() + 1e-30  # what a few batches miss is not free
        self.channels = channels or Channels(1, ())
        self._rows = squares.mean(1, keepdim=True).sqrt().float()
        self._columns = (squares.mean(0) / squares.mean()).sqrt().float()
        self._scaled = self._rows * weight.flatten(1).float().cpu() * self._columns
        self.outputs, self.width = self._scaled.shape
        energy = self._scaled.square().sum(0).view(self.channels.number, -1).sum(1)
        self._order = energy.argsort(descending=True, stable=True)
        if stepwise and channels:
            self._order = order_stepwise(self._scaled, channels.number)
        self.total = float(energy.sum()) or 1.0  # the score of removing everything
        break_even = self._scaled.numel() // (self.outputs + self.width)
        self.counts, self.ranks = _spread(1, len(energy), _STEPS), _spread(0, break_even, _STEPS)
        self.table = _sum_tails(energy[self._order])[self.counts, None] + self._score_truncations()

    def select(self, count: int) -> Tensor:
        """Return the best ``count`` channels, in their order."""
        return self._order[:count].sort().values

    def _score_truncations(self) -> Tensor:
        knots, rows = _spread(1, self.channels.number, _KNOTS), []
        for count in knots.tolist():
            matrix = self._scaled[:, self.channels.columns(self.select(count), self.width)].double()
            gram = matrix @ matrix.T if len(matrix) < matrix.shape[1] else matrix.T @ matrix
            tails = _sum_tails(torch.linalg.eigvalsh(gram).clamp(min=0).flip(0))
            rows.append(tails[self.ranks.clamp(max=len(gram))] * (self.ranks > 0))
        after = torch.searchsorted(knots, self.counts)
        before, table = (after - 1).clamp(min=0), torch.stack(rows)
        share = (self.counts - knots[before]) / (knots[after] - knots[before]).clamp(min=1)
        return table[before].lerp(table[after], share.double()[:, None])

    def factorize(self, count: int, outputs: Tensor | slice, rank: int) -> tuple[Tensor, Tensor]:
        """Return the two matrices that stand for what is left of the weight, the first first."""
        columns = self.channels.columns(self.select(count), self.width)
        u, s, v = torch.linalg.svd(self._scaled[outputs][:, columns], full_matrices=False)
        first, second = v[:rank] / self._columns[columns], (u * s)[:, :rank] / self._rows[outputs]
        # both of one size, or one of them would learn far faster
        balance = (second.norm(dim=0) / first.norm(dim=1)).sqrt().clamp(min=1e-12)
        return first * balance[:, None], second / balance


def order_stepwise(matrix: Tensor, channels: int) -> Tensor:
    """Return the channels of ``matrix`` in the reverse order of the paper's stepwise removal.

    Each step removes the channels and singular components with the lowest scores, and scores what
    is left again. A channel thus counts only with its part in the components that have stayed. The
    paper's look-ahead term is left out: with these scores it multiplies all of them by one factor.
    """
    kept, removed = torch.arange(channels), []
    count = -(-(channels + min(matrix.shape)) // _REMOVALS)
    matrix = matrix / matrix.abs().max().clamp(min=1e-30)  # or squares might underflow
    if len(matrix) > matrix.shape[1]:
        matrix = torch.linalg.qr(matrix, mode="r")[1]
    while len(kept):
        of_components, basis = torch.linalg.eigh((matrix @ matrix.T).double())
        of_channels = matrix.square().sum(0).view(len(kept), -1).sum(1)
        lowest = torch.cat([of_channels, of_components[:-1]]).argsort(stable=True)[:count]
        leaving = lowest[lowest < len(kept)]
        stays = torch.ones_like(kept, dtype=torch.bool).index_fill_(0, leaving, False)
        matrix = matrix.unflatten(1, (len(kept), -1))[:, stays].flatten(1)
        matrix = basis[:, len(lowest) - len(leaving) :].T.float() @ matrix
        removed.append(kept[leaving])
        kept = kept[stays]
    return torch.cat(removed).flip(0)


def _spread(first: int, last: int, most: int) -> Tensor:
    return torch.tensor(sorted({first + (last - first) * i // (most - 1) for i in range(most)}))


def _sum_tails(energies: Tensor) -> Tensor:
    """Return the sum of all from each place on, then 0."""
    return torch.nn.functional.pad(energies.double().flip(0).cumsum(0).flip(0), (0, 1))


class Allocation:
    """The choices of all ``layers`` by a ``method``. ``flops``: of these, of the modules that
    follow their channels, and under "" of the whole model. With ``relative``, a score counts as a
    share of its layer's total, as in the paper, which protects layers with small gradients."""

    def __init__(
        self, layers: Mapping[str, Scored], flops: Mapping[str, int], method: str, relative: bool
    ) -> None:
        self._layers, self._flops, self._method = layers, flops, method
        self._relative = relative
        self._reader = {p: name for name, one in layers.items() for p in one.channels.producers}
        self._whole = {name: (len(one.counts) - 1, 0) for name, one in layers.items()}
        self._choices = dict(self._whole)

    def get_choice(self, name: str) -> tuple[int, int]:
        """Return the channels that a layer keeps, and its rank."""
        (row, column), layer = self._choices[name], self._layers[name]
        return int(layer.counts[row]), int(layer.ranks[column])

    def total(self) -> float:
        """Return the FLOPs of the model."""
        names = dict.fromkeys((*self._layers, *self._reader))
        return self._flops[""] + sum(
            float(self._count_flops(n)) - self._flops.get(n, 0) for n in names
        )

    def fit(self, budget: float) -> None:
        """Approach ``budget`` FLOPs with the lowest sum of scores.

        All layers pay the same price for a FLOP, which is found by bisection.
        """
        low, high = -120.0, 40.0  # its logarithm
        for _ in range(20):
            self._choose_at_price(math.exp(middle := (low + high) / 2))
            low, high = (middle, high) if self.total() > budget else (low, middle)
        self._choose_at_price(math.exp(high))
        for _ in self._layers:  # spend what is left
            if not self._move(self.total() + 1, budget):
                break
        least, most = (1 - TOLERANCE) * budget, (1 + TOLERANCE) * budget
        before = dict(self._choices)
        if self.total() >= least or self._move(least, most):
            return
        # in a tiny model one channel may be too much: trade it for some of another layer
        for step, (name, (row, column)) in itertools.product((1, 2, 3), before.items()):
            for choice in ((max(row - step, 0), column), (row, max(column - step, 0))):
                self._choices = before | {name: choice}
                if self._list_options(name)[0][choice] < math.inf and self._move(least, most):
                    return
        self._choices = before

    def _choose_at_price(self, price: float) -> None:
        self._choices = dict(self._whole)
        for name in [*self._layers] * 3:  # a layer's cost depends on the choices of its neighbours
            scores, costs = self._list_options(name)
            self._choices[name] = _find_lowest(scores + price * costs)

    def _move(self, least: float, most: float) -> bool:
        """Make the best change of one layer that leads to ``least`` to ``most`` FLOPs, if any."""
        total, moves = self.total(), []
        for name, now in self._choices.items():
            scores, costs = self._list_options(name)
            totals = total + costs - costs[now]
            changes = (scores - scores[now]).where((least <= totals) & (totals <= most), math.inf)
            moves.append((float(changes.min()), name, _find_lowest(changes)))
        change, name, choice = min(moves)
        if is_made := change <= 0 or (change < math.inf and total < (1 - TOLERANCE) * most):
            self._choices[name] = choice
        return is_made

    def _list_options(self, name: str) -> tuple[Tensor, Tensor]:
        """Return a layer's table, and the FLOPs of it and its producers for each entry."""
        layer = self._layers[name]
        shares = layer.counts.double()[:, None] / layer.channels.number
        costs = self._count_flops(name, shares, layer.ranks)
        is_allowed = (layer.ranks == 0) | ((costs < costs[:, :1]) & (self._method != "prune"))
        is_allowed &= (shares == 1) | (self._method != "decompose")
        for producer in layer.channels.producers:
            costs = costs + self._count_flops(producer, outputs=shares)
        table = layer.table / layer.total if self._relative else layer.table
        return table.where(is_allowed, math.inf), costs

    def _count_flops(
        self,
        name: str,
        inputs: Tensor | None = None,
        rank: Tensor | None = None,
        outputs: Tensor | None = None,
    ) -> Tensor:
        """Return a module's FLOPs for shares of its channels and a rank; None: as chosen."""
        outputs = self._get_share(self._reader.get(name)) if outputs is None else outputs
        if name not in self._layers:
            return self._flops.get(name, 0) * outputs
        layer, inputs = self._layers[name], self._get_share(name) if inputs is None else inputs
        rank = layer.ranks[self._choices[name][1]] if rank is None else rank
        dense, factors = inputs * outputs, rank * (inputs / layer.outputs + outputs / layer.width)
        return self._flops[name] * factors.where((rank > 0) & (factors < dense), dense)

    def _get_share(self, name: str | None) -> Tensor:
        share = 1 if name is None else self.get_choice(name)[0] / self._layers[name].channels.number
        return torch.tensor(share, dtype=torch.float64)


def _find_lowest(table: Tensor) -> Choice:
    return divmod(int(table.argmin()), table.shape[1])
