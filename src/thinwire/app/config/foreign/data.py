"""Convert the data sets, and the settings that make samples of their rows."""

from __future__ import annotations

import json

from thinwire.app.config.config import DataConfig
from thinwire.app.config.foreign import dpo
from thinwire.app.config.foreign.section import Section
from thinwire.app.config.foreign.sources import take_paths

_PLAIN = ("completion", "pretrain")  # axolotl's types of data sets without prompts
_OWN_TEMPLATE = "the tokenizer's chat template is used (see --data.chat-template)"
#: The handling of a row that is longer than a sample, for each of TRL's packing strategies.
_PACKING = {"bfd": "truncate", "ffd": "truncate", "bfd_split": "split", "bfd-requeue": "split"}


def convert(file: Section) -> None:
    """Take the data sets and their settings out of ``file``."""
    name = file.find_name("sequence_len", "max_length", "max_seq_length")
    file.values["model.context"] = file.take_int(name, 512 if file.is_axolotl else 1024)
    file.values["data.pack"] = file.take_flag(file.find_name("sample_packing", "packing"))
    file.values["data.validation"] = 0.0
    (_convert_axolotl if file.is_axolotl else _convert_trl)(file)
    instead = "the whole data set is fetched and shuffled (NAME#train[:1%] takes a part)"
    file.drop("streaming", "dataset_streaming", instead=instead)


def _convert_axolotl(file: Section) -> None:
    values, is_pretraining = file.values, "pretraining_dataset" in file.rest
    if is_pretraining:
        file.drop("datasets")
        if isinstance(stream := file.rest["pretraining_dataset"], str | dict):
            file.rest["pretraining_dataset"] = [{"path": stream} if type(stream) is str else stream]
        file.rest["streaming"] = True
    entries = file.take_sections("pretraining_dataset" if is_pretraining else "datasets")
    tests = file.take_sections("test_datasets")
    _train_on(file, [path for entry in entries for path in take_paths(entry, "train")])
    if tests:
        file.drop("val_set_size")
        values["data.validation"] = ",".join(
            p for entry in tests for p in take_paths(entry, "test")
        )
    else:
        _hold_out(file, "val_set_size")
    every = [*entries, *tests]
    if "train.dpo" in values:
        for entry in every:
            dpo.convert_entry(entry)
        _convert_long_rows(file, [])
    else:
        _convert_types(file, entries, tests, is_pretraining)
    _convert_template(file, every)
    for entry in every:
        entry.take_section("message_property_mappings").close()
        entry.close()


def _convert_types(
    file: Section, entries: list[Section], tests: list[Section], is_pretraining: bool
) -> None:
    """Convert how axolotl makes samples of the rows in supervised fine-tuning."""
    values = file.values
    every = [*entries, *tests]
    types = [_take_type(entry, "pretrain" if is_pretraining else "") for entry in every]
    has_prompts = any(kind not in ("", *_PLAIN) for kind in types)
    values["data.loss"] = (
        "all" if file.take_flag("train_on_inputs") or not has_prompts else "assistant"
    )
    _convert_long_rows(file, [kind in _PLAIN for kind in types[: len(entries)]])
    columns = [_take_column(entry) for entry in every]
    if values["data.loss"] == "all" and {kind.partition(":")[0] for kind in types} == {"alpaca"}:
        columns = ["instruction"]  # or a column named text would be taken instead
    _set_column(file, columns)


def _take_type(entry: Section, default: str) -> str:
    """Take the type of one of axolotl's data sets, which decides how its prompts are written."""
    instead = "prompts are written by the tokenizer's chat template"
    if isinstance(entry.rest.get("type"), dict):
        custom = entry.take_section("type")
        entry.warn("type", custom.rest, instead)
        prompt = [
            custom.take_text("field_instruction", "instruction"),
            custom.take_text("field_input"),
        ]
        columns = [*filter(None, prompt), custom.take_text("field_output", "output")]
        if columns != ["instruction", "output"]:  # which are found together with input
            entry.rest["field"] = ",".join(columns)
        return "custom"
    kind = entry.take_text("type", default)
    if any(word in kind for word in ("bradley_terry", "stepwise_supervised", "kd.")):
        entry.refuse("type", kind, "is not for supervised fine-tuning, which thinwire converts")
    if not kind:
        entry.warn("type", "none", "the rows are read as texts, not as ready token ids")
    elif kind not in (*_PLAIN, "chat_template"):
        entry.warn("type", kind, instead)
    return kind


def _take_column(entry: Section) -> str:
    return entry.take_text(entry.find_name("field", "field_messages", "text_column"))


def _convert_long_rows(file: Section, are_plain: list[bool]) -> None:
    """Convert what axolotl does with long rows: it splits plain texts, and drops the others."""
    name = "excess_length_strategy"
    strategy = file.take_text(name, "drop")
    if strategy not in ("drop", "truncate"):
        file.warn(name, strategy, "long rows are dropped")
        strategy = "drop"
    file.values["data.long_texts"] = "split" if any(are_plain) else strategy
    if any(are_plain) and not all(are_plain):
        file.warn(name, strategy, "long conversations are split, as the plain texts are")


def _convert_trl(file: Section) -> None:
    values = file.values
    if "datasets" in file.rest or "dataset_mixture" in file.rest:
        file.drop("dataset_name", "dataset_config", "dataset_train_split", "dataset_test_split")
        _convert_mixture(file)
    elif "dataset_mixer" in file.rest:
        _convert_mixer(file)
    elif "dataset_name" in file.rest:
        _convert_dataset(file)
    if "train.dpo" in values:
        _convert_template(file, [])
        return
    if column := file.take_text("dataset_text_field"):
        values["data.text"] = column
    only_completion = file.take_flag("completion_only_loss", True)
    values["data.loss"] = "completion" if only_completion else "all"
    if file.take_flag("assistant_only_loss"):
        values["data.loss"] = "assistant"
    values["data.long_texts"] = "truncate"
    if values["data.pack"]:
        strategy = file.take_text("packing_strategy", "bfd")
        values["data.long_texts"] = _PACKING.get(strategy, "split")
        if strategy not in _PACKING:
            file.warn("packing_strategy", strategy, "packed texts do not attend to each other")
    file.drop("packing_strategy")
    _convert_template(file, [])


def _is_validated(file: Section) -> bool:
    """Return whether TRL validates; YAML reads ``no`` as false."""
    strategy = file.rest.get(file.find_name("eval_strategy", "evaluation_strategy"), "no")
    return strategy not in ("no", False)


def _make_entry(file: Section, name: str, /, **settings: object) -> Section:
    """Return the entry of a data set that the file describes in another way."""
    file.rest[name] = settings
    return file.take_section(name)


def _convert_dataset(file: Section) -> None:
    """Convert TRL's single data set."""
    source = {"path": file.take_text("dataset_name"), "name": file.take_text("dataset_config")}
    train, test = (
        file.take_text("dataset_train_split", "train"),
        file.take_text("dataset_test_split", "test"),
    )
    _train_on(file, take_paths(_make_entry(file, "dataset", **source), train))
    if _is_validated(file):
        file.values["data.validation"] = ",".join(
            take_paths(_make_entry(file, "dataset", **source), test)
        )


def _convert_mixture(file: Section) -> None:
    """Convert TRL's ``datasets``, or the alignment handbook's ``dataset_mixture``."""
    mixture = file if "datasets" in file.rest else file.take_section("dataset_mixture")
    paths, columns, shares = list[str](), list[str](), list[str]()
    for entry in mixture.take_sections("datasets"):
        for theirs, ours in (("id", "path"), ("config", "name")):
            if theirs in entry.rest:
                entry.rest[ours] = entry.rest.pop(theirs)
        own = _take_fraction(entry, "weight", take_paths(entry, "train"))
        paths += own
        if (share := entry.take_number("fraction")) > 0:
            shares += [f"{path}:{share / len(own):f}" for path in own]
        selected = entry.take_texts("columns")
        columns.append(selected[0] if len(selected) == 1 else "")
        entry.close()
    _train_on(file, paths)
    if "train.dpo" not in file.values:
        _set_column(file, columns)
    _hold_out(mixture, "test_split_size")
    if shares:
        file.values["data.mix"] = tuple(shares)
        file.values.pop("data.path")
        file.warn("fraction", "…", "the shares hold, but rows are repeated instead of left out")
    if mixture is not file:
        file.values["data.seed"] = mixture.take_int("seed")
        mixture.close()


def _convert_mixer(file: Section) -> None:
    """Convert the alignment handbook's older ``dataset_mixer``, which has a weight for each id."""
    mixer, splits = (
        file.take_section("dataset_mixer"),
        file.take_texts("dataset_splits") or ["train", "test"],
    )
    train, test = list[str](), list[str]()
    for source in list(mixer.rest):
        paths = [
            take_paths(_make_entry(file, "dataset_mixer", path=source), name)[0] for name in splits
        ]
        train += _take_fraction(
            mixer, source, [path for path in paths if "train" in path.split("#")[-1]]
        )
        test += [path for path in paths if "train" not in path.split("#")[-1]]
    _train_on(file, train)
    if test and _is_validated(file):
        file.values["data.validation"] = ",".join(test)


def _take_fraction(entry: Section, name: str, paths: list[str]) -> list[str]:
    """Take the fraction of a data set's rows that the handbook trains on, and slice the paths."""
    weight = entry.take_number(name, 1)
    if weight <= 0:
        return []
    if weight == 1:
        return paths
    if weight > 1 or any(path.endswith("]") for path in paths):
        entry.warn(name, weight, "the data set is trained on once")
        return paths
    percent = max(1, round(100 * weight))
    entry.warn(name, weight, f"the first {percent}% of the rows are taken, not random ones")
    return [f"{path}[:{percent}%]" for path in paths]


def _train_on(file: Section, paths: list[str]) -> None:
    if paths:
        file.values["data.path"] = ",".join(paths)
    if len(set(paths)) < len(paths):
        twice = next(path for path in paths if paths.count(path) > 1)
        file.warn("datasets", twice, "a data set that is listed twice needs --data.mix")


def _hold_out(file: Section, name: str) -> None:
    """Convert the size of the validation set, which is a fraction or a number of rows."""
    size, path = file.take_number(name), file.values.get("data.path", "")
    if size < 1:
        file.values["data.validation"] = float(size)
    elif path.count("#") == 1 and not path.endswith("]"):
        rows = int(size)
        file.values |= {"data.path": f"{path}[:-{rows}]", "data.validation": f"{path}[-{rows}:]"}
        file.warn(name, size, "the last rows are held out, not random ones")
    else:
        file.values["data.validation"] = share = DataConfig.validation
        file.warn(name, size, f"{share:.0%} of the rows are held out (see --data.validation)")


def _set_column(file: Section, columns: list[str]) -> None:
    """Set the column with the text, if all data sets name the same one."""
    if len(set(columns)) == 1 and columns[0]:
        file.values["data.text"] = columns[0]
    elif unusual := sorted({*columns} - {"", "text", "messages", "conversations"}):
        file.warn("columns", unusual, "each data set's column is found by its name or content")


def _convert_template(file: Section, entries: list[Section]) -> None:
    """Convert the chat template, of which the file and each of its data sets may name one."""
    if arguments := file.take_section("chat_template_kwargs").rest:
        if not all(isinstance(value, str | int | float) for value in arguments.values()):
            file.refuse("chat_template_kwargs", arguments, "has a value that is no text or number")
        file.values["data.chat_template_kwargs"] = json.dumps(arguments)
    common = _take_template(file)
    chosen = [_take_template(entry) or common for entry in entries] or [common]
    for name, template in dict.fromkeys(filter(None, chosen)):
        is_file = template.lower().endswith((".jinja", ".j2"))
        is_jinja = is_file or "{%" in template or "{{" in template
        if template == "tokenizer_default":
            continue
        if template.startswith("tokenizer_default_fallback_"):
            file.warn(name, template, "if the tokenizer has no chat template, that is not used")
        elif len({*chosen}) > 1 or not is_jinja:
            file.warn(name, template, _OWN_TEMPLATE)
        else:
            file.values["data.chat_template"] = template


def _take_template(section: Section) -> tuple[str, str] | None:
    """Take a chat template's name, file or text, and return it with the name of its setting."""
    if section.rest.get("chat_template") == "jinja" and "chat_template_jinja" in section.rest:
        del section.rest["chat_template"]
    name = section.find_name("chat_template", "chat_template_jinja", "chat_template_path")
    template = section.take_text(name)
    section.drop("chat_template_jinja")
    return (name, template) if template else None
