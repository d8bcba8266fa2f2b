"""Loads a tuned model as ``thinwire serve`` does, in one process for each null card.

A job takes the place of the server's requests, and returns the figures of its rank.
"""

import contextlib
import functools
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import torch

import thinwire as tw
from tests.null_cuda import counted_runs, served_jobs
from tests.null_cuda.build import describe_card
from tests.ports import reserve_port
from thinwire.app.config import spelling
from thinwire.app.config.requests import GenerateRequest
from thinwire.app.generate import generate
from thinwire.app.launch import launcher
from thinwire.app.launch.job import Job
from thinwire.app.planning import arithmetic
from thinwire.app.planning.arrange.cards import GPUSpec, parse_cards
from thinwire.app.runs import inference_settings
from thinwire.app.runs.run_info import STAND_IN, RunInfo

TIMEOUT_S = 1800


class Rank(NamedTuple):
    """A rank whose stage is loaded, as its job gets it."""

    generator: tw.TextGenerator
    stage: torch.nn.Module
    context: int | None  # that the stages have agreed on, which only the first one knows
    card: GPUSpec
    folder: Path


def run_job(job, folder, dtype, cards, cuts=None):
    """Serve ``folder/model`` on these cards, and return each rank's figures.

    Args:
        job: A ``partial`` of a function in ``served_jobs``. It fills a dictionary.
        folder: The folder of the model, which also gets the run.
        dtype: The format of the weights.
        cards: The null card of each stage.
        cuts: The setting ``pipeline.cuts``.

    Returns:
        The dictionaries, with ``is_out_of_memory``. They may be incomplete if any rank says so.
    """
    counted_runs.write_texts(folder)
    settings = counted_runs.make_settings(folder, dtype)
    settings |= {"pipeline.stages": len(cards), "nproc": len(cards), "pipeline.cuts": cuts}
    # This run needs no checkpoint, so its adapters keep their first values.
    (folder / "run").mkdir()
    (folder / "run" / spelling.CONFIG_FILE).write_text(spelling.format_toml(settings))
    RunInfo.create(folder / "run", STAND_IN, system="", chats=True)
    (folder / "job.json").write_text(json.dumps([job.func.__name__, job.keywords]))
    port = reserve_port()
    # These are torchrun's variables for one rank on each machine, so no card looks shared.
    group = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": str(len(cards))}
    group |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, "-m", __name__, folder, dtype]
    with contextlib.ExitStack() as cleanup:
        output = cleanup.enter_context((folder / "output").open("w"))
        processes = []
        for rank, card in enumerate(cards):
            variables = os.environ | group | describe_card(card) | {"RANK": str(rank)}
            process = subprocess.Popen(command, env=variables, stdout=output, stderr=output)
            cleanup.callback(process.kill)
            processes.append(process)
        codes = [process.wait(TIMEOUT_S) for process in processes]
    ranks = [json.loads(path.read_text()) for path in sorted(folder.glob("rank-*.json"))]
    printed = (folder / "output").read_text()
    assert len(ranks) == len(cards), printed
    assert not any(codes) or any(rank["is_out_of_memory"] for rank in ranks), printed
    return ranks


def serve_rank(folder, dtype):
    """Load this process's stage, run the job with it, and return the exit code."""
    name, arguments = json.loads((folder / "job.json").read_text())
    job = functools.partial(getattr(served_jobs, name), **arguments)
    (card,) = parse_cards(os.environ["NULL_CUDA_NAME"])
    serve = tw.TextGenerator.serve

    def run_and_record(generator, has_base=False, context=None):
        stage = created.call_args.args[0]
        figures = {}
        failures = torch.cuda.memory_stats()["num_ooms"]  # Loading may have recovered from some.
        try:
            with mock.patch.object(tw.TextGenerator, "serve", serve):
                job(Rank(generator, stage, context, card, folder), figures)
        finally:  # The allocator knows, whichever error reaches the job.
            figures["is_out_of_memory"] = torch.cuda.memory_stats()["num_ooms"] > failures
            (folder / f"rank-{os.environ['RANK']}.json").write_text(json.dumps(figures))
        if stage.stage_index:
            serve(generator)  # The first rank closes its generator when its job has returned.

    with (
        mock.patch.object(generate, "TextGenerator", wraps=tw.TextGenerator) as created,
        mock.patch.object(generate.serve, "answer_orders", run_and_record),
        mock.patch.object(tw.TextGenerator, "serve", run_and_record),
        mock.patch.object(arithmetic, "find_fastest_dtype", return_value=card.fastest),
        counted_runs.hold_experts(dtype),
    ):
        config = inference_settings.load_to_generate(folder / "run", {})
        request = GenerateRequest("", chat=True, converses=True, serves=True)
        return launcher.launch(Job("serve", config, folder / "run", request))


if __name__ == "__main__":
    sys.exit(serve_rank(Path(sys.argv[1]), sys.argv[2]))
