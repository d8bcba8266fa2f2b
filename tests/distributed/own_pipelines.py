"""An ordinary script of ``torch.distributed.pipelining``, which knows nothing of thinwire."""

import dataclasses
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import pipelining
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import schedules
from torch.distributed.tensor import DTensor, Shard, parallel

import thinwire as tw
from thinwire.pipeline.drop_in import neighbours

WIDTH = 64
POSITIONS = 16
VOCABULARY = 50
SAMPLES = 16
BATCH = 8
MICROBATCHES = 4
RAW = {"forward": "raw", "backward": "raw"}
SINGLE = ("GPipe", "1F1B")
V_SHAPED = ("ZBVZeroBubble", "DualPipeV")
#: All that this release of torch offers.
SCHEDULES = sorted(
    name.removeprefix("Schedule") for name in schedules.__all__ if name.startswith("Schedule")
)
#: How the stages hand over [rows, positions, width], and how they get it back.
LAYOUTS = {
    "rows": (lambda x: x, lambda x: x),
    "positions": (lambda x: x.transpose(0, 1).contiguous(), lambda x: x.transpose(0, 1)),
    "tokens": (lambda x: x.flatten(0, 1), lambda x: x.view(-1, POSITIONS, WIDTH)),
}


@dataclasses.dataclass(frozen=True)
class Script:
    schedule: str = "1F1B"
    epochs: int = 2
    layout: str = "rows"
    has_mask: bool = False
    is_frozen: bool = False
    is_traced: bool = False
    accumulates: bool = False
    evaluates: bool = False
    scales_loss: bool = False
    parallelism: str | None = None
    device: str = "cpu"


class Part(nn.Module):
    """A stage with one MLP. With a mask, which it hands on first, it also attends."""

    def __init__(self, index, count, script):
        super().__init__()
        torch.manual_seed(index)
        self.script = script
        self.embed = nn.Embedding(VOCABULARY, WIDTH) if index == 0 else None
        self.up = nn.Linear(WIDTH, WIDTH)
        self.down = nn.Linear(WIDTH, WIDTH)
        self.head = nn.Linear(WIDTH, VOCABULARY) if index == count - 1 else None
        self.requires_grad_(index > 0 or not script.is_frozen)

    def forward(self, *inputs):
        hand_over, take_over = LAYOUTS[self.script.layout]
        *mask, x = inputs
        x = take_over(x) if self.embed is None else self.embed(x)
        if self.script.has_mask:
            mask = mask or [torch.full((len(x), POSITIONS, POSITIONS), -1e9).triu(1).to(x.device)]
            x = x + (x @ x.mT / WIDTH + mask[0]).softmax(-1) @ x
        x = self.down(self.up(x).tanh()).clone()  # torch can't split the backward pass of a view.
        if self.head is not None:
            return self.head(x)
        return (*mask, hand_over(x)) if mask else hand_over(x)


class Skipping(nn.Module):
    """A model to trace, whose last stage also takes the output of the first."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Embedding(VOCABULARY, WIDTH)
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(3))
        self.head = nn.Linear(WIDTH, VOCABULARY)

    def forward(self, tokens):
        x = self.embed(tokens)
        skipped = x.sin()
        x = self.layers[0](x)
        pipelining.pipe_split()
        x = self.layers[1](x.tanh())
        pipelining.pipe_split()
        return self.head(self.layers[2](x.tanh()) + skipped)


def compute_loss(logits, target, scale=1.0):
    return nn.functional.cross_entropy(logits.flatten(0, 1).float(), target.flatten()) * scale


def list_batches(epoch):
    """Return the same samples in another order for each epoch, as inputs and targets."""
    text = torch.randint(VOCABULARY, (SAMPLES, POSITIONS + 1), generator=torch.manual_seed(0))
    order = torch.randperm(SAMPLES, generator=torch.manual_seed(epoch))
    return [(rows[:, :-1], rows[:, 1:]) for rows in text[order].split(BATCH)]


def build_stages(script, mesh):
    group = None if mesh is None else mesh["stages"].get_group()
    rank = dist.get_rank(group)
    ranks = dist.get_world_size(group)
    device = torch.device(script.device)
    if script.is_traced:
        example = list_batches(0)[0][0][: BATCH // MICROBATCHES]
        return [pipelining.pipeline(Skipping(), (example,)).build_stage(rank, device)]
    count = ranks if script.schedule in SINGLE else 2 * ranks
    indices = [rank, count - 1 - rank] if script.schedule in V_SHAPED else range(rank, count, ranks)
    stages = []
    for index in indices:
        module = Part(index, count, script).to(device)
        options = {}
        if script.parallelism == "FSDP2":
            fully_shard(module, mesh=mesh["inner"])
        elif script.parallelism == "tensor":
            # A DTensor crosses the link, with half of the positions on each rank.
            down = parallel.RowwiseParallel(output_layouts=Shard(1), use_local_output=False)
            plan = {"up": parallel.ColwiseParallel()}
            plan["down"] = parallel.RowwiseParallel() if index == count - 1 else down
            parallel.parallelize_module(module, mesh["inner"], plan)
            options["get_mesh"] = lambda *_: mesh["inner"]
        stages.append(
            pipelining.PipelineStage(module, index, count, device, group=group, **options)
        )
    return stages


def build_schedule(script, stages):
    kind = getattr(schedules, f"Schedule{script.schedule}")
    return kind(stages[0] if script.schedule in SINGLE else stages, MICROBATCHES, compute_loss)


def place_on_host(name):
    """Make the links that are created inside the block see this name as their machine's."""
    return mock.patch.object(neighbours, "describe_own_host", return_value=name)


def get_weights(module):
    return [(p.to_local() if isinstance(p, DTensor) else p).tolist() for p in module.parameters()]


class Training:
    """The objects of a script, which has the one line unless ``options`` is None."""

    def __init__(self, script, options):
        mesh = None
        if script.parallelism:
            mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("stages", "inner"))
        self.script = script
        self.stages = build_stages(script, mesh)
        self.schedule = build_schedule(script, self.stages)
        self.links = None if options is None else tw.compress_pipeline(self.schedule, **options)
        self.model = nn.ModuleList(stage.submod for stage in self.stages)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.5, foreach=False)
        self.losses = []
        self.outputs = []
        self.reports = []
        self.scale = 2.0**24 if script.scales_loss else 1.0
        self.overflows = 0

    def call(self, function, batch, **options):
        tokens, target = (x.contiguous().to(self.script.device) for x in batch)
        inputs = [tokens] if self.stages[0].is_first else []
        losses = []
        with torch.autocast("cpu", torch.float16, enabled=self.script.scales_loss):
            output = function(*inputs, target=target, losses=losses, **options)
        self.losses += [loss.item() for loss in losses]
        self.outputs += [] if output is None else [output.float().sum().item()]

    def has_overflowed(self):
        gradients = [p.grad for p in self.model.parameters()]
        is_finite = torch.tensor(all(grad.isfinite().all() for grad in gradients)).int()
        dist.all_reduce(is_finite, dist.ReduceOp.MIN)
        for grad in gradients:
            grad /= self.scale
        return not is_finite

    def train_epoch(self, epoch):
        for number, batch in enumerate(list_batches(epoch)):
            self.call(self.schedule.step, batch, loss_kwargs={"scale": self.scale})
            if self.script.accumulates and number == 0:
                continue
            if self.script.scales_loss and self.has_overflowed():
                self.scale /= 256
                self.overflows += 1
            else:
                self.optimizer.step()
            self.optimizer.zero_grad()
        if self.links is not None:
            self.reports.append(self.links.report())
        if self.script.evaluates:
            with torch.no_grad():
                self.call(self.schedule.eval, list_batches(99)[0])

    def summarize(self):
        names = ("losses", "outputs", "reports", "overflows")
        return {"weights": get_weights(self.model)} | {name: getattr(self, name) for name in names}


def train(rank, world, script, *all_options):
    """Return what a script comes to with each of these arguments of ``compress_pipeline``."""
    results = []
    for options in all_options:
        training = Training(script, options)
        for epoch in range(script.epochs):
            training.train_epoch(epoch)
        results.append(training.summarize())
    return results


def simulate(script, stages, options):
    """Return the weights of each stage after the same training in one process."""

    class Whole(nn.ModuleList):
        def forward(self, *inputs):
            for part in self:
                inputs = part(*inputs) if isinstance(inputs, tuple) else part(inputs)
            return inputs

    model = Whole(Part(index, stages, script) for index in range(stages)).to(script.device)
    tw.simulate_links(model, list(model)[:-1], **options)
    optimizer = torch.optim.SGD(model.parameters(), 0.5, foreach=False)
    for epoch in range(script.epochs):
        for batch in list_batches(epoch):
            parts = [x.to(script.device).chunk(MICROBATCHES) for x in batch]
            for tokens, target in zip(*parts, strict=True):
                compute_loss(model(tokens), target).backward()
            for parameter in model.parameters():
                if parameter.grad is not None:
                    parameter.grad /= MICROBATCHES
            optimizer.step()
            optimizer.zero_grad()
    return [get_weights(part) for part in model]
