"""Each benchmark is cited by the manual, and starts as ``python -m`` starts it.

A benchmark that can do real work in seconds does so. The others are stopped at their first real
step, which is mostly a command of thinwire, and thinwire must then accept that command. None gets
the network, root or a GPU: the hub's models and Fashion-MNIST are tiny stand-ins, and no host of a
shaped network is made.
"""

import contextlib
import gzip
import importlib.util
import multiprocessing
import os
import random
import re
import runpy
import shlex
import struct
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import pytest

from tests.blocks import ROOT
from tests.forks import Fork
from tests.ports import reserve_port

#: Only other benchmarks start these.
INNER = {"finetune.trl_runs", "quality.measure"}


def list_benchmarks() -> list[str]:
    """Return the names of the modules in ``benchmarks`` that can be run as ``__main__``."""
    folder = ROOT / "benchmarks"
    names = {
        ".".join(path.relative_to(folder).with_suffix("").parts).removesuffix(".__main__")
        for path in folder.rglob("*.py")
        if path.stem == "__main__" or '__name__ == "__main__"' in path.read_text(encoding="utf-8")
    }
    return sorted(names - INNER)


BENCHMARKS = list_benchmarks()
SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"
#: These ids are folders where the benchmarks start, so nothing is downloaded.
MODELS = (SMOL, "HuggingFaceTB/SmolVLM-256M-Instruct", "distilbert/distilgpt2")
NOVELS = ("emma", "mansfieldpark", "prideprejudice", "sensesensibility")
FIRST_STEP = "first step: "
TIMEOUT_S = 220

#: The command lines that run to their end, and a pattern of their output or of their SVG file.
WHOLE = {
    f"data_parallel.adaptive_compression gpt {SMOL} --steps 2": r"Instruct  sidco:0.001  \d",
    "data_parallel.sharded_diloco --rounds 1 --seeds 1 --json out.json": (
        r'"spec": "sparseloco", .*"sent_bytes": \d'
    ),
    "fewer_bits.depth --report": r"\| lora \| 8 \|.* ± ",
    "fewer_bits.long_run --plot plot.png": r"\| Validation loss \|.* ± ",
    "finetune.against_trl --quick --runs one --turns 1 --chats 32 --lengths 8 16 --trl-rows 8": (
        r"one .* tokens a second, [\d.]+ times TRL"
    ),
    "finetune.card_counts load --only qwen3 --dtypes int8": r"\| Qwen3-8B \| int8 \| 3.5 \|",
    "finetune.preferences --batch 1 --tokens 4 --turns 1": r"pairs a second, [\d.]+ times TRL's",
    f"finetune.quantized_weights {SMOL} --steps 0": r"(?s)nf4: layers .*256 tokens, .*: [\d.]+",
    "halp resnet": r"HALP +lr 0.2 +mu 0.1 +loss \d",
    "memory.hours_on_two_cards --only Qwen3-8B": r"\| Qwen3-8B \| RTX 3060 \| [\d.]+ h",
    "memory.models_on_two_cards --files": r"\| Qwen3-8B \| 16.4 GB \| 5.9 GB \| 4.9 GB \| 87 MB \|",
    "network.many_machines plans --cards 2 --json out.json": r'"cards": 2, .*"step_ms": \d',
    "papers.aq_sgd_guarantee --steps 8 16": r"(?s)AQ-SGD: squared gradients of \d.*the plot is",
    "papers.fair_runs --steps 2 --seeds 1 --json out.json": r"\nraw +[\d.]+ % .* MB a replica",
    "pipeline.coding_at_real_size --epochs 1 --timed 1 --lengths 8 16 --ports PORT PORT": (
        r"epoch 1: [-+][\d.]+ %"
    ),
    "pipeline.one_line_loss --jobs bytes --steps 4 --seeds 0 --results out.jsonl": (
        r'"plan": "tile", .*"bits": 10\.'
    ),
    "pipeline.one_line_speed coding --size 128 --json out.json": r'"bits=3.5", .*"back_s": \d',
    "pipeline.timeline timeline.svg": r"(?s)>1F1B<.*>Ahead1F1B<",
    "quality list": r"x Case\(",
}
#: The command lines that are ended once they have printed a first result.
FIRST_RESULTS = {
    "papers.compensator_mlp fashion-mnist": r"as trained [\d.]+, .* trained without [\d.]+",
    "papers.pca_convergence": r"gap 0.1 +plain +\d+ passes, with momentum +\d+",
}
#: The command lines that are stopped before their first command, and the beginning of that command.
FIRST_COMMANDS = {
    "data_parallel.rare_exchanges loss --json out.json": "thinwire train",
    "data_parallel.replicated_pipeline --json out.json": "thinwire train",
    "fewer_bits.depth texts --tasks lora --results out.jsonl": "thinwire train",
    "fewer_bits.long_run runs --results out.jsonl --plot plot.png": "thinwire finetune",
    "fewer_bits.preferences --jobs 1 --tokens 8": "thinwire train",
    "fewer_bits.uplink --chats 4": "thinwire finetune",
    "finetune.answers": "thinwire finetune",
    "finetune.bfloat16_loss": "thinwire finetune",
    "finetune.exported_facts chats.jsonl run": "thinwire eval",
    "finetune.image_chats --runs one --chats 2 --held-out 1": "thinwire finetune",
    "finetune.real_model --runs two --chats 4": "thinwire finetune",
    "finetune.serving": "a network",
    "finetune.serving_schemas": "a network",
    "finetune.token_time": "thinwire finetune",
    "memory.whole_models --only qwen3": "thinwire finetune",
    "network.encryption_and_recovery steps": "thinwire train",
    "network.lossy_link": "a network",
    "network.scripts_under_start dpo": "thinwire start",
    "papers.aq_sgd_clock": "thinwire train",
    "papers.aq_sgd_replicas": "thinwire train",
    "papers.codec_per_traffic presets --out out": "thinwire train",
    "papers.compensator_runs digits": "thinwire train",
    f"papers.paper_size --model {SMOL}": "thinwire finetune",
    "papers.time_to_loss gravac --json out.json": "thinwire train",
    "pipeline.auto_arrangement": "thinwire start",
}
#: The command lines whose first step needs what the tests do not have, and their complaint.
LACKING = {
    "codecs.gpu_kernels --small": "this needs Triton",
    "papers.collaborative_compression 0": "LocalEntryNotFoundError|there is no torchvision",
    "quality.texts --package texts --out out": "texts holds no janeaustenr",
}


def write_idx(file: Path, shape: tuple[int, ...], values: list[int]) -> None:
    header = struct.pack(f">2x2B{len(shape)}I", 8, len(shape), *shape)  # 8: unsigned bytes
    file.write_bytes(gzip.compress(header + bytes(values)))


@pytest.fixture(scope="module")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with tiny stand-ins for all that the benchmarks read."""
    pytest.importorskip("trl")
    from tests.models import saved

    folder = tmp_path_factory.mktemp("inputs")
    sizes = {"hidden_size": 128, "intermediate_size": 128, "max_position_embeddings": 1024}
    for model in MODELS:
        saved.save(folder / model, vocab_size=1000, **sizes)
    saved.chats(folder / "chats.jsonl")
    for novel in NOVELS:
        (folder / "texts" / novel).mkdir(parents=True)
        (folder / "texts" / novel / "chapter.txt").write_text(" ".join(saved.texts(200)))
    (folder / "fashion-mnist").mkdir()
    draw = random.Random(0)
    for split in ("train", "t10k"):
        stem = folder / "fashion-mnist" / split
        pixels = [draw.randrange(256) for _ in range(16 * 28 * 28)]
        write_idx(Path(f"{stem}-images-idx3-ubyte.gz"), (16, 28, 28), pixels)
        write_idx(Path(f"{stem}-labels-idx1-ubyte.gz"), (16,), [k % 10 for k in range(16)])
    return folder


def refuse_changes_of_results(event: str, arguments: tuple) -> None:
    if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
        path = str(arguments[0])
        is_stored = path.startswith((f"{ROOT}/benchmarks/", f"{ROOT}/docs/"))
        assert not is_stored or "__pycache__" in path, f"a test would write {path}"


def stop_at(step: str) -> None:
    print(FIRST_STEP + step, flush=True)
    os._exit(0)  # also from a thread


def stop_at_first_command() -> None:
    """Pretend that this machine has all that a benchmark needs, and start none of its commands."""
    from benchmarks.common import quota
    from tests.network import nets
    from tests.null_cuda import build
    from thinwire.app.tools.bench.pipeline import shaped

    class Popen(subprocess.Popen):
        def __init__(self, args, *others, **options):
            words = [*map(str, args)]
            for index, word in enumerate(words):
                if Path(word).name == "thinwire":
                    stop_at(shlex.join(["thinwire", *words[index + 1 :]]))
            assert words[0] not in ("ip", "tc"), words
            super().__init__(args, *others, **options)

    def make_hosts(count, *link):
        return contextlib.nullcontext([shaped.Port("none", "lo", "127.0.0.1")] * count)

    subprocess.Popen = Popen
    shaped.why_not = lambda: None
    shaped.shaped_hosts = make_hosts
    shaped.shape = lambda *link: None
    shaped.plain_rate = lambda *hosts: 95e6
    quota.quota = lambda name, share: contextlib.nullcontext(Path(os.devnull))
    nets.Net = lambda folder: stop_at("a network")
    build.with_card = lambda card: {}
    Path("llama-server").touch(0o755)
    os.environ["PATH"] += f"{os.pathsep}{Path.cwd()}"


def run_as_main(words: list[str], stops: bool) -> None:
    from benchmarks.common import fashion_mnist

    # Some benchmarks start processes, which a new interpreter could.
    multiprocessing.current_process().daemon = False
    multiprocessing.set_start_method(None, force=True)
    sys.stdout.reconfigure(line_buffering=True)
    sys.addaudithook(refuse_changes_of_results)
    fashion_mnist.FOLDER = Path("fashion-mnist")
    if stops:
        stop_at_first_command()
    sys.argv = words
    runpy.run_module(f"benchmarks.{words[0]}", run_name="__main__", alter_sys=True)


@pytest.fixture
def start(inputs: Path, tmp_path: Path):
    """A function that starts a benchmark's command line in a folder with the ``inputs``."""
    for path in inputs.iterdir():
        (tmp_path / path.name).symlink_to(path)

    def start(line: str, stops: bool = False) -> Fork:
        words = [str(reserve_port()) if word == "PORT" else word for word in line.split()]
        environment = {"HF_HUB_OFFLINE": "1", "HF_HOME": str(inputs.with_name("no-models"))}
        environment["TMPDIR"] = str(tmp_path)  # A benchmark that is stopped can't clean up.
        return Fork(partial(run_as_main, words, stops), tmp_path, environment)

    return start


def name_of(line: str) -> str:
    return line.split()[0]


def test_the_manual_cites_every_benchmark() -> None:
    manual = "\n".join(page.read_text(encoding="utf-8") for page in ROOT.glob("docs/**/*.md"))
    cited = set(re.findall(r"\bbenchmarks\.(\w+(?:\.\w+)*)", manual))
    assert [name for name in BENCHMARKS if name not in cited] == []


def test_every_benchmark_has_a_command_line_here() -> None:
    assert sorted({*map(name_of, WHOLE | FIRST_RESULTS | FIRST_COMMANDS | LACKING)}) == BENCHMARKS


@pytest.mark.long
@pytest.mark.parametrize("name", BENCHMARKS)
def test_a_benchmark_answers_help_without_running(name: str, start) -> None:
    with start(f"{name} --help") as process:
        out, err = process.communicate(TIMEOUT_S)
    assert process.returncode == 0, err
    assert out.startswith("usage: ")


@pytest.mark.long
@pytest.mark.parametrize("line", WHOLE, ids=name_of)
def test_a_small_benchmark_runs_to_its_end(line: str, start, tmp_path: Path) -> None:
    if "coding_at_real_size" in line and len(os.sched_getaffinity(0)) < 2:
        pytest.skip("each of its two stages needs a core")
    with start(line) as process:
        out, err = process.communicate(TIMEOUT_S)
    assert process.returncode == 0, err
    out += "".join(file.read_text(encoding="utf-8") for file in tmp_path.glob("*.svg"))
    assert re.search(WHOLE[line], out), out + err


@pytest.mark.long
@pytest.mark.parametrize("line", FIRST_RESULTS, ids=name_of)
def test_a_longer_benchmark_prints_its_first_result(line: str, start) -> None:
    with start(line) as process:
        while "\n" not in process.out.read_text() and process.poll() is None:
            time.sleep(0.1)
        assert re.match(FIRST_RESULTS[line], process.out.read_text()), process.err.read_text()


@pytest.mark.long
@pytest.mark.parametrize("line", FIRST_COMMANDS, ids=name_of)
def test_thinwire_accepts_the_first_command_of_a_large_benchmark(line: str, start) -> None:
    from tests.test_manual import read

    with start(line, stops=True) as process:
        out, err = process.communicate(TIMEOUT_S)
    command = out.partition(FIRST_STEP)[2].strip()
    assert command.startswith(FIRST_COMMANDS[line]), out + err
    if command.startswith("thinwire"):
        read(command)


@pytest.mark.long
@pytest.mark.parametrize("line", LACKING, ids=name_of)
def test_a_benchmark_names_what_its_first_step_lacks(line: str, start) -> None:
    if "gpu_kernels" in line and importlib.util.find_spec("triton"):
        pytest.skip("Triton is installed")
    with start(line) as process:
        _, err = process.communicate(TIMEOUT_S)
    assert process.returncode
    assert re.search(LACKING[line], err), err
