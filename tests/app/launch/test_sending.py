"""``--send model`` gives each machine its stages alone, in the form in which it holds them."""

import asyncio
import dataclasses
import json
import random
from pathlib import Path

import pytest
import torch
import xxhash
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

import thinwire as tw
from tests.app.train_line import read_arguments
from tests.hubs import serving
from tests.models import saved
from tests.models.test_dequantizing import in_fp8, in_mxfp4
from tests.models.test_hub import Hub
from tests.parity import save
from thinwire.app.config.config import ConfigError
from thinwire.app.launch.protocol.conversation import RpcEndpoint
from thinwire.app.launch.transfer import packing, receiving
from thinwire.app.launch.transfer.blocks import BLOCK
from thinwire.app.planning.resolve import consistency
from thinwire.app.tasks.registry import task_of
from thinwire.models.files import INDEX, PARTIAL, WHOLE, tensor_file
from thinwire.models.stored_weights import HAS_OWN_HEAD
from thinwire.utils.console.screen import console

NF4 = ("--lora.rank=2", "--model.dtype=nf4")
WIDE = {"hidden_size": 640, "intermediate_size": 64}  # two columns of outliers


def configured(source, *words):
    """Return the settings of a run on two machines, with data in the working folder."""
    is_classifier = "--model.kind=classifier" in words
    data = (saved.classified if is_classifier else saved.chats)(Path("data.jsonl"))
    config = read_arguments([f"--model.path={source}", f"--data.path={data}", *words])
    return consistency.complete_config(dataclasses.replace(config, machines=2, address="any"))


def sent(config):
    """Write the files of the second machine to the folder ``received``, and return it."""
    source, folder = Path(config.model.path), Path("received")
    is_untied = packing.has_untied_head(config, has_data=True)
    plan = packing.plan_stage_files(config, str(source), is_untied, Path())
    folder.mkdir()
    for file in source.glob("*.json"):
        if file.name != INDEX:
            (folder / file.name).write_bytes(file.read_bytes())
    (folder / PARTIAL).write_text(json.dumps(plan["partial"]))
    for file, tensors in packing.read_tensors_by_file(config, str(source), plan["slots"][1]):
        save_file(tensors, folder / file)
    return folder


def held(config, source, rank=1):
    """Return all tensors of a rank's stages, read from ``source``."""
    task = task_of(config)
    data = task.load_data(config, Path())
    config = dataclasses.replace(config, model=dataclasses.replace(config.model, path=str(source)))
    indices = tw.stages_of_rank(
        config.pipeline.schedule, rank % config.ranks, config.ranks, config.num_stages
    )
    stages = torch.nn.ModuleList(task.build_model(config, data).build_stages(indices))
    return dict(stages.named_parameters()) | dict(stages.named_buffers())


def llama(folder, **changes):
    saved.save(folder, **changes)


def with_own_head(folder):
    """Write a model whose configuration ties a head that is stored with other values."""
    llama(folder, tie_word_embeddings=False)
    model = AutoModelForCausalLM.from_pretrained(folder)
    (folder / WHOLE).unlink()
    model.save_pretrained(folder, max_shard_size="3KB")
    settings = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(settings | {"tie_word_embeddings": True}))


CASES = {
    "outliers": (lambda folder: llama(folder, **WIDE), *NF4),
    "tied": (lambda folder: llama(folder, tie_word_embeddings=True), *NF4),
    "own head": (with_own_head,),
    "bfloat16": (llama, "--lora.rank=2", "--model.dtype=bfloat16"),
    "two stages": (llama, "--pipeline.stages=4", "--pipeline.schedule=LoopedBFS"),
    "replica": (llama, "--parallel.data=2", "--lora.rank=2", "--model.dtype=int8"),
    "experts": (lambda folder: save("Qwen3MoeForCausalLM", folder), *NF4),
    "transposed experts": (lambda folder: save("GptOssForCausalLM", folder), *NF4),
    "six bits": (lambda folder: llama(folder, **WIDE), "--lora.rank=2", "--model.dtype=int6"),
    "mxfp4": (lambda folder: in_mxfp4(folder.parent), "--lora.rank=2", "--model.dtype=int5"),
    "fp8": (lambda folder: in_fp8(folder.parent, (8, 8)),),
    "new head": (saved.encoder, "--model.kind=classifier", *NF4),
}


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.long_except("two stages", "fp8")
@pytest.mark.parametrize("case", CASES)
def test_received_stages_equal_those_of_the_source_and_are_no_larger(case, tmp_path):
    write, *words = CASES[case]
    write(source := tmp_path / "base")
    folder = sent(config := configured(source, *words))
    expected = held(config, source)
    torch.testing.assert_close(held(config, folder), expected, rtol=0, atol=0)
    received = [x for file in folder.glob("*.safetensors") for x in load_file(file).values()]
    assert sum(x.nbytes for x in received) <= sum(x.nbytes for x in expected.values())


def test_a_received_stage_is_refused_as_a_whole_model():
    folder = sent(configured(saved.save(Path("base"))))
    with pytest.raises(ValueError, match="holds only the stages that thinwire join has received"):
        tw.load(folder, 0, 1)


@pytest.mark.long_except("change[12]-*")
@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"columns": torch.tensor([0, 640])}, "not distinct indices below 640"),
        ({"columns": torch.tensor([3, 3])}, "not distinct indices below 640"),
        ({"columns": torch.tensor([0])}, r"columns are torch.int64 \[1\], not torch.int64 \[2\]"),
        ({"columns": torch.ones(2)}, "columns are torch.float32"),
        ({"scales": torch.full((64, 20, 1), torch.nan).bfloat16()}, "scales are not finite"),
        ({"more": torch.ones(1)}, "it has the parts"),
    ],
)
def test_invalid_codes_are_refused(change, says):
    config = configured(saved.save(Path("base"), **WIDE, num_hidden_layers=2), *NF4)
    file = sent(config) / tensor_file("model.layers.1.mlp.up_proj.weight", "nf4")
    save_file({name: x.clone() for name, x in load_file(file).items()} | change, file)
    with pytest.raises(ConfigError, match=says):
        held(config, file.parent)


@pytest.mark.parametrize(
    ("x", "says"), [(torch.ones(3), r"has shape \(3,\)"), (torch.ones(3).int(), "not as floats")]
)
def test_a_tensor_of_another_shape_or_type_is_refused(x, says):
    folder = sent(config := configured(saved.save(Path("base"))))
    save_file({"model.norm.weight": x}, folder / tensor_file("model.norm.weight"))
    with pytest.raises(ConfigError, match=says):
        held(config, folder)


def test_a_file_that_is_no_tensors_is_refused():
    fetching = receiving.receive_stages(1, {"config.json": 1}, [], Path(), None, console(True))
    with pytest.raises(ConfigError, match="which is no tensor's file"):
        asyncio.run(fetching)


@pytest.mark.parametrize("case", ["tied", "own head", "replica"])
def test_a_job_without_data_unties_the_head_as_transformers_does(case, tmp_path):
    write, *_ = CASES[case]
    write(source := tmp_path / "base")
    is_declared = json.loads((source / "config.json").read_text())["tie_word_embeddings"]
    model = AutoModelForCausalLM.from_pretrained(source)
    is_tied = model.lm_head.weight is model.get_input_embeddings().weight
    is_untied = packing.has_untied_head(configured(source), has_data=False)
    assert is_untied == (is_declared and not is_tied) == (case == "own head")


def test_a_rank_downloads_only_the_shards_of_its_stage(tmp_path, monkeypatch):
    with_own_head(source := tmp_path / "base")
    config = configured(source)
    is_untied = packing.has_untied_head(config, has_data=True)
    monkeypatch.setitem(HAS_OWN_HEAD, "somebody/model", is_untied)
    with serving(type("Own", (Hub,), {"folder": source}), tmp_path / "cache", monkeypatch):
        names = {name.removeprefix("0.") for name in held(config, "somebody/model")}
    shards = json.loads((source / INDEX).read_text())["weight_map"]
    fetched = {path.name for path in tmp_path.glob("cache/*/snapshots/*/*.safetensors")}
    assert fetched == {shards[name] for name in names & shards.keys()} < {*shards.values()}


CONTENT = random.Random(0).randbytes(4 * BLOCK)


def receive(records=None):
    return asyncio.run(_receive(records))


async def _receive(records):
    """Fetch ``CONTENT`` over a link that ends after so many ``records``; return its bytes sent."""
    starter, joiner, passed = RpcEndpoint(), RpcEndpoint(), []

    def send(channel, data):
        if len(passed) == records:
            joiner.link.end("cut")
        else:
            passed.extend([max(0, len(data) - 1)] if channel else [])
            joiner._handle_message(channel, data)

    starter.link.send, joiner.link.send = send, starter._handle_message
    starter.offered = {"file": Path("offered")}
    if not Path("offered").exists():
        Path("offered").write_bytes(CONTENT)
    digest = xxhash.xxh3_128_hexdigest(CONTENT)
    files = {"file": receiving.ExpectedFile(Path("here/file"), len(CONTENT), digest)}
    await receiving.receive_files("a file", files, Path("here"), joiner, console(True))
    assert Path("here/file").read_bytes() == CONTENT
    return sum(passed)


def test_a_transfer_goes_on_from_the_bytes_that_have_arrived():
    with pytest.raises(ConfigError, match="cut"):
        receive(records=3)
    assert [receive(), receive()] == [BLOCK, 0]


@pytest.mark.parametrize("name", ["file", ".file.part"])
def test_a_damaged_file_is_fetched_again(name, capsys):
    Path("here").mkdir()
    Path("here", name).write_bytes(CONTENT[:-1] + b"?")
    assert receive() == len(CONTENT)
    assert "fetching 1 damaged file again" in capsys.readouterr().err


def test_a_file_that_keeps_arriving_damaged_is_an_error():
    Path("offered").write_bytes(b"changed")
    with pytest.raises(ConfigError, match="has arrived damaged twice"):
        receive()
