"""Writes stopped runs on models whose tensors an earlier release has built otherwise than today's.

Run it from today's checkout: ``python -m tests.released.store_models RELEASE CHECKOUT``. The models
come from today's helpers, which those releases lack. The runs come from the release's commands.
"""

import json
import sys
import tempfile
from pathlib import Path

import torch
import transformers
from safetensors.torch import load_file, save_file

from tests.models import saved, todays
from tests.released import store
from tests.released.release import Release

STEPS = 24
COMMON = [f"--steps={STEPS}", "--train.batch=4", "--train.lr=0.02", "--model.context=32"]
COMMON += ["--pipeline.microbatches=2", "--link.rate=none", "--threads=1", "--data.validation=0.2"]
#: Packed chats have attended to each other in 126108d, so their score would differ from today's.
CHATS = ["--model.kind=causal-lm", "--data.path=chats.jsonl", "--data.loss=assistant"]
CHATS += ["--data.pack=false"]
CLASSES = ["--model.kind=classifier", "--data.path=classes.jsonl"]
LORA = "--lora.rank=2"
BEST = ["--train.eval_steps=4", "--train.load_best_model_at_end=true"]
#: 126108d refuses Gemma 3 and 4 with a vision tower, so nobody has such a run.
CASES = {
    "126108d": {
        "own-head-lora": ["--model.path=own-head", *CHATS, LORA, *BEST],
        "own-head-full": ["--model.path=own-head", *CHATS],
        "experts-nf4": [
            *("--model.path=experts", *CHATS, LORA),
            *("--model.dtype=nf4", "--lora.targets=q_proj,v_proj"),
        ],
        "qwen3.5-lora": ["--model.path=qwen3.5", *CHATS, LORA, *BEST],
        "qwen3.5-full": ["--model.path=qwen3.5", *CHATS],
        "head-among-targets": [
            *("--model.path=llama", *CHATS, LORA),
            "--lora.targets=all-linear,lm_head",
        ],
        "new-pooler": ["--model.path=masked-bert", *CLASSES, LORA, *BEST],
        "no-pad-token": ["--model.path=without-pad", *CLASSES, LORA],
        "other-pad-token": ["--model.path=padded-by-end", *CLASSES],
        "older-layout": ["--model.path=older-files", *CHATS, LORA],
    },
    "3cc7fdf6": {
        "mxfp4-nf4": ["--model.path=mxfp4", *CHATS, LORA, "--model.dtype=nf4", *BEST],
    },
}

#: With large weights, the logits depend on each of them.
SIZES = {"vocab_size": 128, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2}
SIZES |= {"num_attention_heads": 2, "initializer_range": 0.2, "pad_token_id": 0}
DECODER = SIZES | {"num_key_value_heads": 1, "head_dim": 8, "bos_token_id": 1, "eos_token_id": 2}


def save_model(folder, model, **arguments):
    """Save a model with values that 16 bits hold, which an archive compresses to half."""
    model.bfloat16().float().save_pretrained(folder, **arguments)
    saved.tokenizer().save_pretrained(folder)


def build_model(name, **settings):
    model_class = getattr(transformers, name)
    return model_class(model_class.config_class(**settings))


def edit_json(file, *removed, **changes):
    entries = json.loads(file.read_text()) | changes
    file.write_text(json.dumps({name: entries[name] for name in entries if name not in removed}))


def save_llama(folder, **changes):
    save_model(folder, build_model("LlamaForCausalLM", **DECODER | changes))


def save_own_head(folder):
    """The configuration ties the head, but the checkpoint stores another one."""
    save_llama(folder)
    edit_json(folder / "config.json", tie_word_embeddings=True)


def save_without_pad(folder):
    """The first Llamas say so by -1. With ``None``, 126108d refuses to train a classifier."""
    save_llama(folder)
    edit_json(folder / "config.json", pad_token_id=-1)
    edit_json(folder / "tokenizer_config.json", "pad_token")


def save_padded_by_end(folder):
    """The configuration pads with the end token, as users have made 126108d accept a decoder."""
    save_llama(folder, pad_token_id=2)


def save_older_files(folder):
    """The configuration and the chat template are written as transformers 4 has written them."""
    save_llama(folder)
    entries = {"rope_theta": 500.0, "rope_scaling": None, "torch_dtype": "float32"}
    edit_json(folder / "config.json", "rope_parameters", "dtype", **entries)
    edit_json(folder / "tokenizer_config.json", chat_template=saved.TEMPLATE)
    (folder / "chat_template.jinja").unlink()


def save_masked_bert(folder):
    """A model for masked words has no pooler, which a classifier needs."""
    save_model(folder, build_model("BertForMaskedLM", max_position_embeddings=32, **SIZES))


def save_experts(folder):
    sizes = {"hidden_size": 64, "moe_intermediate_size": 64, "num_experts": 2}
    model = build_model("Qwen3MoeForCausalLM", num_experts_per_tok=2, **DECODER | sizes)
    save_model(folder, model, save_original_format=False)  # 126108d reads only fused experts.


def save_qwen(folder):
    sizes = {"linear_key_head_dim": 4, "linear_value_head_dim": 4, "linear_num_value_heads": 2}
    sizes |= {"head_dim": 32, "layer_types": ["linear_attention", "full_attention"]}
    config = todays.config_of("qwen3.5", **DECODER | sizes)
    config.vision_config.update({"hidden_size": 8, "intermediate_size": 8, "patch_size": 2})
    # The tokens of media must be none that the chats have.
    names = [name for name in vars(config) if name.endswith("_token_id")]
    for token, name in enumerate(names, len(saved.tokenizer())):
        setattr(config, name, token)
    save_model(folder, transformers.Qwen3_5ForConditionalGeneration(config))


def save_mxfp4(folder):
    """The experts of this gpt-oss are stored as the published ones are."""
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_local_experts": 2}
    save_model(folder, todays.build("gpt-oss", **DECODER | sizes))
    file = folder / "model.safetensors"
    weights = {name: tensor.clone() for name, tensor in load_file(file).items()}
    for name in [name for name in weights if name.endswith("_proj")]:
        experts, inputs, outputs = weights.pop(name).shape
        grid = (experts, outputs, inputs // 32)
        weights[f"{name}_blocks"] = torch.randint(256, (*grid, 16), dtype=torch.uint8)
        weights[f"{name}_scales"] = torch.randint(120, 123, grid, dtype=torch.uint8)
    save_file(weights, file, metadata={"format": "pt"})
    edit_json(folder / "config.json", quantization_config={"quant_method": "mxfp4"})


BASES = {
    "llama": save_llama,
    "own-head": save_own_head,
    "without-pad": save_without_pad,
    "padded-by-end": save_padded_by_end,
    "older-files": save_older_files,
    "masked-bert": save_masked_bert,
    "experts": save_experts,
    "qwen3.5": save_qwen,
    "mxfp4": save_mxfp4,
}


def store_case(release, folder, case, words):
    """Leave a stopped run and its base in ``folder``, and return its losses so far."""
    base = words[0].removeprefix("--model.path=")
    torch.manual_seed(0)
    BASES[base](folder / base)
    metrics = folder / case / "metrics.jsonl"

    def is_in_second_epoch():
        return metrics.exists() and metrics.read_text().count('"loss"') >= 13

    release.interrupt(folder, "train", *COMMON, *words, f"--out={case}", when=is_in_second_epoch)
    store.make_paths_relative(folder, case)
    losses = store.read_step_losses(folder / case)
    assert len(losses) < STEPS - 4, f"{case} has stopped too late"
    return losses


def main(name, checkout):
    with tempfile.TemporaryDirectory() as scratch, Release(checkout) as release:
        folder = Path(scratch)
        saved.chats(folder / "chats.jsonl", 36)
        saved.classified(folder / "classes.jsonl", 36)
        losses = {}
        for case, words in CASES[name].items():
            losses[case] = store_case(release, folder, case, words)
            print(f"{case} is stored", flush=True)
        store.write_archive(folder, losses, Path(__file__).with_name(f"{name}-models.txz"))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
