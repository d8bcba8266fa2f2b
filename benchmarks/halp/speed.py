"""The time of HALP, a native SVRG and scikit-learn's saga to one distance from the optimum.

The features are multiples of 1/32 that fit 8 bits, as in the paper, so all solve the same problem.
HALP and SVRG each get the best of the same step sizes and periods. Distances are measured between
periods; the time of saga is interpolated between two fits.
"""

from __future__ import annotations

import ctypes
import itertools
import math
import subprocess
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import numpy as np
import torch
from sklearn.linear_model import LogisticRegression, Ridge
from torch import Tensor

from thinwire.native import linear_kernels
from thinwire.optim.linear import HALPClassifier, HALPRegressor
from thinwire.optim.linear.solver import Features, Solver

COUNT, WIDTH, UNIT = 1 << 17, 1024, 1 / 32  # 134 MB in 8 bits
DISTANCE = 1e-4  # relative to the optimum's norm; float32 reaches little more
PENALTY = 1.0  # alpha, and the inverse of C
SETTINGS = list(itertools.product((0.05, 0.1, 0.2), (0.25, 0.5, 1.0)))  # step sizes and periods
Method = Callable[[float, float], Iterator[Tensor]]


class Problem:
    """Normal features whose deviations differ by a factor of two, and noisy targets."""

    def __init__(self, logistic: bool) -> None:
        draw, self.logistic = torch.Generator().manual_seed(0), logistic
        x = torch.randn(COUNT, WIDTH, generator=draw).mul_(torch.linspace(0.5, 1, WIDTH) / UNIT)
        self.codes = x.round_().clamp_(-127, 127).to(torch.int8)
        self.x = self.codes.double().mul_(UNIT)
        margins = self.x @ torch.randn(WIDTH, generator=draw).double() / math.sqrt(WIDTH)
        self.y = margins + torch.randn(COUNT, generator=draw)
        if logistic:
            self.y = torch.bernoulli(margins.sigmoid(), generator=draw)
        exact = self.reference(solver="newton-cholesky" if logistic else "cholesky", tol=1e-9)
        self.best = torch.from_numpy(exact.fit(self.x.numpy(), self.y.numpy()).coef_).flatten()

    def reference(self, **options: object) -> LogisticRegression | Ridge:
        if self.logistic:
            return LogisticRegression(C=1 / PENALTY, fit_intercept=False, **options)
        return Ridge(PENALTY, fit_intercept=False, **options)

    def distance(self, w: Tensor | np.ndarray) -> float:
        return float((torch.as_tensor(w).flatten() - self.best).norm() / self.best.norm())


def halp(problem: Problem, step_size: float, period: float) -> Iterator[Tensor]:
    features = Features(problem.codes, PENALTY / UNIT**2 / COUNT, intercept=False)
    solver = Solver(features, problem.y, problem.logistic, step_size, period, seed=0)
    for _ in solver.periods():
        yield solver.weights[:-1] / UNIT


def svrg(
    problem: Problem, kernel: Callable, x: Tensor, step_size: float, period: float
) -> Iterator[Tensor]:
    """The rival is given its largest norm for free, from the 8-bit features."""
    largest = float(linear_kernels.products(problem.codes, None).max()) * UNIT**2
    rate = step_size / (largest / 4 if problem.logistic else largest)
    w, draw = torch.zeros(WIDTH, dtype=x.dtype), torch.Generator().manual_seed(0)
    sizes = COUNT, WIDTH, problem.logistic, PENALTY / COUNT, rate
    while True:
        rows = torch.randint(COUNT, (round(period * COUNT),), generator=draw)
        order = rows.data_ptr(), len(rows)
        kernel(x.itemsize, x.data_ptr(), problem.y.data_ptr(), *sizes, *order, w.data_ptr())
        yield w


def compiled() -> Callable:
    with tempfile.TemporaryDirectory() as folder:
        flags = "c++ -O3 -march=native -ffast-math -funroll-loops -shared -fPIC -o"
        source = Path(__file__).with_name("svrg.cpp")
        subprocess.run([*flags.split(), f"{folder}/svrg.so", source], check=True)
        kernel = ctypes.CDLL(f"{folder}/svrg.so").svrg_period
    whole, real = ctypes.c_int64, ctypes.c_double
    kernel.argtypes = [whole] * 6 + [real] * 2 + [whole] * 3
    return kernel


def timed(problem: Problem, periods: Iterator[Tensor], most: float) -> tuple[float, int]:
    """The seconds and periods to the distance; infinite if it takes more than ``most`` seconds."""
    start = time.perf_counter()
    for done, w in enumerate(periods, 1):
        if (seconds := time.perf_counter() - start) > most:
            break
        if problem.distance(w) <= DISTANCE:
            return seconds, done
    return math.inf, 0


def tuned(problem: Problem, method: Method) -> tuple[float, int, tuple[float, float]]:
    """The best of two turns through all settings, since other work can only slow a run down."""
    best = 20.0, 0, SETTINGS[0]
    for setting in SETTINGS * 2:
        best = min(best, (*timed(problem, method(*setting), best[0]), setting))
    return best


def fitted(problem: Problem, make: Callable, iterations: int) -> tuple[float, int]:
    """The time of a ``fit`` of the float64 features to the distance.

    It is interpolated between a run that falls short and one with twice as many iterations.
    """
    before = 0.0, 0, 0.0
    while True:
        start, model = time.perf_counter(), make(max_iter=iterations, tol=0, random_state=0)
        with warnings.catch_warnings(action="ignore"):
            model.fit(problem.x.numpy(), problem.y.numpy())
        now = time.perf_counter() - start, iterations, math.log(problem.distance(model.coef_))
        if now[2] <= math.log(DISTANCE):
            share = (math.log(DISTANCE) - before[2]) / (now[2] - before[2])
            seconds, count, _ = (a + share * (b - a) for a, b in zip(before, now, strict=True))
            return seconds, math.ceil(count)
        before, iterations = now, 2 * iterations


def speed() -> None:
    kernel = compiled()
    for logistic in (False, True):
        problem = Problem(logistic)
        single = problem.x.float()
        methods: dict[str, Method] = {
            "HALP, 8-bit features": partial(halp, problem),
            "SVRG, float32": partial(svrg, problem, kernel, single),
            "SVRG, float64": partial(svrg, problem, kernel, problem.x),
        }
        rows = {name: tuned(problem, method) for name, method in methods.items()}
        ours, _, (step_size, period) = rows["HALP, 8-bit features"]
        estimator = HALPClassifier if logistic else HALPRegressor
        make = partial(estimator, fit_intercept=False, step_size=step_size, period=period)
        rows["HALP, from float64"] = *fitted(problem, make, 4), (step_size, period)
        saga = partial(problem.reference, solver="saga")
        rows["saga, float64"] = *fitted(problem, saga, 10), None
        print("logistic regression" if logistic else "least squares")
        for name, (seconds, periods, setting) in rows.items():
            chosen = "step size {}, period {}".format(*setting) if setting else ""
            print(
                f"  {name:22} {seconds:6.2f} s {seconds / ours:5.1f} times HALP's, "
                f"{periods:2} periods, {chosen}",
                flush=True,
            )
