"""The stored results, each with the command that makes it and the commit that stored it.

After you commit a new result, enter that commit here, and run ``make docs``.
"""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
Row = dict[str, Any]
_EPYC = "AMD EPYC"
_XEON = "Intel Xeon at 2.0 GHz"
#: The names under which the files record these CPUs.
_CPUS = {"AMD EPYC": _EPYC, "Intel(R) Xeon(R) Processor @ 2.00GHz": _XEON}
_NO_CARD = "no GPU"


@dataclasses.dataclass(frozen=True)
class Source:
    """A file of results.

    Attributes:
        file: Its path below ``benchmarks/``.
        command: The command that measures it. One that begins with ``benchmarks`` is a module.
        commit: A commit that has the file with exactly these rows.
        hardware: What it ran on, if the file does not record that.
        part: The key under which its rows stand, if it has the results of several commands.
    """

    file: str
    command: str
    commit: str
    hardware: str = ""
    part: str = ""

    @property
    def path(self) -> Path:
        return ROOT / "benchmarks" / self.file

    def parse(self, text: str) -> Any:
        if self.path.suffix == ".jsonl":
            return [json.loads(line) for line in text.splitlines()]
        content = json.loads(text)
        return content[self.part] if self.part else content

    def read_rows(self) -> list[Row]:
        content = self.parse(self.path.read_text(encoding="utf-8"))
        return list(content["rows"] if isinstance(content, dict) else content)

    def describe(self) -> str:
        """Return the line below a table, with the command, the hardware and the commit."""
        hardware = self.hardware
        if not hardware:
            content = self.parse(self.path.read_text(encoding="utf-8"))
            hardware = _CPUS[content.get("machine", content)["cpu"]]
        command = self.command
        if command.startswith("benchmarks"):
            command = f"python -m {command}"
        return f"`{command}`; {hardware}; [stored](../benchmarks/{self.file}) in {self.commit}"


def _name_study(name: str, commit: str, hardware: str, folder: str = "") -> Source:
    file = f"studies/{folder or name}/results.jsonl"
    return Source(file, f"thinwire study {name}", commit, hardware)


def _name_machines(part: str) -> Source:
    command = f"benchmarks.network.many_machines {part}"
    return Source("results/many_machines.json", command, "2a898567", part=part)


REAL_MODEL = Source(
    "results/real_model.json", "benchmarks.finetune.real_model --trl-rows 1", "b4367077"
)
RANDOM_MODELS = Source(
    "results/against_trl.json",
    "benchmarks.finetune.against_trl --family qwen3 qwen3.5 gemma4 --lengths 25 900 --chats 96 "
    "--turns 5 --trl-rows 1",
    "edc4d60e",
)
SHARED_PROMPT = Source(
    "results/against_trl_prompt.json",
    "benchmarks.finetune.against_trl --prompt 400 --lengths 100 100 --chats 80 --runs one",
    "c924ef4d",
)
ANSWERS = Source(
    "results/answers.json", "benchmarks.finetune.answers --batch-sizes 8 16 32", "d48d6fc8"
)
DPO_SPEED = Source("results/preferences_speed.json", "benchmarks.finetune.preferences", "5d63217f")

CLOCK = Source("results/aq_sgd_clock.json", "benchmarks.papers.aq_sgd_clock", "c0507b71")
CLOCK_REPLICAS = Source(
    "results/aq_sgd_replicas.json", "benchmarks.papers.aq_sgd_replicas", "a0c55af6"
)
UPLINK = Source("results/fewer_bits_uplink.json", "benchmarks.fewer_bits.uplink", "9849d2a5")
PAPER_SETTING = Source("results/paper_setting.json", "thinwire bench pipeline --paper", "e62a5289")
PIPELINE = Source(
    "results/pipeline.json",
    "thinwire bench pipeline --rate 30mbit,100mbit,1gbit,10gbit",
    "96049eb1",
)
PIPELINE_LATENCY = Source(
    "results/pipeline_latency.json",
    "thinwire bench pipeline --rate 30mbit --latency 30ms",
    "96049eb1",
)
PIPELINE_BUSY = Source(
    "results/pipeline_busy.json", "thinwire bench pipeline --rate 100mbit --busy 2", "96049eb1"
)
CODING = Source(
    "results/coding_at_real_size.json", "benchmarks.pipeline.coding_at_real_size", "4115d9de"
)
CODECS = Source("results/bench_codecs.json", "thinwire bench codecs", "770dda9e")
ONE_LINE_LOSS = Source(
    "results/one_line_loss.jsonl",
    "benchmarks.pipeline.one_line_loss --results NEW",
    "11f3cce6",
    _EPYC,
)
ONE_LINE_STEPS = Source(
    "results/one_line_steps.json", "benchmarks.pipeline.one_line_speed steps", "c015f24e"
)
ONE_LINE_CODING = Source(
    "results/one_line_coding.json", "benchmarks.pipeline.one_line_speed coding", "c015f24e"
)

AQ_SGD_STUDY = _name_study("aq-sgd", "57b7ee1f", _XEON)
GUARANTEE = Source(
    "results/aq_sgd_guarantee.json", "benchmarks.papers.aq_sgd_guarantee", "61ab7f74"
)
LONG_RUN = Source(
    "results/fewer_bits_long.jsonl",
    "benchmarks.fewer_bits.long_run FOLDER --results NEW",
    "34c3f947",
    _EPYC,
)
DEPTH = Source(
    "results/fewer_bits_depth.jsonl",
    "benchmarks.fewer_bits.depth TEXTS --results NEW",
    "a1fe2f17",
    _XEON,
)
BATCHES = dataclasses.replace(DEPTH, command=f"{DEPTH.command} --tasks batch --seeds 1")
DPO_LOSS = Source("results/preferences_loss.json", "benchmarks.fewer_bits.preferences", "6c4aeec1")
PAPER_SIZE = Source("results/paper_size.json", "benchmarks.papers.paper_size", "edbc710a")
SMALL_GPT = Source("quality/results/reference.jsonl", "benchmarks.quality run", "e74f44f8", _EPYC)
BFLOAT16 = Source("results/bfloat16_loss.json", "benchmarks.finetune.bfloat16_loss", "5d63217f")
EXPORTS = Source(
    "results/exported_facts.jsonl",
    "benchmarks.finetune.exported_facts FACTS RUN",
    "00b6f169",
    "a CPU",
)

EXCHANGE = Source("results/exchange.json", "thinwire bench exchange", "dbc2c015")
REPLICAS = Source(
    "results/replicas.json", "benchmarks.data_parallel.replicated_pipeline --json NEW", "a9a8bb40"
)
REPLICAS_30 = Source(
    "results/replicas_30mbit.json",
    "benchmarks.data_parallel.replicated_pipeline --rate 30 --json NEW",
    "c8bff99e",
)
REPLICAS_STUDY = _name_study("replicas", "19a82e20", _EPYC)
LOCAL_STEPS = Source(
    "results/rare_exchanges.json",
    "benchmarks.data_parallel.rare_exchanges time --json NEW",
    "61ab7f74",
)
SPARSELOCO = dataclasses.replace(
    LOCAL_STEPS, command="benchmarks.data_parallel.rare_exchanges loss few-rounds --json NEW"
)
SHARDED_DILOCO = Source(
    "results/sharded_diloco.json",
    "benchmarks.data_parallel.sharded_diloco --seeds 2 --json NEW",
    "5e307ae4",
)

CARD_COUNTS = Source(
    "results/card_counts.json", "benchmarks.finetune.card_counts", "9835437f", _NO_CARD
)
CARD_TOKEN = Source(
    "results/card_token.json", "benchmarks.finetune.card_counts token", "bc8a040b", _XEON
)
CARD_LOAD = Source(
    "results/card_load.json", "benchmarks.finetune.card_counts load", "bc8a040b", _XEON
)
CARD_PROMPTS = Source(
    "results/card_prompts.json", "benchmarks.finetune.card_counts prompt", "55b533e3", _NO_CARD
)
SIZES = _name_machines("sizes")
FORECASTS = _name_machines("forecasts")
PLANS = _name_machines("plans")

RUDAKOV_STUDY = _name_study("rudakov", "57b7ee1f", _XEON)
IMAGES_STUDY = _name_study("images", "d313cd59", _EPYC)
ONE_EPOCH_STUDY = _name_study("one-epoch", "da71c613", _EPYC, folder="prediction")
TIME_TO_LOSS = Source(
    "results/time_to_loss.json",
    "benchmarks.papers.time_to_loss gravac sidco --json NEW",
    "c392a3d0",
)
LAYERWISE = Source(
    "results/gradient_choices.json",
    "benchmarks.data_parallel.adaptive_compression gpt distilbert/distilgpt2",
    "2fe20618",
)
GOSSIP = Source("results/fair_runs.json", "benchmarks.papers.fair_runs --json NEW", "61ab7f74")
RECOMMENDER_TIME = Source(
    "results/traffic_time.json", "benchmarks.papers.codec_per_traffic time --out NEW", "63fab592"
)
RECOMMENDER_AUC = Source(
    "results/traffic_auc.json", "benchmarks.papers.codec_per_traffic auc --out NEW", "3ecfd137"
)
PRESETS = Source(
    "results/traffic_presets.json",
    "benchmarks.papers.codec_per_traffic presets --out NEW",
    "3ecfd137",
)
