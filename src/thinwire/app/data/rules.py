"""Turns the number ``data.rules`` into named switches.

A run stores the version of its rules, so that it resumes with the samples, the tensors and the loss
that it began with. A change to the tensors or the loss gets a switch here, which is off for earlier
runs. A mend of reading gets none, since a run keeps its samples or migrates. Data that are only
evaluated are read by today's rules, so that all runs get the same tokens: code that reads them asks
with ``data.reading_rules``, and code that builds the model with ``data.rules``.

Other code may pass the number on, but never compares it. ``docs/formats/compatibility.md`` tells
users the main limits of each version, and sends them here for all differences.
"""

from __future__ import annotations

import dataclasses
import functools
from typing import Any

RULES = 10  # the rules of a new run


def _since(rules: int) -> Any:
    """Declare a switch that is on from ``rules`` on."""
    return dataclasses.field(metadata={"since": rules})


@dataclasses.dataclass(frozen=True)
class Switches:
    """The behaviour of a run in each respect in which the versions of the rules differ."""

    # Files and splits

    #: The built-in GPT reads tables too, instead of reading every file as a text.
    gpt_reads_tables: bool = _since(2)
    #: Images may have any format, their splits any spelling, and their classes may come from a
    #: table or from their names.
    finds_image_layouts: bool = _since(2)
    #: A path may name a configuration, and a split after ``#``. The card of a data set is read.
    reads_cards: bool = _since(3)
    #: Whether the name of a file or a folder names a split depends on the names beside it.
    splits_by_siblings: bool = _since(3)
    #: Of validation data with several splits only one is taken, and it must not be trained on.
    validates_on_one_split: bool = _since(3)
    #: Of a folder with texts and tables, the texts are read if they are the larger. The built-in
    #: GPT chooses in the same way as pretrained models do.
    weighs_texts_against_tables: bool = _since(4)
    #: If a text lies beside the folders, these are classes only if the model needs classes.
    heeds_loose_texts: bool = _since(4)
    #: A column of splits may name unknown splits too, whose rows are left out.
    skips_unknown_splits: bool = _since(4)
    #: Records that are validated or tested on are not trained on.
    removes_leaks: bool = _since(4)
    #: Nor is a conversation that differs from a held-out one only in its ids and metadata, or that
    #: begins with it. This holds for a fraction that is held out too.
    finds_leaked_chats: bool = _since(6)
    #: A file that a list names both by its absolute and by its relative path is read once.
    reads_files_once: bool = _since(6)
    #: A valid CSV file is read as it is, without repairs, and cells may have control characters.
    trusts_valid_tables: bool = _since(4)
    #: A text that is named beside tables is read too.
    reads_named_texts: bool = _since(8)
    #: The values of parquet and arrow files are read as the JSON that they were made of: Arrow's
    #: JSON type is decoded, and the nulls with which it pads objects are dropped.
    restores_arrow_values: bool = _since(6)

    # Large data

    #: The unpacked size of a file is measured instead of guessed from its name, and is limited.
    measures_unpacked_size: bool = _since(4)
    #: The records in memory are limited. Beyond the limit they are stored on disk, or refused.
    limits_memory: bool = _since(4)
    #: A JSON Lines file may be copied to disk in blocks instead of row by row.
    copies_json_blocks: bool = _since(4)
    #: Plain messages are stored in a compact form, which changes the digest of the records.
    stores_plain_messages: bool = _since(4)
    #: Conversations that are stored on disk are packed too.
    packs_stored_chats: bool = _since(4)

    # Columns and rows

    #: For a pretrained model, formats and columns are detected, and labels may vary in spelling.
    detects_columns: bool = _since(2)
    #: The later rows of a table can change its columns, and not only the first rows decide.
    revises_columns: bool = _since(4)
    #: Columns that add to an answer or rate it are read. Nested texts, conversations with media
    #: and labels that can't be classes are refused.
    checks_columns: bool = _since(4)
    #: A classifier reads two columns of texts as a pair.
    reads_text_pairs: bool = _since(4)
    #: A column that is named as the gold label goes before the other usual names of labels.
    prefers_gold_labels: bool = _since(4)
    #: The rows of one table may have different ones of the usual shapes.
    mixes_row_shapes: bool = _since(4)
    #: Questions, their context and answers may be lists, objects or JSON, and an empty list counts
    #: as an empty cell. Without this, the first answer of a list is taken.
    reads_structured_cells: bool = _since(4)
    #: A row that is left out is counted by the thing that it lacks, not always as "no text".
    names_empty_cells: bool = _since(4)

    # Conversations

    #: Other forms of conversations, such as those of Anthropic's API, become the usual one.
    #: Without this, only ``chosen``, ``weight`` and ``train`` are known.
    converts_chat_forms: bool = _since(4)
    #: The text of a message part is looked for under more names, and results of tools keep their
    #: names and the fields of their message.
    converts_message_parts: bool = _since(5)
    #: Tools may be declared in groups, and arguments may have other names or be encoded twice.
    converts_tool_forms: bool = _since(5)
    #: A system message without content does not drop its row, a refusal is an answer, and a message
    #: with an empty list or only metadata counts as empty.
    reads_empty_messages: bool = _since(5)
    #: The column ``chat_template_kwargs`` gives each conversation arguments for the chat template.
    reads_template_arguments: bool = _since(6)
    #: In a list of texts, those that are the JSON of messages or of tools are decoded.
    decodes_listed_json: bool = _since(6)
    #: Calls of tools that follow a message of the assistant become part of that message.
    merges_calls: bool = _since(6)
    #: Pairs are read in more forms, and a plain question gets the chat template.
    reads_pair_forms: bool = _since(8)
    #: The images of chats are read, and are found by their values instead of a column's name.
    reads_images: bool = _since(8)

    # Tokens and samples

    #: Packed conversations stay whole instead of being cut anywhere.
    packs_whole_chats: bool = _since(2)
    #: Packed texts do not attend to each other, and plain texts are packed by their ends.
    keeps_texts_apart: bool = _since(3)
    #: A text that is not packed is cut to the context, without one more token as a target.
    cuts_to_context: bool = _since(3)
    #: Messages are converted to the form that the chat template expects, and answers are not
    #: masked by the generation prompt alone.
    fits_chat_template: bool = _since(3)
    #: A text that starts with the begin token does not get a second one from the tokenizer.
    begins_once: bool = _since(3)
    #: The chat template gets the reasoning of a message under each of its usual names.
    aliases_reasoning: bool = _since(4)
    #: A chat is written with thinking on if it has reasoning, and otherwise with thinking off. Its
    #: answers begin as the generation prompt ends.
    follows_thinking: bool = _since(6)
    #: The last samples of an epoch are trained on even if they are fewer than the micro-batches.
    keeps_last_samples: bool = _since(5)
    #: Each answer of a chat or a pair is written as a model generates it, behind its own prompt.
    writes_turns: bool = _since(8)
    #: A plain text is split into pieces beside chats too, and each piece begins with BOS.
    splits_documents: bool = _since(8)

    # The model: its tensors, their dtypes and the loss

    #: A decoder that classifies has a padding token, by which it finds the end of a text.
    pools_by_pad_token: bool = _since(3)
    #: A model that also reads images keeps its own class. LoRA adapts its text model by default,
    #: and leaves the other parts frozen.
    handles_multimodal_models: bool = _since(3)
    #: The head is untied from the embedding if the checkpoint stores one of its own.
    unties_stored_head: bool = _since(3)
    #: The head of a causal model computes its logits in chunks.
    chunks_head: bool = _since(3)
    #: A mixture of experts adds the load-balancing loss of its routers.
    adds_router_loss: bool = _since(3)
    #: A quantized model has quantized experts too, instead of experts in float32.
    quantizes_experts: bool = _since(3)
    #: With LoRA, layers that the checkpoint lacks, such as a new pooler, are trained whole.
    trains_new_layers: bool = _since(3)
    #: ``all-linear`` counts among other names in ``lora.targets`` too.
    combines_lora_targets: bool = _since(3)
    #: The run folder has the configuration and the tokenizer in the layout of the base model.
    keeps_base_layout: bool = _since(3)
    #: Beside quantized blocks, the embedding, the head and the activations are in bfloat16.
    narrows_beside_quantized: bool = _since(4)
    #: Each micro-batch is only as wide as its longest text, not as the longest of its step.
    trims_microbatches: bool = _since(5)
    #: Adapters compute in the dtype of their input, and the layers of ``lora.modules_to_save`` have
    #: master weights in float32.
    mixes_lora_precision: bool = _since(5)
    #: A trial shows whether a model packs texts and shares prefixes, instead of a list of names.
    flattens_by_trial: bool = _since(6)
    #: Frozen embedding tables keep the dtype in which they are stored.
    keeps_table_dtype: bool = _since(6)
    #: Each stage holds the per-layer embeddings of its own blocks, instead of receiving them.
    splits_per_layer_embeddings: bool = _since(6)
    #: A model without a limit of positions has a default context of 8,192 tokens, instead of 2**30.
    bounds_unlimited_context: bool = _since(6)
    #: Every pretrained text model has budgets of bits by default, not only a causal one with LoRA.
    budgets_all_texts: bool = _since(6)
    #: A default budget caches the share of the samples that fits, instead of all or none.
    caches_a_share: bool = _since(8)
    #: One rank owns a tied embedding and sends the rows that a step uses, instead of all ranks
    #: summing its whole gradient.
    sends_tied_rows: bool = _since(6)
    #: Beside quantized blocks, each accelerator multiplies in its fastest dtype. One that
    #: multiplies in float16 holds its weights so, instead of in bfloat16.
    suits_dtype_to_device: bool = _since(6)
    #: The products of a layer in 16 bits and of its adapter are added before rounding.
    rounds_lora_once: bool = _since(6)
    #: Attention with sinks, as in gpt-oss, takes a fused kernel, which rounds differently.
    fuses_attention_sinks: bool = _since(7)
    #: A mixture of experts flattens texts also if its configuration sets ``output_router_logits``.
    flattens_despite_routers: bool = _since(7)
    #: Experts that are published in MXFP4 keep their values, instead of being quantized again.
    keeps_mxfp4: bool = _since(8)
    #: A pipeline splits the few micro-batches of a small step, so that its stages overlap.
    splits_small_steps: bool = _since(9)
    #: In bfloat16, a CPU may take thinwire's kernel for attention, which rounds differently.
    has_cpu_attention: bool = _since(10)
    #: A validation does not round the logits of a head in bfloat16.
    widens_logits: bool = _since(10)


@functools.cache  # Readers ask for each row.
def switches(rules: int) -> Switches:
    """Return the switches of a run whose ``data.rules`` is ``rules``."""
    fields = dataclasses.fields(Switches)
    return Switches(**{field.name: rules >= field.metadata["since"] for field in fields})


def rules_for_finding_chats(rules: int) -> int:
    """Return the rules by which a run tells whether a column holds conversations.

    Earlier runs find their columns as rules 4 do, and then read the rows by their own rules.
    """
    return max(rules, 4)


def rules_for_added_data(rules: int) -> int:
    """Return the rules by which a run reads data beside, or in place of, its training data.

    These need not follow rules 1, which take names and labels only as they are written.
    """
    return max(rules, 2)
