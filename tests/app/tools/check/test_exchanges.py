"""What ``thinwire check`` finds of exchanges and of optimizers, right ones and wrong ones."""

from __future__ import annotations

import copy
import dataclasses
from typing import Any

import pytest
import torch

import thinwire as tw
from tests.blocks import PLUGINS
from thinwire.app.config import plugins
from thinwire.app.tools.check.suite import examine
from thinwire.data_parallel.exchanges.peers import Round
from thinwire.exchange import Outcome, Sparse, Steps
from thinwire.optim import sgd

pytestmark = pytest.mark.usefixtures("registry")


def statuses(spec: str) -> dict[str, str]:
    return {result.requirement: result.status for result in examine(spec).results}


@pytest.mark.long_except("lion-lion*", "*-local(*")
@pytest.mark.parametrize(
    ("own", "spec", "left_out"),
    [
        ("ring", "ring(int4)", {"agree", "absent"}),
        (None, "powersgd:2,iters=2", {"closer"}),
        (None, "liec(int4,every=3)", {"agree", "closer"}),
        (None, "local(int8,every=3,lr=1,momentum=0)", set()),
        (None, "local(gossip(int8),every=2)", set()),
        ("lion", "lion(betas=0.8/0.9)", {"replicas"}),
        (None, "quantized-adam(int8,warmup=3)", set()),
    ],
)
def test_right_ones_do_all_that_is_asked(own: str | None, spec: str, left_out: set[str]) -> None:
    if own is not None:
        plugins.load(PLUGINS / f"{own}.py")
    found = statuses(spec)
    assert {name for name, status in found.items() if status == "not applicable"} == left_out
    assert "failed" not in found.values()


def wrong(change: Any) -> set[str]:
    """The requirements that a sparse all-gather fails whose outcome is changed."""

    @tw.register_exchange("wrong")
    @dataclasses.dataclass(frozen=True)
    class Wrong(Sparse):
        def __str__(self) -> str:
            return f"wrong({self.codec})"

        def averaging(self, *arguments: Any) -> Any:
            made = super().averaging(*arguments)
            average = made.average

            def changed(tensors: Any, call: Any) -> Steps:
                outcome = yield from average(tensors, call)
                return change(made, outcome, tensors)

            made.average = changed  # type: ignore[method-assign]
            return made

    return {name for name, status in statuses("wrong(int8)").items() if status == "failed"}


def test_a_sum_is_no_mean() -> None:
    def summed(made: Any, found: Outcome, tensors: Any) -> Outcome:
        return found._replace(means=found.means and [3 * x for x in found.means])

    assert wrong(summed) == {"mean"}


@pytest.mark.long
def test_ranks_that_differ_in_the_last_bit_do_not_agree() -> None:
    def apart(made: Any, found: Outcome, tensors: Any) -> Outcome:
        more = 1 + 1e-6 * made.peers.rank
        return found._replace(means=found.means and [more * x for x in found.means])

    assert wrong(apart) == {"agree", "replicas"}


@pytest.mark.long
def test_a_gradient_is_not_to_be_changed() -> None:
    def changed(made: Any, found: Outcome, tensors: Any) -> Outcome:
        for tensor in tensors:
            if tensor is not None:
                tensor.zero_()
        return found

    assert "input" in wrong(changed)


def test_an_optimizer_has_to_heed_the_rate_and_keep_its_state_by_parameter() -> None:
    @tw.register_optimizer("deaf")
    class Deaf(torch.optim.Optimizer):
        def __init__(self, params: Any, lr: float) -> None:
            super().__init__(params, {"lr": lr})
            self.rate, self.steps = lr, 0

        @torch.no_grad()
        def step(self, closure: Any = None) -> None:  # type: ignore[override]
            self.steps += 1  # in no checkpoint
            for parameter in (p for group in self.param_groups for p in group["params"]):
                if parameter.grad is not None:
                    parameter.sub_(self.rate / self.steps**0.5 * parameter.grad)

    found = statuses("deaf")
    assert {name for name, status in found.items() if status == "failed"} == {"rate", "state"}


def test_an_optimizer_that_does_not_learn_is_found() -> None:
    tw.register_optimizer("still")(lambda params, lr: sgd(params, 0 * lr))
    (result,) = [one for one in examine("still").results if one.status == "failed"]
    assert result.requirement == "learns"
    assert "of the first losses are left" in (result.found or "")


def test_a_message_larger_than_its_round_is_a_fault_with_both_sizes() -> None:
    @tw.register_exchange("narrow")
    @dataclasses.dataclass(frozen=True)
    class Narrow(Sparse):
        def averaging(self, *arguments: Any) -> Any:
            made = super().averaging(*arguments)
            made.peers = copy.copy(made.peers)
            made.peers.round = lambda n, bucket, most: Round(made.peers, n, bucket, [9] * len(most))
            return made

    faults = {result.found for result in examine("narrow(int8)").results if result.found}
    assert any("payload bytes, of which the round names 9 at most" in fault for fault in faults)
