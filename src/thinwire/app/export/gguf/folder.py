"""Writes the folder of a GGUF export: the model or its adapter, a Modelfile and the licence."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from thinwire.app.config.llama_cpp import find_converter
from thinwire.app.export.disk_needs import DiskNeeds
from thinwire.app.export.gguf.families import build_converter
from thinwire.app.export.gguf.modelfile import write_modelfile
from thinwire.app.export.gguf.server_defaults import general_metadata, pin_templates
from thinwire.app.export.gguf.tensors import MergedTensors, iter_lora_factors
from thinwire.app.export.gguf.vocabulary import Vocabulary
from thinwire.app.export.gguf.writing import estimate_disk_bytes, write_gguf
from thinwire.app.export.trained import TrainedModel
from thinwire.app.runs.chat_setup import ChatSetup
from thinwire.app.tasks.pretrained.base_model import base_files
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.models.files import Files
from thinwire.models.tensor_files import to_layout


def write_gguf_folder(
    trained: TrainedModel,
    tokenizer: Tokenizer,
    setup: ChatSetup,
    source: str,
    out: Path,
    dtype: str,
    alpha: float | None = None,
) -> list[str]:
    """Write a model as GGUF into the folder ``out``, and return notes for the user.

    Args:
        trained: The model.
        tokenizer: Its tokenizer, with the run's chat template.
        setup: How the model is to be asked.
        source: The folder or id that has its licence files.
        out: The folder to write to.
        dtype: The type of the matrices, such as f16, q4_0 or q4_k_m.
        alpha: LoRA's alpha, with which only the adapter is written. Default: the merged model.

    Raises:
        ConfigError: llama.cpp can't run the model, or a disk has too little space. Both are found
            before a weight is read.
    """
    config = trained.skeleton.config
    model = build_converter(config)
    merged = MergedTensors(trained, model)
    templates = pin_templates(_template_metadata(setup.template), tokenizer.hf, setup.system)
    template = tokenizer.template if templates else None
    size = config.get_text_config().vocab_size
    vocabulary = Vocabulary(
        tokenizer.hf, size, setup.stop_tokens, template, alpha is not None, model.name
    )
    needs = DiskNeeds(out)
    if alpha is None:
        path = out / f"model-{dtype}.gguf"
        metadata = {"general.type": "model", **model.metadata, **vocabulary.metadata, **templates}
        metadata |= general_metadata(trained.base, setup.sampling)
        layout, tensors, mxfp4 = merged.layout, iter(merged), merged.list_mxfp4()
        changed = merged.list_trained()
        needs.add_download(trained.base, trained.list_base_tensors(merged.sources))
        # The projector is written afterwards, in f16 and from whole files.
        if Files(source).has_vision_config() and find_converter() is not None:
            tower = trained.layout.keys() - merged.sources
            needs.written += 2 * sum(trained.layout[name].numel() for name in tower)
            needs.add_download(trained.base)
    else:
        path = out / f"adapter-{dtype}.gguf"
        metadata = {"general.type": "adapter", "adapter.type": "lora", "adapter.lora.alpha": alpha}
        layout = to_layout(factors := dict(iter_lora_factors(trained, model, alpha)))
        tensors, mxfp4 = iter(factors.items()), []
        changed = []  # The factors are the change itself, which rounding to nearest keeps.
        if default := templates.get("tokenizer.chat_template"):  # llama.cpp takes the base's.
            (out / "chat_template.jinja").write_bytes(default.encode())
    needs.written += estimate_disk_bytes(layout, dtype, mxfp4)
    # The vocabulary takes about as much as the tokenizer's files.
    needs.written += base_files.count_processor_bytes(source)
    needs.check()
    notes = [*model.notes, *vocabulary.notes]
    notes += write_modelfile(path, tokenizer, setup, model.name, vocabulary.bos, alpha is not None)
    base_files.copy_licences(source, out)
    return notes + write_gguf(path, model.name, metadata, layout, tensors, dtype, mxfp4, changed)


def _template_metadata(template: str | dict[str, str] | None) -> dict[str, Any]:
    """Return a tokenizer's chat template, or its named templates, by their GGUF keys."""
    named = template if isinstance(template, dict) else {"default": template} if template else {}
    return {f"tokenizer.chat_template.{n}".removesuffix(".default"): t for n, t in named.items()}
