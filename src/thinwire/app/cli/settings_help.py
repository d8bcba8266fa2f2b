"""The help of each setting, with the default that it has in the command that shows it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from thinwire.app.config.by_name import Setting, list_names
from thinwire.app.config.config import CAUSAL, KINDS, LANGUAGE, PRETRAINED, VISION
from thinwire.app.config.field import Role
from thinwire.utils.console.words import typed

#: Options name a task by its kind of model, of which only one task has several.
_TASK_NAMES = {task: kind for kind, task in KINDS.items()} | {VISION: "resnets"}
_DEFAULT = "Default: "  # begins the sentence in which a setting's own help describes its default


@dataclass(frozen=True)
class SettingsHelp:
    """How a command describes the settings of a run.

    Attributes:
        defaults: The defaults that differ from those of ``train``. Each is a value as it is typed,
            or a phrase of several words if the command chooses it.
        is_finetuning: Whether the command takes only pretrained models, with LoRA by default.
        prefixes: The names of the settings that the command uses begin with one of these.
        unused: Further settings that it has no use for.
    """

    defaults: Mapping[str, str] = field(default_factory=dict)
    is_finetuning: bool = False
    prefixes: tuple[str, ...] = ("",)
    unused: tuple[str, ...] = ()

    def is_used(self, setting: Setting) -> bool:
        """Return whether the setting can apply; ``--help-all`` shows the others last."""
        if self.is_finetuning and not {*PRETRAINED} & {*(setting.tasks or PRETRAINED)}:
            return False
        return setting.name.startswith(self.prefixes) and setting.name not in self.unused

    def format_whole(self, setting: Setting) -> str:
        """Return the whole help of a setting, with its choices and defaults."""
        text = ". ".join(self._split_sentences(setting))
        choices = _format_choices(setting)
        return f"{self._format_tasks(setting)}{text}{choices}{self._format_default(setting)}"

    def format_short(self, setting: Setting) -> str:
        """Return the first sentence of a setting's help, and its default if that is short."""
        first, *later = self._split_sentences(setting)
        text = ". ".join([first, *(one for one in later if one.startswith(_DEFAULT))])
        if setting.name not in self.defaults:
            if len(setting.otherwise) > 1:
                return f"{text} (the default depends on the model)"
            if setting.default is False:
                return text
        return f"{text}{_format_choices(setting)}{self._format_default(setting)}"

    def _split_sentences(self, setting: Setting) -> list[str]:
        """Return the sentences of a setting's help, without one on a default that is replaced."""
        sentences = setting.help.split(". ")
        if setting.name in self.defaults:
            return [one for one in sentences if not one.startswith(_DEFAULT)]
        return sentences

    def _format_tasks(self, setting: Setting) -> str:
        if setting.tasks is None:
            return ""
        if not {*PRETRAINED} <= {*setting.tasks}:
            return f"{', '.join(_TASK_NAMES[task] for task in setting.tasks)}: "
        if self.is_finetuning:
            return ""
        others = [_TASK_NAMES[task] for task in setting.tasks if task not in PRETRAINED]
        return f"{', '.join(['pretrained models', *others])}: "

    def _format_default(self, setting: Setting) -> str:
        if setting.name in self.defaults:
            text = self.defaults[setting.name]
            return f" (default: {text})" if " " in text else f" (default {text})"
        default = setting.default
        exceptions = dict(setting.otherwise)
        if self.is_finetuning:
            default = exceptions.get(CAUSAL, default)
            exceptions = {
                case: value
                for case, value in exceptions.items()
                if case not in (LANGUAGE, VISION) and value != default
            }
        if default in (None, (), "", "default"):  # the help says what these stand for
            return ""
        cases = [
            f", with {_TASK_NAMES.get(case, case)} {typed(value)}"
            for case, value in exceptions.items()
        ]
        return f" (default {typed(default)}{''.join(cases)})"


def _format_choices(setting: Setting) -> str:
    return f"; one of {', '.join(setting.choices)}" if setting.choices else ""


TRAIN_HELP = SettingsHelp(unused=("nprocs", "parallel.weight_by_samples"))
START_HELP = SettingsHelp(
    {
        "address": "this machine's name",
        "link.rate": "none",
        "pipeline.deadline": "600.0",
        "pipeline.first_deadline": "600.0",
    }
)
_MEASURED = "chosen when the run is arranged"
_IF_NEEDED = "only if the run does not fit otherwise"
#: tests/app/cli/test_help.py compares these with the settings of a run.
FINETUNE_HELP = SettingsHelp(
    {
        **START_HELP.defaults,
        **dict.fromkeys(list_names(Role.CODECS | Role.EXCHANGE | Role.REPLICAS), _MEASURED),
        "nproc": _MEASURED,
        "machines": "that of --nodes",
        "device": "auto",
        "export_to": "the folder adapter of the run, or export for all weights",
        "model.path": "the argument MODEL",
        "model.kind": "that of MODEL",
        "model.dtype": "the widest that fits, or bfloat16 if that is faster",
        "model.context": "the length of the longest chat; 128 to 1,024 for plain texts",
        "lora.rank": "16; none trains all weights",
        "lora.alpha": "twice the rank",
        "lora.targets": "all linear layers, but large experts are left out",
        "lora.tokens": "those that the model has never learned to write",
        "data.path": "the argument DATA",
        "data.loss": "the answers of chats, and all tokens of plain texts",
        "data.pack": "false for chats, and true for plain texts",
        "data.validation": "0.05 of the samples, but 3 to 500, and at most a fifth",
        "train.epochs": "3; down to 1 for large data, and up to 10 for small data",
        "train.batch": "4 to 16 by the size of the data, and up to 8 for each stage",
        "train.lr": "2e-4, 1e-5 with --dpo, or 5e-5 for all weights; more with a batch for many "
        "stages",
        "train.precision": "the fastest type of each GPU",
        "train.eval_steps": "chosen by the number of steps",
        "train.load_best_model_at_end": "true from 50 validation samples on",
        "train.save_best": "true with fewer than 50 validation samples",
        "train.examples": "3",
        "train.exact_validation": "false",
        "train.recompute": _IF_NEEDED,
        "train.offload": _IF_NEEDED,
        "train.offload_embeddings": _IF_NEEDED,
        "link.transport": _MEASURED,
        "parallel.pipeline": _MEASURED,
        "parallel.shares": _MEASURED,
        "pipeline.cuts": _MEASURED,
        "pipeline.microbatches": "for texts, as many as pipeline.microbatch_tokens makes",
        "pipeline.microbatch_tokens": _MEASURED,
        "pipeline.deadline": "60 on one machine, and 600 on several",
        "pipeline.first_deadline": "300 on one machine, and 600 on several",
    },
    is_finetuning=True,
    unused=("parallel.weight_by_samples",),
)
