"""A tied embedding that the last stage owns, and of which the others borrow a step's rows."""

from __future__ import annotations

import copy
import dataclasses
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

import thinwire as tw
from tests.distributed.pool import Pool
from tests.distributed.setup import DIM, LENGTH, Block
from thinwire.pipeline import tied_rows

VOCAB, PAD, CLIP = 300, 5, 0.3
BATCHES = 8, 8, 6  # The last one does not divide into four micro-batches.


class Piece(nn.Module):
    """A block, after a scaled embedding if it is the first, or before a head with a bias."""

    def __init__(self, index: int, count: int, table: nn.Parameter) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCAB, DIM, PAD) if index == 0 else None
        self.block = Block(DIM)
        self.head = nn.Linear(DIM, VOCAB) if index == count - 1 else None
        for layer in filter(None, (self.embedding, self.head)):
            layer.weight = table
        self.shift = 0

    def forward(self, x: Tensor) -> Tensor:
        if self.embedding is not None:
            x = self.embedding((x + self.shift) % VOCAB) * DIM**0.5
        x = self.block(x)
        return x if self.head is None else self.head(x)


@dataclasses.dataclass(frozen=True)
class Case:
    schedule: str = "Ahead1F1B"
    stages: int = 2
    plan: tuple[str, str] = ("raw", "raw")
    loss_scale: float | None = None
    device: str = "cpu"


def build_pieces(count: int, device: str = "cpu") -> tuple[nn.Sequential, nn.Parameter]:
    torch.manual_seed(5)
    table = nn.Parameter(0.1 * torch.randn(VOCAB, DIM).to(device))
    pieces = nn.Sequential(*(Piece(index, count, table) for index in range(count)))
    return pieces.to(device), table


def draw_batch(step: int) -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(step)
    tokens = torch.randint(VOCAB // 2, (BATCHES[step], LENGTH + 1), generator=generator)
    tokens[::2, 3] = PAD
    return tokens[:, :-1].contiguous(), tokens[:, 1:].contiguous()


def build_optimizer(module: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(module.parameters(), lr=0.3, momentum=0.9, weight_decay=0.05)


class Rank:
    """The stages of one rank in a pipeline with four micro-batches."""

    def __init__(self, rank: int, world_size: int, case: Case) -> None:
        pieces, self.table = build_pieces(case.stages, case.device)
        indices = tw.stages_of_rank(case.schedule, rank, world_size, case.stages)
        hidden = torch.empty(2, LENGTH, DIM, device="meta", requires_grad=True)
        tokens = torch.empty(2, LENGTH, dtype=torch.int64, device="meta")
        logits = torch.empty(2, LENGTH, VOCAB, device="meta", requires_grad=True)
        crossing = [tokens, *[hidden] * (case.stages - 1), logits]
        stages = [
            tw.PipelineStage(pieces[k], k, case.stages, case.device, *crossing[k : k + 2])
            for k in indices
        ]
        self.modules: Any = nn.ModuleList(pieces[index] for index in indices)
        holds = not {0, case.stages - 1}.isdisjoint(indices)
        self.pipeline = tw.Pipeline(
            tw.build_schedule(case.schedule, stages, 4, tw.TokenLoss()),
            stages,
            tw.Plan(*case.plan),
            max_grad_norm=CLIP,
            deadline=20,
            tied={"table": self.table} if holds else {},
            tied_rows="table",
        )
        self.optimizer = build_optimizer(self.modules)
        self.loss_scale = case.loss_scale

    def step(self, number: int) -> tw.StepResult:
        x, y = draw_batch(number)
        result = self.pipeline.step(x, target=y, loss_scale=self.loss_scale)
        if not result.overflow:
            self.optimizer.step()
        self.optimizer.zero_grad()
        return result


def train(rank: int, world_size: int, case: Case) -> dict[str, Any]:
    own = Rank(rank, world_size, case)
    results = [own.step(number) for number in range(len(BATCHES))]
    x, y = draw_batch(0)
    exact = own.pipeline.eval(x + VOCAB // 2, target=y, codec=False)  # of other tokens
    return {
        "losses": [result.loss for result in results],
        "norms": [result.grad_norm for result in results],
        "evaluated": exact.loss,
        "table": own.table.detach().cpu(),
        "has_state": own.table in own.optimizer.state,
        "links": {link["direction"]: link for link in own.pipeline.link_reports()},
    }


def train_in_one_process(count: int) -> dict[str, Any]:
    model, table = build_pieces(count)
    optimizer = build_optimizer(model)
    losses, norms = [], []
    for number in range(len(BATCHES)):
        x, y = draw_batch(number)
        loss = functional.cross_entropy(model(x).flatten(0, 1), y.flatten())
        loss.backward()
        losses.append(loss.item())
        norms.append(nn.utils.clip_grad_norm_(model.parameters(), CLIP).item())
        optimizer.step()
        optimizer.zero_grad()
    x, y = draw_batch(0)
    logits = model(x + VOCAB // 2).flatten(0, 1)
    evaluated = functional.cross_entropy(logits, y.flatten()).item()
    return {"losses": losses, "norms": norms, "evaluated": evaluated, "table": table.detach()}


def assert_is_the_tied_model(found: dict[str, Any], stages: int, tolerance: float = 1e-5) -> None:
    expected = train_in_one_process(stages)
    assert min(expected["norms"]) > CLIP
    for name in ("losses", "norms", "evaluated"):
        assert found[name] == pytest.approx(expected[name], rel=tolerance), name
    assert torch.allclose(found["table"], expected["table"], atol=tolerance / 10)


@pytest.mark.parametrize(
    ("case", "ranks"),
    [
        (Case(), 2),
        *(
            pytest.param(case, ranks, marks=pytest.mark.long)
            for case, ranks in [
                (Case(loss_scale=1024.0), 2),
                (Case("Ahead1F1B", 3), 3),
                (Case("1F1B", 4), 4),
                (Case("GPipe", 3), 3),
                (Case("Interleaved1F1B", 4), 2),
                (Case("LoopedBFS", 4), 2),
                (Case("InterleavedZeroBubble", 4), 2),
            ]
        ),
    ],
    ids=str,
)
def test_over_raw_links_the_result_is_that_of_the_tied_model(
    pool: Pool, case: Case, ranks: int
) -> None:
    first, *_, last = pool.run(train, case, world_size=ranks)
    assert_is_the_tied_model(last, case.stages)
    assert last["has_state"]
    assert not first["has_state"]


@pytest.mark.long
def test_a_rank_with_both_ends_sends_no_rows(pool: Pool) -> None:
    first, _ = pool.run(train, Case("ZBV", 4), world_size=2)
    assert_is_the_tied_model(first, 4)
    assert first["links"].keys() == {"forward", "backward", "control"}


def test_each_used_row_travels_once_a_step_in_each_direction(pool: Pool) -> None:
    _, found = pool.run(train, Case(plan=("int8", "int8")), world_size=2)
    steps = [draw_batch(number)[0].flatten().tolist() for number in range(len(BATCHES))]
    rows = sum(len({0, PAD, *tokens}) for tokens in steps)
    for direction in ("rows", "tied"):
        assert found["links"][direction]["values"] == rows * DIM
        assert found["links"][direction]["codec"] == "int8"
    assert_is_the_tied_model(found, 2, tolerance=0.02)


def overflow(rank: int, world_size: int) -> tuple[list[bool], bool]:
    """Let only the gradient of the borrowed rows overflow, in the first of two steps."""
    own = Rank(rank, world_size, Case(plan=("int8", "int8"), loss_scale=8.0))
    before = own.table.detach().clone()
    factor = torch.inf if rank == 0 else 1.0
    with own.table.register_hook(lambda grad: grad.where(grad == 0, factor * grad)):
        flags = [own.step(0).overflow]
    is_unchanged = torch.equal(own.table, before)
    return [*flags, own.step(0).overflow], is_unchanged


def test_an_overflow_in_the_gradient_of_rows_drops_the_step(pool: Pool) -> None:
    first, last = pool.run(overflow, world_size=2)
    assert first[0] == [True, False]
    assert last == ([True, False], True)


def fail(rank: int, world_size: int, fault: str) -> str:
    """Return the error of a step in which the first rank or the last one misbehaves."""
    own = Rank(rank, world_size, Case())
    own.step(1)
    rows: Any = own.pipeline.tied_rows
    uses = {
        "id": [[VOCAB], [0], [0]],
        "micro-batch": [[1], [0], [4]],
        "twice": [[1, 1], [0, 0], [0, 0]],
        "lines": [[1], [0]],
    }
    send = rows._send
    if fault in uses and rank == 0:
        ids = torch.tensor(uses[fault], dtype=torch.int32)
        rows._send = lambda target, number, _, *more: send(target, number, ids, *more)
    if fault == "shape" and rank == 1:
        rows._send = lambda target, number, x, *more: send(target, number, x[1:], *more)
    if fault == "other rows":
        own.modules[0].shift = VOCAB // 2
    with pytest.raises((tw.LinkError, ValueError)) as caught:
        own.step(0)
    return str(caught.value)


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "text"),
    [
        ("id", "does not exist"),
        ("micro-batch", "does not exist"),
        ("twice", "named twice"),
        ("lines", "no list of rows"),
        ("shape", "was expected"),
        ("other rows", "whose ids are not among the inputs"),
    ],
)
def test_a_fault_ends_the_step_on_all_ranks_with_its_reason(
    pool: Pool, fault: str, text: str
) -> None:
    for error in pool.run(fail, fault, world_size=2):
        assert text in error


def call_between_steps(rank: int, world_size: int, device: str = "cpu") -> Tensor:
    """Return this rank's rows of some tokens, after the first stage has been called on them."""
    own = Rank(rank, world_size, Case(plan=("int8", "int8"), device=device))
    own.step(0)
    rows = own.pipeline.tied_rows
    assert isinstance(rows, tied_rows.TiedRows)
    tokens = torch.tensor([[VOCAB - 1, 7, VOCAB - 1]])
    with rows.generating():
        if rank == 0:
            own.modules[0](tokens.to(device))
    seen = own.table.detach().cpu()[tokens]
    own.step(1)
    return seen


def test_generation_gets_the_exact_rows_of_its_tokens(pool: Pool) -> None:
    first, last = pool.run(call_between_steps, world_size=2)
    assert torch.equal(first, last)


def masked_step(rank: int, world_size: int) -> tuple[Tensor | None, Tensor]:
    """Return the gradient of BERT's tied decoder in stages, and in transformers."""
    import transformers

    torch.manual_seed(0)
    sizes: Any = {"hidden_size": 16, "num_attention_heads": 2, "intermediate_size": 16}
    config = transformers.BertConfig(vocab_size=VOCAB, num_hidden_layers=2, **sizes)
    model = transformers.BertForMaskedLM(config).eval()
    whole: Any = copy.deepcopy(model)
    x, y = draw_batch(0)
    y[:, ::2] = -100
    whole(x, labels=y).loss.backward()
    module = tw.split(model, 2)[rank]
    stages = [module.on_pipeline(x[:2])]
    schedule = tw.build_schedule("1F1B", stages, 4, tw.TokenLoss())
    name = "bert.embeddings.word_embeddings.weight"
    tw.Pipeline(schedule, stages, tw.Plan("raw", "raw"), tied_rows=name).step(x, target=y)
    return module.tied[name].grad, whole.get_parameter(name).grad


@pytest.mark.long
def test_a_masked_language_model_has_the_gradient_of_transformers(pool: Pool) -> None:
    first, (found, expected) = pool.run(masked_step, world_size=2)
    assert first[0] is None
    assert torch.allclose(found, expected, atol=1e-6)
