"""Convert the data sets, and the settings that make samples of their rows."""

from __future__ import annotations

import json

from thinwire.config.config import DataConfig
from thinwire.config.foreign import dpo
from thinwire.config.foreign.section import Section
from thinwire.config.foreign.sources import paths_of

_PLAIN = ("completion", "pretrain")  # axolotl's types of data sets without prompts
_OWN_TEMPLATE = "the tokenizer's chat template is used (see --data.chat-template)"
#: The handling of a row that is longer than a sample, for each of TRL's packing strategies.
_PACKING = {"bfd": "truncate", "ffd": "truncate", "bfd_split": "split", "bfd-requeue": "split"}


def convert(file: Section) -> None:
    """Take the data sets and their settings out of ``file``."""
    name = file.first("sequence_len", "max_length", "max_seq_length")
    file.values["model.context"] = file.whole(name, 512 if file.is_axolotl else 1024)
    file.values["data.pack"] = file.flag(file.first("sample_packing", "packing"))
    file.values["data.validation"] = 0.0
    (_of_axolotl if file.is_axolotl else _of_trl)(file)
    instead = "the whole data set is fetched and shuffled (NAME#train[:1%] takes a part)"
    file.drop("streaming", "dataset_streaming", instead=instead)


def _of_axolotl(file: Section) -> None:
    values, is_pretraining = file.values, "pretraining_dataset" in file.rest
    if is_pretraining:
        file.drop("datasets")
        if isinstance(stream := file.rest["pretraining_dataset"], str | dict):
            file.rest["pretraining_dataset"] = [{"path": stream} if type(stream) is str else stream]
        file.rest["streaming"] = True
    entries = file.sections("pretraining_dataset" if is_pretraining else "datasets")
    tests = file.sections("test_datasets")
    _train_on(file, [path for entry in entries for path in paths_of(entry, "train")])
    if tests:
        file.drop("val_set_size")
        values["data.validation"] = ",".join(p for entry in tests for p in paths_of(entry, "test"))
    else:
        _hold_out(file, "val_set_size")
    every = [*entries, *tests]
    if "train.dpo" in values:
        for entry in every:
            dpo.convert_entry(entry)
        _long_rows(file, [])
    else:
        _convert_types(file, entries, tests, is_pretraining)
    _template(file, every)
    for entry in every:
        entry.section("message_property_mappings").close()
        entry.close()


def _convert_types(
    file: Section, entries: list[Section], tests: list[Section], is_pretraining: bool
) -> None:
    """Convert how axolotl makes samples of the rows in supervised fine-tuning."""
    values = file.values
    every = [*entries, *tests]
    types = [_type(entry, "pretrain" if is_pretraining else "") for entry in every]
    has_prompts = any(kind not in ("", *_PLAIN) for kind in types)
    values["data.loss"] = "all" if file.flag("train_on_inputs") or not has_prompts else "assistant"
    _long_rows(file, [kind in _PLAIN for kind in types[: len(entries)]])
    columns = [_column(entry) for entry in every]
    if values["data.loss"] == "all" and {kind.partition(":")[0] for kind in types} == {"alpaca"}:
        columns = ["instruction"]  # or a column named text would be taken instead
    _columns(file, columns)


def _type(entry: Section, default: str) -> str:
    """Take the type of one of axolotl's data sets, which decides how its prompts are written."""
    instead = "prompts are written by the tokenizer's chat template"
    if isinstance(entry.rest.get("type"), dict):
        custom = entry.section("type")
        entry.differs("type", custom.rest, instead)
        prompt = [custom.text("field_instruction", "instruction"), custom.text("field_input")]
        columns = [*filter(None, prompt), custom.text("field_output", "output")]
        if columns != ["instruction", "output"]:  # which are found together with input
            entry.rest["field"] = ",".join(columns)
        return "custom"
    kind = entry.text("type", default)
    if any(word in kind for word in ("bradley_terry", "stepwise_supervised", "kd.")):
        entry.refuse("type", kind, "is not for supervised fine-tuning, which thinwire converts")
    if not kind:
        entry.differs("type", "none", "the rows are read as texts, not as ready token ids")
    elif kind not in (*_PLAIN, "chat_template"):
        entry.differs("type", kind, instead)
    return kind


def _column(entry: Section) -> str:
    return entry.text(entry.first("field", "field_messages", "text_column"))


def _long_rows(file: Section, are_plain: list[bool]) -> None:
    """Convert what axolotl does with long rows: it splits plain texts, and drops the others."""
    name = "excess_length_strategy"
    strategy = file.text(name, "drop")
    if strategy not in ("drop", "truncate"):
        file.differs(name, strategy, "long rows are dropped")
        strategy = "drop"
    file.values["data.long_texts"] = "split" if any(are_plain) else strategy
    if any(are_plain) and not all(are_plain):
        file.differs(name, strategy, "long conversations are split, as the plain texts are")


def _of_trl(file: Section) -> None:
    values = file.values
    if "datasets" in file.rest or "dataset_mixture" in file.rest:
        file.drop("dataset_name", "dataset_config", "dataset_train_split", "dataset_test_split")
        _mixture(file)
    elif "dataset_mixer" in file.rest:
        _mixer(file)
    elif "dataset_name" in file.rest:
        _named(file)
    if "train.dpo" in values:
        _template(file, [])
        return
    if column := file.text("dataset_text_field"):
        values["data.text"] = column
    only_completion = file.flag("completion_only_loss", True)
    values["data.loss"] = "completion" if only_completion else "all"
    if file.flag("assistant_only_loss"):
        values["data.loss"] = "assistant"
    values["data.long_texts"] = "truncate"
    if values["data.pack"]:
        strategy = file.text("packing_strategy", "bfd")
        values["data.long_texts"] = _PACKING.get(strategy, "split")
        if strategy not in _PACKING:
            file.differs("packing_strategy", strategy, "packed texts do not attend to each other")
    file.drop("packing_strategy")
    _template(file, [])


def _is_validated(file: Section) -> bool:
    """Return whether TRL validates; YAML reads ``no`` as false."""
    strategy = file.rest.get(file.first("eval_strategy", "evaluation_strategy"), "no")
    return strategy not in ("no", False)


def _entry(file: Section, name: str, /, **settings: object) -> Section:
    """Return the entry of a data set that the file describes in another way."""
    file.rest[name] = settings
    return file.section(name)


def _named(file: Section) -> None:
    """Convert TRL's single data set."""
    source = {"path": file.text("dataset_name"), "name": file.text("dataset_config")}
    train, test = file.text("dataset_train_split", "train"), file.text("dataset_test_split", "test")
    _train_on(file, paths_of(_entry(file, "dataset", **source), train))
    if _is_validated(file):
        file.values["data.validation"] = ",".join(paths_of(_entry(file, "dataset", **source), test))


def _mixture(file: Section) -> None:
    """Convert TRL's ``datasets``, or the alignment handbook's ``dataset_mixture``."""
    mixture = file if "datasets" in file.rest else file.section("dataset_mixture")
    paths, columns, shares = list[str](), list[str](), list[str]()
    for entry in mixture.sections("datasets"):
        for theirs, ours in (("id", "path"), ("config", "name")):
            if theirs in entry.rest:
                entry.rest[ours] = entry.rest.pop(theirs)
        own = _part(entry, "weight", paths_of(entry, "train"))
        paths += own
        if (share := entry.number("fraction")) > 0:
            shares += [f"{path}:{share / len(own):f}" for path in own]
        selected = entry.texts("columns")
        columns.append(selected[0] if len(selected) == 1 else "")
        entry.close()
    _train_on(file, paths)
    if "train.dpo" not in file.values:
        _columns(file, columns)
    _hold_out(mixture, "test_split_size")
    if shares:
        file.values["data.mix"] = tuple(shares)
        file.values.pop("data.path")
        file.differs("fraction", "…", "the shares hold, but rows are repeated instead of left out")
    if mixture is not file:
        file.values["data.seed"] = mixture.whole("seed")
        mixture.close()


def _mixer(file: Section) -> None:
    """Convert the alignment handbook's older ``dataset_mixer``, which has a weight for each id."""
    mixer, splits = file.section("dataset_mixer"), file.texts("dataset_splits") or ["train", "test"]
    train, test = list[str](), list[str]()
    for source in list(mixer.rest):
        paths = [paths_of(_entry(file, "dataset_mixer", path=source), name)[0] for name in splits]
        train += _part(mixer, source, [path for path in paths if "train" in path.split("#")[-1]])
        test += [path for path in paths if "train" not in path.split("#")[-1]]
    _train_on(file, train)
    if test and _is_validated(file):
        file.values["data.validation"] = ",".join(test)


def _part(entry: Section, name: str, paths: list[str]) -> list[str]:
    """Take the fraction of a data set's rows that the handbook trains on, and slice the paths."""
    weight = entry.number(name, 1)
    if weight <= 0:
        return []
    if weight == 1:
        return paths
    if weight > 1 or any(path.endswith("]") for path in paths):
        entry.differs(name, weight, "the data set is trained on once")
        return paths
    percent = max(1, round(100 * weight))
    entry.differs(name, weight, f"the first {percent}% of the rows are taken, not random ones")
    return [f"{path}[:{percent}%]" for path in paths]


def _train_on(file: Section, paths: list[str]) -> None:
    if paths:
        file.values["data.path"] = ",".join(paths)
    if len(set(paths)) < len(paths):
        twice = next(path for path in paths if paths.count(path) > 1)
        file.differs("datasets", twice, "a data set that is listed twice needs --data.mix")


def _hold_out(file: Section, name: str) -> None:
    """Convert the size of the validation set, which is a fraction or a number of rows."""
    size, path = file.number(name), file.values.get("data.path", "")
    if size < 1:
        file.values["data.validation"] = float(size)
    elif path.count("#") == 1 and not path.endswith("]"):
        rows = int(size)
        file.values |= {"data.path": f"{path}[:-{rows}]", "data.validation": f"{path}[-{rows}:]"}
        file.differs(name, size, "the last rows are held out, not random ones")
    else:
        file.values["data.validation"] = share = DataConfig.validation
        file.differs(name, size, f"{share:.0%} of the rows are held out (see --data.validation)")


def _columns(file: Section, columns: list[str]) -> None:
    """Set the column with the text, if all data sets name the same one."""
    if len(set(columns)) == 1 and columns[0]:
        file.values["data.text"] = columns[0]
    elif unusual := sorted({*columns} - {"", "text", "messages", "conversations"}):
        file.differs("columns", unusual, "each data set's column is found by its name or content")


def _template(file: Section, entries: list[Section]) -> None:
    """Convert the chat template, of which the file and each of its data sets may name one."""
    if arguments := file.section("chat_template_kwargs").rest:
        if not all(isinstance(value, str | int | float) for value in arguments.values()):
            file.refuse("chat_template_kwargs", arguments, "has a value that is no text or number")
        file.values["data.chat_template_kwargs"] = json.dumps(arguments)
    common = _template_of(file)
    chosen = [_template_of(entry) or common for entry in entries] or [common]
    for name, template in dict.fromkeys(filter(None, chosen)):
        is_jinja = template.endswith((".jinja", ".j2")) or "{%" in template or "{{" in template
        if template == "tokenizer_default":
            continue
        if template.startswith("tokenizer_default_fallback_"):
            file.differs(name, template, "if the tokenizer has no chat template, that is not used")
        elif len({*chosen}) > 1 or not is_jinja:
            file.differs(name, template, _OWN_TEMPLATE)
        else:
            file.values["data.chat_template"] = template


def _template_of(section: Section) -> tuple[str, str] | None:
    """Take a chat template's name, file or text, and return it with the name of its setting."""
    if section.rest.get("chat_template") == "jinja" and "chat_template_jinja" in section.rest:
        del section.rest["chat_template"]
    name = section.first("chat_template", "chat_template_jinja", "chat_template_path")
    template = section.text(name)
    section.drop("chat_template_jinja")
    return (name, template) if template else None
