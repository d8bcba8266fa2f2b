"""HALP beside its special cases: the distance from the least loss of a linear regression."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import torch

import thinwire as tw

FOUR_BITS = "int4:symmetric,round=stochastic"


class Regression:
    """Least squares of 400 samples and 20 features, with a condition of about five."""

    def __init__(self) -> None:
        normal = partial(
            torch.randn, dtype=torch.float64, generator=torch.Generator().manual_seed(0)
        )
        self.x = normal(400, 20) * torch.linspace(1, 2, 20)
        self.y = self.x @ (3 * normal(20)) + 0.5 * normal(400)
        self.hessian = self.x.T @ self.x / 400
        self.best = torch.linalg.solve(self.hessian, self.x.T @ self.y / 400)
        self.mu = float(torch.linalg.eigvalsh(self.hessian)[0])

    def gap(self, w: torch.Tensor) -> float:
        """The loss above the least one."""
        error = w.detach() - self.best
        return float(error @ self.hessian @ error / 2)

    @torch.no_grad()
    def backward(self, weights: list[torch.Tensor], rows: Any) -> None:
        """Give each of ``weights`` its gradient on some rows; by hand, which is much faster."""
        x = self.x[rows]
        grads = (torch.stack(weights) @ x.T - self.y[rows]) @ x / len(x)
        for w, grad in zip(weights, grads.unbind(), strict=True):
            w.grad = grad


def zeros() -> torch.Tensor:
    return torch.zeros(20, dtype=torch.float64, requires_grad=True)


def side_by_side(period: int | None, variants: dict[str, dict]) -> dict[str, list[float]]:
    """Gaps after 5, 15 and 30 rounds of two epochs, and the saturated share; a group for each."""
    problem, weights = Regression(), [zeros() for _ in variants]
    groups = [
        {"params": [w], **options} for w, options in zip(weights, variants.values(), strict=True)
    ]
    optimizer = tw.optim.HALP(groups, 0.4 / float(problem.x.square().sum(1).max()), period)
    backward, columns = partial(problem.backward, weights), []
    for i in torch.randint(200, (30 * 400,), generator=torch.Generator().manual_seed(1)).tolist():
        optimizer.step(partial(backward, slice(2 * i, 2 * i + 2)), partial(backward, slice(None)))
        if optimizer.steps / 400 in (5, 15, 30):
            columns.append(list(map(problem.gap, weights)))
    columns.append([optimizer.state[w].get("saturated", 0) / 20 / optimizer.steps for w in weights])
    return dict(zip(variants, map(list, zip(*columns, strict=True)), strict=True))


@torch.inference_mode()
def table() -> None:
    problem = Regression()
    fixed = {"scale": 1.5 * float(problem.best.abs().max()) / 127}
    variants: dict[str, dict] = {"SVRG": {"bits": None}, "LP-SVRG, 8 bits": fixed}
    for bits, times in ((16, 3), (8, 1), (8, 3), (8, 10), (6, 3), (4, 1), (4, 10)):
        variants[f"HALP, {bits} bits, {times} mu"] = {"bits": bits, "mu": times * problem.mu}
    variants["HALP, 8 bits, nearest"] = {"mu": problem.mu, "rounding": "nearest"}
    rows = side_by_side(None, {"SGD": {"bits": None}, "LP-SGD, 8 bits": fixed})
    print(f"{'after rounds':22} {5:8} {15:8} {30:8}  saturated")
    for name, (*gaps, saturated) in (rows | side_by_side(400, variants)).items():
        print(f"{name:22}", *(f"{gap:8.0e}" for gap in gaps), f"{saturated:10.1%}")


def replica(
    rank: int, ranks: int, period: int | None, bits: int | None, steps: int = 2500, **link: Any
) -> float:
    """The gap after so many steps of eight samples a rank."""
    problem, w = Regression(), zeros()
    optimizer = tw.optim.HALP([w], 0.05, period, 3 * problem.mu, bits, spec=FOUR_BITS, **link)
    own, backward = torch.arange(rank, 400, ranks), partial(problem.backward, [w])
    for rows in own[
        torch.randint(len(own), (steps, 8), generator=torch.Generator().manual_seed(rank))
    ]:
        optimizer.step(partial(backward, rows), partial(backward, own))
    optimizer.close()
    return problem.gap(w)


def replicas() -> None:
    variants = {"SGD": (None, None), "HALP, 8 bits": (100, 8), "HALP, 4 bits": (100, 4)}
    for name, options in variants.items():
        link = tw.MemoryTransport(4)
        with ThreadPoolExecutor(4) as pool:
            gaps = [
                pool.submit(replica, r, 4, *options, transport=link.endpoint(r)) for r in range(4)
            ]
        print(f"{name:14} {gaps[0].result():.0e}")
