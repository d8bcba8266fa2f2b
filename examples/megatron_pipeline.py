"""Megatron-Core's schedules train a small GPT, and what its stages exchange is compressed.

    pip install megatron-core
    torchrun --nproc-per-node 2 examples/megatron_pipeline.py               # 1F1B
    torchrun --nproc-per-node 2 examples/megatron_pipeline.py --chunks 2    # interleaved 1F1B

To compress your own pipeline, copy ``compress_megatron`` and call it after you have built the
model. The rest is an ordinary Megatron script, except that ``allow_cpus`` lets it run without GPUs.
"""

import argparse
import contextlib
import os
from functools import partial

import torch
import torch.distributed as dist
from megatron.core import parallel_state, tensor_parallel
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.pipeline_parallel import get_forward_backward_func, p2p_communication
from megatron.core.transformer import TransformerConfig
from megatron.core.utils import unwrap_model

import thinwire as tw

SAMPLES = 128
HELD_OUT = 32
LENGTH = 32
WIDTH = 128
VOCABULARY = 64
MICRO_BATCH_SIZE = 4
MICRO_BATCHES = 4
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


def compress_megatron(model, **options) -> tw.Links:
    """Compress the activations and gradients that Megatron's pipeline schedules exchange.

    All ranks must call this. The collectives of replicas, of tensor parallelism and of tied weights
    stay uncompressed.

    Args:
        model: The list of this rank's chunks of a ``GPTModel``, with or without their wrappers.
        options: The options of ``tw.Links``, such as ``forward`` and ``backward``.

    Returns:
        The links. Close them after the last step.
    """
    links = tw.Links(parallel_state.get_pipeline_model_parallel_group(), **options)

    def isend(tensor, dst, kind):
        # Megatron's layers record a graph even in an evaluation, which would pass for training.
        return links.isend(tensor.detach(), dst, kind=kind)

    def start_transfers(*, prev_pipeline_rank, next_pipeline_rank, group, **tensors):
        # Two ranks may exchange both kinds, so each end must start with the activation.
        starts = {
            "send_next": partial(isend, dst=next_pipeline_rank, kind="activation"),
            "recv_prev": partial(links.irecv, src=prev_pipeline_rank),
            "send_prev": partial(isend, dst=prev_pipeline_rank, kind="gradient"),
            "recv_next": partial(links.irecv, src=next_pipeline_rank),
        }
        requests = {}
        for name, start in starts.items():
            tensor = tensors[f"tensor_{name}"]
            if tensor is not None:
                requests[name] = start(tensor)
        return requests

    def start_batch(**arguments):
        return list(start_transfers(**arguments).values())

    def see_inputs(chunk, args, kwargs):
        # The links recognize a sample by its input, and then send only what has changed.
        if chunk.pre_process:
            links.see(args[0] if args else kwargs["input_ids"])
        else:
            links.see(chunk.decoder.input_tensor)

    # The schedules' traffic passes through these two functions. They are global, so this works
    # for only one pipeline in a process.
    p2p_communication._p2p_ops = start_transfers  # noqa: SLF001
    p2p_communication._batched_p2p_ops = start_batch  # noqa: SLF001
    for chunk in unwrap_model(model):
        chunk.register_forward_pre_hook(see_inputs, with_kwargs=True)
    return links


def allow_cpus() -> None:
    """Replace the calls in which Megatron asks for a GPU. None of this is needed by thinwire."""
    zeros = torch.zeros

    def zeros_on_cpu(*args, **kwargs):
        if kwargs.get("device") == "cuda":
            kwargs["device"] = "cpu"
        return zeros(*args, **kwargs)

    torch.zeros = zeros_on_cpu
    torch.cuda.current_device = lambda: "cpu"
    torch.cuda.synchronize = lambda: None
    torch.cuda.is_current_stream_capturing = lambda: False
    tensor_parallel.get_cuda_rng_tracker().fork = contextlib.nullcontext


def start_megatron(chunks: int) -> None:
    if DEVICE == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
    parallel_state.initialize_model_parallel(
        pipeline_model_parallel_size=dist.get_world_size(),
        virtual_pipeline_model_parallel_size=chunks if chunks > 1 else None,
    )
    torch.manual_seed(0)
    if DEVICE == "cuda":
        tensor_parallel.model_parallel_cuda_manual_seed(0)
    else:
        allow_cpus()


def build_model(**settings) -> list[GPTModel]:
    """Return this rank's chunks of the model, which have one layer each."""
    ranks = parallel_state.get_pipeline_model_parallel_world_size()
    chunks = parallel_state.get_virtual_pipeline_model_parallel_world_size()
    config = TransformerConfig(
        num_layers=ranks * (chunks or 1),
        hidden_size=WIDTH,
        ffn_hidden_size=2 * WIDTH,
        num_attention_heads=4,
        hidden_dropout=0.0,
        attention_dropout=0.0,
        use_cpu_initialization=True,
        pipeline_model_parallel_size=ranks,
        virtual_pipeline_model_parallel_size=chunks,
        pipeline_dtype=torch.float32,
        **settings,
    )
    model = []
    for index in range(chunks) if chunks else [None]:
        chunk = GPTModel(
            config,
            get_gpt_layer_local_spec(),
            VOCABULARY,
            LENGTH,
            pre_process=parallel_state.is_pipeline_first_stage(False, index),
            post_process=parallel_state.is_pipeline_last_stage(False, index),
            vp_stage=index,
        )
        model.append(chunk.to(DEVICE))
    return model


def compute_loss(token_losses):
    loss = token_losses.mean()
    return loss, loss.item()


def forward_step(micro_batches, chunk):
    rows = next(micro_batches).to(DEVICE)
    tokens = rows[:, :-1]
    length = tokens.shape[1]
    positions = torch.arange(length, device=DEVICE).expand_as(tokens)
    mask = torch.ones(1, 1, length, length, dtype=torch.bool, device=DEVICE).triu(1)
    return chunk(tokens, positions, mask, labels=rows[:, 1:]), compute_loss


def run_schedule(model, rows: torch.Tensor) -> float:
    """Run one batch, and return its mean loss on all ranks."""
    micro_batches = rows.split(MICRO_BATCH_SIZE)
    losses = get_forward_backward_func()(
        forward_step_func=forward_step,
        data_iterator=[iter(micro_batches) for _ in model],
        model=model,
        num_microbatches=len(micro_batches),
        seq_length=LENGTH,
        micro_batch_size=MICRO_BATCH_SIZE,
        forward_only=not torch.is_grad_enabled(),
    )
    # Only the last stage has losses.
    total = torch.tensor(losses, device=DEVICE).sum()
    dist.all_reduce(total)
    return total.item() / len(micro_batches)


def generate_text() -> tuple[torch.Tensor, torch.Tensor]:
    """Return training and held-out rows of tokens that count upwards in random steps of 1 to 4."""
    generator = torch.Generator().manual_seed(0)
    steps = torch.randint(1, 5, (SAMPLES + HELD_OUT, LENGTH + 1), generator=generator)
    return (steps.cumsum(1) % VOCABULARY).split(SAMPLES)


def build_optimizer(model) -> torch.optim.Optimizer:
    return torch.optim.AdamW(torch.nn.ModuleList(model).parameters(), 1e-3)


def train_epoch(model, optimizer, text: torch.Tensor, epoch: int) -> float:
    """Train on each row once, and return the mean loss."""
    # All stages read the data, so they must shuffle it alike.
    order = torch.randperm(len(text), generator=torch.Generator().manual_seed(epoch))
    losses = []
    for rows in text[order].split(MICRO_BATCH_SIZE * MICRO_BATCHES):
        losses.append(run_schedule(model, rows))
        optimizer.step()
        optimizer.zero_grad()
    return sum(losses) / len(losses)


@torch.no_grad()  # This also tells the links to leave their cache as it is.
def evaluate(model, text: torch.Tensor) -> float:
    return run_schedule(model, text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--epochs", type=int, default=4)
    parser.add_argument("--chunks", type=int, default=1, help="stages on each rank")
    parser.add_argument("--uncompressed", action="store_true", help="leave thinwire out")
    arguments = parser.parse_args()

    start_megatron(arguments.chunks)
    model = build_model(batch_p2p_comm=arguments.chunks == 1)  # as in Megatron-LM
    optimizer = build_optimizer(model)
    links = None if arguments.uncompressed else compress_megatron(model)

    text, held_out = generate_text()
    for epoch in range(arguments.epochs):
        loss = train_epoch(model, optimizer, text, epoch)
        held_out_loss = evaluate(model, held_out)
        if dist.get_rank() == 0:
            print(f"epoch {epoch + 1}  loss {loss:.4f}  held out {held_out_loss:.4f}", flush=True)

    if links is not None:
        # Each rank counts only what it has sent itself.
        report = links.report()
        totals = torch.tensor([report["sent_bytes"], report["uncompressed_bytes"]], device=DEVICE)
        dist.all_reduce(totals)
        if dist.get_rank() == 0:
            print(f"the stages have sent {totals[0] / totals[1]:.1%} of the uncompressed bytes")
        links.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
