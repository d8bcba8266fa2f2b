"""Tiny runs of the families that GGUF takes, with tokenizers of the kinds that they come with."""

from __future__ import annotations

import functools
import io
import json
from pathlib import Path
from typing import Any

import torch
import transformers
from safetensors.torch import load_file, save_file
from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers, processors, trainers

from tests.app.tasks.pretrained.test_adapters import as_stored
from tests.app.train_line import read_arguments
from tests.models import todays
from thinwire.app.export import pretrained
from thinwire.app.tasks.pretrained.base_model import kept_files
from thinwire.app.tasks.pretrained.model import Pretrained

TEXTS = [
    "Hello, world! It's 2026; we'LL see what THEY'RE doing with 1234567 or 3.14159.",
    "  two spaces,   three,\ta tab\n\nand lines \r\n end  ",
    " a  1 b   22 c\n333 d/e//\nf",
    "def f(x):\n    return {'a': x**2}  # camelCase HTTPServer snake_case",
    "Grüße aus Köln, ¿qué tal? Привет, мир! 你好，世界。 こんにちは 🦙🚀",
    "the theme of these theses is the thesis that there is neither rhythm nor reason",
]
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
#: Templates that differ in where SentencePiece's tokenizers add a space.
SPACED = {
    "marks": "{% for m in messages %}<s>{{ m.role }}\n{{ m.content }}</s>{% endfor %}",
    "spaces": "<s>{% for m in messages %} {{ m.role }} {{ m.content }}</s>{% endfor %}",
    "text": "{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}",
    "text and marks": "{% for m in messages %}{{ m.role }}: {{ m.content }}</s>\n{% endfor %}",
}
QWEN = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*"
    r"|\s*[\r\n]+|\s+(?!\S)|\s+"
)
QWEN35 = QWEN.replace(r"\p{L}+", r"[\p{L}\p{M}]+").replace(r"\s\p{L}", r"\s\p{L}\p{M}")
SIZES = {
    "vocab_size": 640,  # This is more than the tokenizers have.
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "max_position_embeddings": 256,
    "initializer_range": 0.1,
    "bos_token_id": 0,
    "eos_token_id": 1,
    "pad_token_id": None,
}


def split_by(pattern: str) -> Any:
    bytewise = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    return pre_tokenizers.Sequence([pre_tokenizers.Split(Regex(pattern), "isolated"), bytewise])


def byte_level(splitter: Any = None, adds_bos: bool = False, **options: Any) -> Any:
    """Return a tokenizer whose merges also cross the places at which ``splitter`` splits."""
    made = Tokenizer(models.BPE(**options))
    made.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    trainer = trainers.BpeTrainer(
        vocab_size=480,
        special_tokens=["<s>", "</s>", "<|im_start|>", "<|im_end|>", "<done>", "<halt>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        max_token_length=5,
        show_progress=False,
    )
    made.train_from_iterator(TEXTS, trainer)
    made.pre_tokenizer, made.decoder = splitter or split_by(QWEN), decoders.ByteLevel()
    made.add_tokens(["<think>"])
    if adds_bos:
        made.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 0)])
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=made, bos_token="<s>", eos_token="</s>", chat_template=CHATML
    )


@functools.cache
def sentencepiece(**options: Any) -> bytes:
    """Return a ``tokenizer.model`` with the options of Llama 2."""
    from sentencepiece import SentencePieceTrainer

    SentencePieceTrainer.train(
        sentence_iterator=iter(TEXTS[:4] + TEXTS[5:]),
        model_writer=(file := io.BytesIO()),
        model_type="bpe",
        vocab_size=420,
        byte_fallback=True,
        normalization_rule_name="identity",
        remove_extra_whitespaces=False,
        allow_whitespace_only_pieces=True,
        num_threads=1,
        minloglevel=2,
        **options,
    )
    return file.getvalue()


def save_base(home: Path, model_type: str = "llama", tokenizer: Any = None, **changes: Any) -> Any:
    """Save a model in which no tensor has a neutral value, and return it."""
    settings, auto = SIZES | changes, transformers.AutoModelForCausalLM
    if model_type == "gemma3":
        vision = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
        vision |= {"num_attention_heads": 1, "image_size": 8, "patch_size": 4}
        settings = {"text_config": settings, "vision_config": vision, "mm_tokens_per_image": 4}
    torch.manual_seed(0)
    model = auto.from_config(transformers.AutoConfig.for_model(model_type, **settings))
    for tensor in model.parameters():
        tensor.detach().add_(torch.randn_like(tensor), alpha=0.2 if tensor.dim() == 1 else 0.02)
    model.save_pretrained(home / "base")
    (tokenizer or byte_level()).save_pretrained(home / "base")
    return model


def save_todays_base(home: Path, name: str, is_text_only: bool = False, **changes: Any) -> Any:
    """Save a family of ``todays`` in which no tensor has a neutral value, and return the model."""
    model = todays.build(name, **changes)
    torch.manual_seed(0)
    if is_text_only:
        model = transformers.AutoModelForCausalLM.from_config(model.config.get_text_config())
    for tensor in model.state_dict().values():
        tensor.add_(torch.randn_like(tensor), alpha=0.2 if tensor.dim() == 1 else 0.02)
    model.save_pretrained(home / "base")
    todays_tokenizer(name).save_pretrained(home / "base")
    return model


def save_mxfp4_base(home: Path, **changes: Any) -> None:
    """Save a gpt-oss whose experts are stored as the published ones are."""
    save_todays_base(home, "gpt-oss", **changes)
    file = home / "base" / "model.safetensors"
    weights = {name: tensor.clone() for name, tensor in load_file(file).items()}
    for name in [name for name in weights if name.endswith("_proj")]:
        experts, inputs, outputs = weights.pop(name).shape
        grid = (experts, outputs, inputs // 32)
        blocks = torch.randint(256, (*grid, 16), dtype=torch.uint8)
        for row, mask in enumerate([0x00, 0x99, 0xBB, 0xDD]):  # These rows lack the largest values.
            blocks[:, row] &= mask
        weights[f"{name}_blocks"] = blocks
        weights[f"{name}_scales"] = torch.randint(119, 123, grid, dtype=torch.uint8)
    save_file(weights, file, metadata={"format": "pt"})
    config = json.loads(file.with_name("config.json").read_text())
    config["quantization_config"] = {"quant_method": "mxfp4"}
    file.with_name("config.json").write_text(json.dumps(config))


def todays_tokenizer(name: str) -> Any:
    """Return the tokenizer of a family of ``todays``, with a pre-tokenizer that llama.cpp has."""
    tokenizer = todays.tokenizer_of(name)
    tokenizer.backend_tokenizer.pre_tokenizer = split_by(QWEN35)
    return tokenizer


class Run:
    """A run on the base in ``home``, whose trained tensors have random values."""

    def __init__(self, home: Path, *words: str) -> None:
        self.home, self.folder = home, home / "run"
        usual = [f"--model.path={home / 'base'}", "--model.kind=causal-lm", "--pipeline.stages=1"]
        self.config = read_arguments([*usual, *words])
        model = Pretrained(self.config, 8, ())
        self.weights = {
            n: x.detach() for n, x in model.named_tensors(model.build_stages([0])).items()
        }
        for tensor in self.weights.values():
            tensor.add_(torch.randn_like(tensor), alpha=0.03)
        kept_files.save_base_files(self.config, (), self.folder)
        self.config = as_stored(self.config, self.folder)
        (self.folder / "run.json").write_text('{"system": ""}')

    def export(self, form: str = "gguf", dtype: str = "f32", as_held: bool = True) -> Path:
        """Return the GGUF file of an export, or else its folder."""
        (out := self.home / f"{form}-{dtype}{'' if as_held else '-original'}").mkdir()
        if not form.startswith("gguf"):
            stored_as = torch.bfloat16 if dtype == "bf16" else None
            pretrained.export_run(
                self.config, self.weights, form, self.folder, out, stored_as, as_held
            )
            return out
        pretrained.check_gguf_exportable(self.config, form, self.folder, dtype)
        pretrained.export_gguf(self.config, self.weights, form, self.folder, out, dtype, as_held)
        return next(out.glob("*.gguf"))
