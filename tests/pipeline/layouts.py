"""One small model that hands its activations over in several layouts."""

import torch
from torch import nn

import thinwire as tw

VOCAB, WIDTH, LENGTH, ROWS, MICROBATCHES = 20, 64, 8, 3, 2
SAMPLES = torch.randint(1, VOCAB, (12, LENGTH), generator=torch.Generator().manual_seed(0))

#: By name, the way from [rows, positions, width] to a layout, and the way back for some tokens.
LAYOUTS = {
    "rows": (lambda h, x: h, lambda h, x: h),
    "positions": (lambda h, x: h.transpose(0, 1), lambda h, x: h.transpose(0, 1).contiguous()),
    "folded": (lambda h, x: h.flatten(0, 1), lambda h, x: h.view(*x.shape, -1)),
    "one_row": (lambda h, x: h.flatten(0, 1)[None], lambda h, x: h.view(*x.shape, -1)),
    "folded_by_position": (
        lambda h, x: h.transpose(0, 1).flatten(0, 1),
        lambda h, x: h.view(*x.T.shape, -1).transpose(0, 1).contiguous(),
    ),
    "heads": (
        lambda h, x: h.transpose(0, 1).unflatten(2, (4, -1)),
        lambda h, x: h.flatten(2).transpose(0, 1).contiguous(),
    ),
    "unpadded": (
        lambda h, x: h[x != 0],
        lambda h, x: h.new_zeros(*x.shape, WIDTH).index_put((x != 0,), h),
    ),
}


class Stage(nn.Module):
    """A stage that passes the tokens on beside its activation, and keeps what it has received."""

    def __init__(self, index, count, layout):
        super().__init__()
        torch.manual_seed(index)
        self.is_last = index == count - 1
        self.embed = nn.Embedding(VOCAB, WIDTH) if index == 0 else None
        self.linear = nn.Linear(WIDTH, VOCAB if self.is_last else WIDTH)
        self.arrange, self.restore = LAYOUTS[layout]
        self.received = []

    def forward(self, *inputs):
        tokens = inputs[-1]
        if self.embed is None:
            self.received.append(inputs[0].detach())
            hidden = self.restore(inputs[0], tokens)
        else:
            hidden = self.embed(tokens)
        hidden = self.linear(hidden)
        return hidden if self.is_last else (self.arrange(hidden.tanh(), tokens), tokens)


def make_stages(layout, count=2, rows=ROWS, device="cpu", only=None):
    """Return the stages of the model, or ``only`` that of one rank."""
    examples = (SAMPLES[:rows],)
    stages = []
    for index in range(count):
        module = Stage(index, count, layout)
        outputs = module(*examples)
        module.received.clear()
        if only in (None, index):
            module.to(device)
            stages.append(tw.PipelineStage(module, index, count, device, examples, outputs))
        examples = outputs
    return stages


def make_pipeline(stages, plan=("delta(int4)", "int8"), schedule="LoopedBFS", **options):
    """Return a pipeline, which is in one process if it is given all stages."""
    if len(stages) == stages[0].num_stages:
        options["transport"] = tw.MemoryTransport()
    built = tw.build_schedule(schedule, stages, MICROBATCHES, tw.TokenLoss())
    return tw.Pipeline(built, stages, tw.Plan(*plan), deadline=20, **options)


def take_step(pipeline, ids, length=LENGTH, padded=False, **options):
    """Train on the samples ``ids``, and return the step's result."""
    ids = torch.tensor(ids)
    tokens = SAMPLES[ids, :length]
    target = tokens.roll(1, 1)
    if padded:
        options["lengths"] = length - ids % 4
        is_padding = torch.arange(length) >= options["lengths"][:, None]
        tokens[is_padding] = 0
        target[is_padding] = -100
    if pipeline.required_context:
        options["context"] = {"token": tokens, "target": target}
    result = pipeline.step(tokens, target=target, sample_ids=ids, **options)
    with torch.no_grad():
        for stage in pipeline.stages:
            for parameter in stage.submod.parameters():
                if parameter.grad is not None:
                    parameter -= 0.1 * parameter.grad
                    parameter.grad = None
    return result


def train(pipeline, **options):
    """Return the losses of three epochs in different orders, of which one has a smaller batch."""
    orders = [0, 1, 2, 3, 4, 5], [4, 2, 5, 0, 3, 1], [3, 0, 5]
    return [take_step(pipeline, ids, **options).loss for ids in orders]
