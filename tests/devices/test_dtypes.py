"""Each card multiplies in its fastest dtype, and leaves float16 if the model overflows."""

import json
import re
import signal
import time

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file
from torch.utils._python_dispatch import TorchDispatchMode

import thinwire as tw
from tests.app.train.distributed.test_pretrained import options as llama_on_chats
from tests.app.train_line import read_arguments
from tests.devices.common import losses, on_an_accelerator, on_cuda, simulated, started, thinwire
from tests.models import saved, todays
from thinwire.app.config.choices import Recipe
from thinwire.app.planning import precision
from thinwire.app.planning.arithmetic import resolve_arithmetic
from thinwire.app.planning.arrange import fitting
from thinwire.app.planning.arrange.candidates import Constraints
from thinwire.app.planning.arrange.sites import Site, Sites
from thinwire.app.planning.resolve.consistency import complete_config
from thinwire.app.runs.metrics import read_metrics
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.app.tasks.registry import task_of
from thinwire.models import lora, quantized
from thinwire.models.tracing.caches import keeps_cache
from thinwire.utils import devices
from thinwire.utils.products import find_fastest_dtype

pytestmark = [*on_an_accelerator, simulated, on_cuda, pytest.mark.timeout(400)]

DEVICE = torch.device("cuda:0")
#: The capability of each card, and its fastest dtype by published measurements.
CARDS = {
    "RTX 3090": ("8.6", "bfloat16"),
    "RTX 3060": ("8.6", "bfloat16"),
    "RTX 2080 Ti": ("7.5", "float16"),
    "RTX 2070": ("7.5", "float16"),
    "Tesla T4": ("7.5", "float16"),
    "Tesla V100": ("7.0", "float16"),
    "GTX 1660": ("7.5", "float32"),
    "GTX 1080": ("6.1", "float32"),
}
PAIRS = [
    ("RTX 3060", "RTX 2070"),
    ("Tesla T4", "Tesla T4"),
    ("RTX 3060", "RTX 2080 Ti"),
    ("RTX 3090", "RTX 2070"),
    ("RTX 3090", "Tesla T4"),
    ("GTX 1080", "RTX 3060"),
    ("GTX 1660", "Tesla V100"),
]
FASTEST = ["--lora.rank=2", "--model.dtype=bfloat16", "--train.precision=fastest"]


@pytest.fixture
def use_card(monkeypatch):
    """Return a function that makes the simulated device one of ``CARDS``, or any other card."""

    def use(name, capability=None):
        major, minor = map(int, (capability or CARDS[name][0]).split("."))
        for key, value in {"name": name, "major": major, "minor": minor}.items():
            monkeypatch.setattr(torch.cuda.get_device_properties(DEVICE), key, value)

    return use


@pytest.mark.parametrize("dtype", [None, "int8"])
def test_the_planner_gives_each_card_of_a_pair_its_fastest_dtype(dtype, use_card, tmp_path):
    words = ["--lora.rank=2", "--nproc=1", *([f"--model.dtype={dtype}"] if dtype else [])]
    config = complete_config(read_arguments(llama_on_chats(tmp_path, *words)))
    data = task_of(config).load_data(config)
    recipe = Recipe(dtype=dtype, prefers_bf16=True)
    for pair in PAIRS:
        cards = []
        for name in pair:
            use_card(name)
            facts = {"has_bf16": devices.has_bf16(DEVICE), "fastest": find_fastest_dtype(DEVICE)}
            cards.append(Site(name, memory=8e9, device="cuda:0", **facts))
        sites = Sites(cards, [[0.0] * 2] * 2)
        fit = fitting.fit_to_memory(config, data, sites, Constraints(), recipe)
        found = [site.arithmetic.dtype for site in fitting.set_arithmetic(sites, fit.config).sites]
        assert found == [CARDS[name][1] for name in pair], pair


@pytest.mark.parametrize(
    ("name", "capability", "expected"),
    [("Radeon RX 6800", "10.3", "float16"), ("Radeon RX 7900 XTX", "11.0", "bfloat16")],
)
def test_not_every_amd_card_has_bfloat16(name, capability, expected, use_card, monkeypatch):
    monkeypatch.setattr(torch.version, "hip", "6.4")
    use_card(name, capability)
    assert find_fastest_dtype(DEVICE) == expected


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["--model.dtype=bfloat16"], "bfloat16"),
        (["--model.dtype=float32"], "float32"),
        (["--model.dtype=int8", "--train.precision=fp32"], "float32"),
    ],
)
def test_given_settings_keep_their_dtypes(words, expected, use_card, tmp_path):
    use_card("Tesla T4")
    config = read_arguments(llama_on_chats(tmp_path, "--lora.rank=2", *words))
    assert resolve_arithmetic(config, DEVICE).dtype == expected


def small_model(folder, family):
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "vocab_size": 128}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 32}
    saved.tokenizer().save_pretrained(folder)
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **sizes)
    model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    model.save_pretrained(folder)
    return model.float().eval()


@pytest.mark.parametrize(
    ("family", "dtype"),
    [
        ("llama", "bfloat16"),
        ("llama", "int8"),
        ("gemma3_text", "bfloat16"),
        ("mixtral", "bfloat16"),
    ],
)
def test_stages_hold_weights_once_in_float16_and_after_it(family, dtype, use_card, tmp_path):
    use_card("Tesla T4")
    tokens = torch.arange(5, 19).view(2, 7)
    expected = small_model(tmp_path, family)(tokens).logits.detach()
    words = [f"--model.path={tmp_path}", "--model.kind=causal-lm", "--pipeline.stages=2", *FASTEST]
    config = read_arguments([*words, f"--model.dtype={dtype}", "--lora.modules-to-save=norm"])
    stages = Pretrained(config, 8, ()).build_stages_on([0, 1], DEVICE)
    matrices = [p for s in stages for p in s.parameters() if p.dim() > 1 and not p.requires_grad]
    for stage in stages:
        precision.prepare_stage(stage, config, DEVICE)
    assert {p.dtype for p in matrices} == {torch.float16}
    for _ in ("in float16", "in float32"):
        logits = stages[1](stages[0](tokens.to(DEVICE)))
        logits.square().sum().backward()
        assert (logits.detach().cpu() - expected).norm() < 0.03 * expected.norm()
        for stage in stages:
            precision._set_arithmetic(stage, precision.Arithmetic(is_converted=True))
    assert sum(p.numel() for p in matrices if p.itemsize > 2) <= 2 * 8 * 64  # Mixtral's routers


@pytest.mark.parametrize("form", [None, "int8", "nf4"])
def test_a_small_change_of_an_adapter_is_not_rounded_away(form):
    layer = torch.nn.Sequential(torch.nn.Linear(64, 64, bias=False, dtype=torch.bfloat16))
    peft.inject_adapter_in_model(peft.LoraConfig(r=1, lora_alpha=1, target_modules=["0"]), layer)
    if form is not None:
        quantized.quantize(layer[0].base_layer, layer[0].base_layer.weight, form)
    lora.cast_small_matrices(layer.to(DEVICE))
    x = torch.rand(512, 64).to(DEVICE, torch.bfloat16)
    with torch.no_grad():
        before = layer(x).float()
        layer[0].lora_A.default.weight.fill_(1 / 32)
        layer[0].lora_B.default.weight.fill_(1e-4)  # a tenth of the spacing of the results
        assert float((layer(x) - before).mean()) == pytest.approx(1e-4, rel=0.15)


def test_a_residual_in_float32_crosses_the_link_as_it_is_declared(use_card, tmp_path):
    use_card("Tesla T4")
    small_model(tmp_path, "mamba")
    words = [f"--model.path={tmp_path}", "--model.kind=causal-lm", "--pipeline.stages=2", *FASTEST]
    config = read_arguments([*words, "--lora.targets=in_proj"])
    model = Pretrained(config, 8, ())
    (stage,) = model.build_stages_on([0], DEVICE)
    precision.prepare_stage(stage, config, DEVICE, model)
    assert stage(torch.arange(5, 12, device=DEVICE)[None]).dtype == torch.float32


def scale_weights(folder, factors):
    path = folder / "model" / "model.safetensors"
    weights = load_file(path)
    for name, factor in factors.items():
        weights[f"model.layers.0.{name}.weight"] *= factor
    save_file(weights, path, metadata={"format": "pt"})


def test_weights_beyond_float16_are_multiplied_in_float32(use_card, tmp_path, caplog):
    use_card("Tesla T4")
    config = complete_config(read_arguments(llama_on_chats(tmp_path, *FASTEST, "--nproc=1")))
    scale_weights(tmp_path, {"mlp.down_proj": 1e8})
    (stage,) = Pretrained(config, 8, ()).build_stages_on([0], DEVICE)
    precision.prepare_stage(stage, config, DEVICE)
    assert "stage 0 has weights that overflow float16" in caplog.text
    assert stage(torch.arange(5, 12, device=DEVICE)[None]).isfinite().all()


def test_a_run_on_unlike_cards_falls_back_once_and_resumes_to_the_bit(tmp_path):
    cards = {"FAKE_GPU_CARDS": "Tesla T4:7.5,RTX 3090:8.6"}
    words = llama_on_chats(tmp_path, *FASTEST, "--train.steps=12", "--forward=delta(int4)")
    words += ["--device=cuda"]
    scale_weights(tmp_path, {"mlp.up_proj": 1e5, "mlp.down_proj": 1e5})
    out, err = thinwire("train", *words, "--out=whole", cwd=tmp_path, more=cards)
    assert (out + err).count("fall back to float32") == 1
    assert "skipped" not in out
    ranks = json.loads((tmp_path / "whole" / "run.json").read_text())["machines"]["ranks"]
    assert [rank["dtype"] for rank in ranks] == ["float16", "bfloat16"]
    with started("train", *words, "--out=parts", cwd=tmp_path, more=cards) as first:
        while first.poll() is None and len(read_metrics(tmp_path / "parts")) < 3:
            time.sleep(0.01)
        first.send_signal(signal.SIGINT)
        assert first.wait(100) == 130, first.communicate()
    thinwire("train", "--resume=parts", cwd=tmp_path, more=cards)
    assert losses(tmp_path / "parts") == losses(tmp_path / "whole")
    out, _ = thinwire("eval", "whole", "--json", cwd=tmp_path, more=cards)
    assert json.loads(out)["scores"][0]["loss"] == pytest.approx(
        losses(tmp_path / "whole")[-1], 0.02
    )


class Casts(TorchDispatchMode):
    """Records the sizes of the tensors that are cast, and the dtypes of products."""

    def __init__(self):
        super().__init__()
        self.sizes = []
        self.products = set()

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = operator(*args, **(kwargs or {}))
        if operator._opname == "_to_copy" and args[0].dtype != result.dtype and result.is_cuda:
            self.sizes.append(result.numel())
        elif operator._opname in ("mm", "addmm", "addmm_"):
            self.products.add(str(result.dtype).removeprefix("torch."))
        return result


def load_for_generation(folder, *words, stages=1):
    words = [f"--model.path={folder}", "--model.kind=causal-lm", "--lora.rank=16", *words]
    config = read_arguments([*words, f"--pipeline.stages={stages}"])
    loaded = precision.load_stages(Pretrained(config, 1, ()), range(stages), config, DEVICE)
    return [stage.eval() for stage in loaded]


@pytest.mark.parametrize(
    ("family", "card", "words"),
    [
        ("qwen3", "RTX 3090", ["--model.dtype=int8"]),
        ("qwen3", "RTX 3090", ["--model.dtype=float32", "--train.precision=bf16"]),
        ("qwen3", "Tesla T4", [*FASTEST[1:], "--lora.modules-to-save=lm_head"]),
        ("qwen3", "GTX 1080", FASTEST[1:]),
        ("gemma4", "Tesla T4", ["--model.dtype=int8"]),
    ],
)
def test_a_generated_token_casts_neither_weights_nor_caches(
    family, card, words, use_card, tmp_path
):
    use_card(card)
    todays.save(family, tmp_path, dtype=torch.bfloat16)
    (stage,) = load_for_generation(tmp_path, *words)
    tokens = tw.TextGenerator(stage).tokens(torch.arange(20, 80), 3)
    next(tokens)
    next(tokens)
    with Casts() as seen:
        next(tokens)
    assert seen.products == {CARDS[card][1]}
    # An adapter has 16 * 64 values or more, and 60 keys have 60 * 64.
    assert max(seen.sizes) < 16 * 64


@pytest.mark.parametrize("card", ["Tesla T4", "GTX 1080"])
@pytest.mark.parametrize("family", ["qwen3.5", "gemma4"])
def test_converted_stages_keep_their_caches(family, card, use_card, tmp_path):
    use_card(card)
    todays.save(family, tmp_path, dtype=torch.bfloat16)
    assert all(map(keeps_cache, load_for_generation(tmp_path, *FASTEST[1:], stages=2)))


@pytest.mark.parametrize("family", ["qwen3", "gemma4"])
def test_a_stage_that_overflows_answers_as_transformers_in_float32(
    family, use_card, tmp_path, caplog
):
    use_card("Tesla T4")
    model = todays.build(family).bfloat16().eval()
    for name, weight in model.named_parameters():
        if re.search(r"(?<!encoder)\.layers\.1\.mlp\.(up|down)_proj", name):
            weight.data *= 2**12
    model.save_pretrained(tmp_path)
    prompt = torch.arange(20, 40)
    expected = model.float().generate(prompt[None], max_new_tokens=5, do_sample=False)[0, 20:]
    (stage,) = load_for_generation(tmp_path, *FASTEST[1:])
    precision.allow_lone_fallback(stage)
    assert keeps_cache(stage)
    generator = tw.TextGenerator(stage)
    generator.keep_caches(print)
    assert [token.id for token in generator.tokens(prompt, 5)] == expected.tolist()
    assert caplog.text.count("overflows float16, so it falls back to float32") == 1


def test_a_run_of_a_cpu_answers_on_unlike_cards_although_it_overflows(tmp_path):
    words = llama_on_chats(tmp_path, "--lora.rank=2", "--model.dtype=int8", "--train.steps=1")
    scale_weights(tmp_path, {"mlp.up_proj": 1e5, "mlp.down_proj": 1e5})
    thinwire("train", *words, "--out=run", cwd=tmp_path)
    line = ["generate", "run", "a b", "--tokens=4", "--codec=raw", "--temperature=0", "--json"]
    expected, _ = thinwire(*line, cwd=tmp_path)
    cards = {"FAKE_GPU_CARDS": "Tesla T4:7.5,GTX 1080:6.1"}
    out, err = thinwire(*line, "--device=cuda", cwd=tmp_path, more=cards)
    assert err.count("stage 0 overflows float16") == 1
    assert json.loads(out)["text"] == json.loads(expected)["text"]
