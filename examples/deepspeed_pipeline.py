"""DeepSpeed's pipeline engine trains a small GPT, and what its stages exchange is compressed.

    pip install deepspeed
    DS_ACCELERATOR=cpu torchrun --nproc-per-node 2 examples/deepspeed_pipeline.py

Each process is one stage. To compress your own pipeline, copy ``compress_deepspeed`` and call it
after ``deepspeed.initialize``. The rest is an ordinary DeepSpeed script.
"""

import argparse

import deepspeed
import torch
import torch.distributed as dist
from deepspeed.pipe import LayerSpec, PipelineModule
from deepspeed.runtime.pipe import p2p
from torch import nn

import thinwire as tw

SAMPLES = 128
LENGTH = 32
WIDTH = 128
VOCABULARY = 64
BLOCKS = 2
MICRO_BATCH_SIZE = 4
MICRO_BATCHES = 4


def compress_deepspeed(engine, **options) -> tw.Links:
    """Compress the activations and gradients that the stages of a ``PipelineEngine`` exchange.

    All ranks must call this. The all-reduces of replicas and of tied weights stay uncompressed.
    With tensor parallelism, set ``pipe_partitioned`` and ``grad_partitioned`` to false in the
    section ``pipeline`` of DeepSpeed's configuration. Otherwise it flattens each micro-batch, and
    the links can't find the samples in it.

    Args:
        engine: The engine that ``deepspeed.initialize`` has returned for a ``PipelineModule``.
        options: The options of ``tw.Links``, such as ``forward`` and ``backward``.

    Returns:
        The links. Close them after the last step.
    """
    links = tw.Links(engine.grid.get_pipe_parallel_group(), **options)

    def send(tensor, stage):
        # DeepSpeed copies what it receives, so the links would have to search for its gradient.
        kind = "gradient" if stage < engine.stage_id else None
        links.send(tensor, engine.grid.stage_to_global(stage), kind=kind)

    def recv(tensor, stage):
        links.recv(tensor, engine.grid.stage_to_global(stage))

    def see_inputs(module, args):
        # The links recognize a sample by its input, and then send only what has changed.
        links.see(args[0])

    # The engine has no hook for its traffic, but all of it passes through these two functions.
    # They are global, so this works for only one pipeline engine in a process.
    p2p.send = send
    p2p.recv = recv
    if engine.is_first_stage():
        engine.module.register_forward_pre_hook(see_inputs)
    return links


class Embedding(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, WIDTH)
        self.positions = nn.Embedding(LENGTH, WIDTH)

    def forward(self, tokens):
        return self.tokens(tokens) + self.positions.weight


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.TransformerEncoderLayer(
            WIDTH, 4, 2 * WIDTH, dropout=0.0, batch_first=True, norm_first=True
        )

    def forward(self, hidden):
        mask = nn.Transformer.generate_square_subsequent_mask(LENGTH, hidden.device)
        return self.layer(hidden, mask, is_causal=True)


def compute_loss(logits, targets):
    return nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


def start_deepspeed() -> None:
    # On CPUs, DeepSpeed would first compile an all-reduce in shared memory, which is not needed.
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    deepspeed.init_distributed()


def build_engine(layers: list[LayerSpec], stages: int):
    torch.manual_seed(0)
    model = PipelineModule(layers, stages, loss_fn=compute_loss)
    config = {
        "train_micro_batch_size_per_gpu": MICRO_BATCH_SIZE,
        "gradient_accumulation_steps": MICRO_BATCHES,
        "gradient_clipping": 1.0,
    }
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
    return engine


def generate_text() -> torch.Tensor:
    """Return rows of tokens that count upwards in random steps of 1 to 4, which can be learned."""
    generator = torch.Generator().manual_seed(0)
    steps = torch.randint(1, 5, (SAMPLES, LENGTH + 1), generator=generator)
    return steps.cumsum(1) % VOCABULARY


def train_epoch(engine, text: torch.Tensor, epoch: int) -> float:
    """Train on each row once, and return the mean loss."""
    # The first and the last stage both read the data, so they must shuffle it alike.
    order = torch.randperm(len(text), generator=torch.Generator().manual_seed(epoch))
    micro_batches = ((rows[:, :-1], rows[:, 1:]) for rows in text[order].split(MICRO_BATCH_SIZE))
    steps = len(text) // (MICRO_BATCH_SIZE * MICRO_BATCHES)
    losses = [engine.train_batch(micro_batches).item() for _ in range(steps)]
    return sum(losses) / steps


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--epochs", type=int, default=4)
    parser.add_argument("--uncompressed", action="store_true", help="leave thinwire out")
    arguments = parser.parse_args()

    start_deepspeed()
    layers = [
        LayerSpec(Embedding),
        *(LayerSpec(Block) for _ in range(BLOCKS)),
        LayerSpec(nn.LayerNorm, WIDTH),
        LayerSpec(nn.Linear, WIDTH, VOCABULARY),
    ]
    engine = build_engine(layers, dist.get_world_size())
    links = None if arguments.uncompressed else compress_deepspeed(engine)

    text = generate_text()
    for epoch in range(arguments.epochs):
        loss = train_epoch(engine, text, epoch)
        if dist.get_rank() == 0:
            print(f"epoch {epoch + 1}  loss {loss:.4f}", flush=True)

    if links is not None:
        # Each rank counts only what it has sent itself.
        report = links.report()
        totals = torch.tensor([report["sent_bytes"], report["uncompressed_bytes"]])
        totals = totals.to(engine.device)
        dist.all_reduce(totals)
        if dist.get_rank() == 0:
            print(f"the stages have sent {totals[0] / totals[1]:.1%} of the uncompressed bytes")
        links.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
