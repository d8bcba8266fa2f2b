"""A tiny model in which each marked word is one token, so that targets tell what is trained."""

import collections
import itertools
import json

import tokenizers
import torch
import transformers

from tests.app.train_line import read_arguments
from thinwire.app.planning.resolve.choosing import build_sampler
from thinwire.app.planning.resolve.consistency import complete_config
from thinwire.app.tasks.registry import task_of

MARKS = [f"m{number}" for number in range(3000)]
_WORDS = ["<pad>", "?", "<start>", "<end>", "user", "assistant", "bad", "long" * 15, *MARKS]
#: It refuses the question "bad", as Gemma's refuses two questions in a row.
_TEMPLATE = (
    "{% for m in messages %}{{ raise_exception('no bad questions') if m.content == 'bad' }}"
    "<start> {{ m.role }} {{ m.content }}<end>{% endfor %}"
    "{% if add_generation_prompt %}<start> assistant {% endif %}"
)


def save_model(folder):
    """Write the model and its tokenizer, which has no BOS token, and return the folder."""
    ids = {word: number for number, word in enumerate(_WORDS)}
    inner = tokenizers.Tokenizer(tokenizers.models.WordLevel(ids, "?"))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    inner.add_special_tokens(["<start>", "<end>"])
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=inner, eos_token="<end>", pad_token="<pad>", chat_template=_TEMPLATE
    ).save_pretrained(folder)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2}
    config = transformers.LlamaConfig(
        vocab_size=len(ids), num_attention_heads=1, bos_token_id=None, eos_token_id=3, **sizes
    )
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    return folder


def write_chats(path, marks, questions=None):
    """Write a chat for each mark, which is its answer. ``questions`` has some by their index."""
    with path.open("w") as file:
        for index, mark in enumerate(marks):
            question = {"role": "user", "content": (questions or {}).get(index, "?")}
            chat = [question, {"role": "assistant", "content": mark}]
            print(json.dumps({"messages": chat}), file=file)
    return path


def load(model, *options, scratch=None):
    """Return the data of ``thinwire train`` with these options, its splits and its sampler."""
    words = [f"--model.path={model}", "--model.context=32", "--train.batch=4", *options]
    config = complete_config(read_arguments(words))
    task = task_of(config)
    data = task.load_data(config, scratch)
    splits = task.build_splits(config, data)
    return data, splits, build_sampler(config, task, splits.training)


def list_marks(samples, indices):
    """Return the marks that are targets of some samples, in their order."""
    words = (_WORDS[token] for token in samples.get_batch(indices).target.flatten() if token >= 0)
    return [word for word in words if word.startswith("m")]


def list_steps(sampler, count):
    """Return the samples of the first steps, of all replicas together."""
    return [torch.cat(parts) for _, parts in itertools.islice(sampler.iter_steps(), count)]


def count_epochs(splits, sampler, epochs):
    """Return how often each mark is trained on in each of the first epochs."""
    steps = sampler.steps_per_epoch
    batches = list_steps(sampler, epochs * steps)
    orders = (torch.cat(batches[first : first + steps]) for first in range(0, len(batches), steps))
    return [collections.Counter(list_marks(splits.training, order)) for order in orders]


def count_held_out(splits):
    """Return how often each mark is validated on."""
    indices = torch.arange(len(splits.validation))
    return collections.Counter(list_marks(splits.validation, indices) if len(indices) else ())
