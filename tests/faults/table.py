"""The faults, each with one short test that catches it.

If the code of a fault changes, rewrite the fault for the new code. If its test is to become
``long``, name another short test. ``make test-all SUITES=faults`` checks either change.
"""

from typing import NamedTuple


class Fault(NamedTuple):
    """A change of one line of the source.

    Attributes:
        name: What goes wrong, as a sentence.
        file: The path below ``src/thinwire``.
        old: A text that occurs exactly once in that file.
        new: The text that replaces it.
        test: The node id of a short test that then fails, with its case if it has several.
    """

    name: str
    file: str
    old: str
    new: str
    test: str


FAULTS = (
    # The delta scheme
    Fault(
        name="A second visit takes the codec of later visits.",
        file="schemes/delta.py",
        old="return self.change, self.first, self.second",
        new="return self.change, self.first, self.change",
        test="tests/schemes/test_delta.py::test_a_second_visit_in_more_bits_leaves_a_smaller_error",
    ),
    Fault(
        name="The sender keeps its exact value as the reference of a predicted change.",
        file="schemes/aq_sgd/prediction.py",
        old="m, q, payload if is_as_sent else None)\n        if gains",
        new="a, q, payload if is_as_sent else None)\n        if gains",
        test="tests/schemes/test_predicted.py::"
        "test_both_ends_keep_what_the_receiver_has_decoded_from_a_predicted_change",
    ),
    Fault(
        name="Evaluation uses the codec of changes.",
        file="schemes/delta.py",
        old="return build_table_scheme(self.first, self.by)",
        new="return build_table_scheme(self.change, self.by)",
        test="tests/schemes/test_delta.py::"
        "test_evaluation_sends_a_value_in_the_codec_of_first_visits[evaluated]",
    ),
    # The scale of the loss
    Fault(
        name="Gradients are not divided by the loss scale.",
        file="pipeline/gradients.py",
        old="parameter.grad.div_(scale)",
        new="parameter.grad.div_(1.0)",
        test="tests/pipeline/test_gradient_formulas.py::"
        "test_only_the_new_gradients_are_divided_by_the_scale_and_summed_over_owners[2.7]",
    ),
    Fault(
        name="A step that has overflowed is applied.",
        file="app/planning/precision.py",
        old="return not overflow",
        new="return True",
        test="tests/app/train/test_step_rules.py::"
        "test_an_overflow_skips_the_step_and_halves_the_loss_scale",
    ),
    Fault(
        name="Each replica divides its loss by its own targets.",
        file="app/train/trainer.py",
        old="None if run.replicas.reducer is None else batch.num_targets",
        new="None",
        test="tests/app/train/test_step_rules.py::"
        "test_the_gradients_of_replicas_add_up_to_that_of_their_whole_batch",
    ),
    # The sampler
    Fault(
        name="Every epoch has the same order.",
        file="app/tasks/batches.py",
        old="self._replica_orders(0 if self.fixed else epoch)",
        new="self._replica_orders(0)",
        test="tests/app/tasks/test_batches.py::"
        "test_a_sampler_gives_each_epoch_all_samples_in_a_new_order",
    ),
    Fault(
        name="A resumed run skips batches in every later epoch.",
        file="app/tasks/batches.py",
        old="epoch, skipped = epoch + 1, 0",
        new="epoch = epoch + 1",
        test="tests/app/tasks/test_batches.py::"
        "test_a_resumed_sampler_goes_on_through_whole_epochs[1-False]",
    ),
    # Masks
    Fault(
        name="The loss mask is not shifted with the targets.",
        file="app/tasks/pretrained/samples.py",
        old="self.tokens.loss_mask[(at + 1).clamp",
        new="self.tokens.loss_mask[at.clamp",
        test="tests/app/tasks/pretrained/test_texts.py::"
        "test_only_what_the_assistant_says_counts_packed_or_not",
    ),
    Fault(
        name="The sliding window is one too wide.",
        file="models/flattening/masks.py",
        old="(seen > seeing - size)",
        new="(seen >= seeing - size)",
        test="tests/models/test_flattening.py::"
        "test_each_text_of_a_row_has_the_masks_of_transformers[[7, 2, 5]-sdpa]",
    ),
    Fault(
        name="A packed text predicts the first token of the next one.",
        file="app/tasks/pretrained/samples.py",
        old="batch.target.masked_fill(ends, IGNORED)",
        new="batch.target",
        test="tests/app/tasks/pretrained/test_documents.py::"
        "test_each_token_of_a_document_is_trained_once_or_held_out[2]",
    ),
    # Checkpoints
    Fault(
        name="The random state is not restored.",
        file="app/train/checkpoint/resume.py",
        old="set_generator_states(progress, run.place.device)",
        new="pass",
        test="tests/app/train/distributed/test_resume.py::"
        "test_a_stopped_and_resumed_run_equals_an_uninterrupted_one_bit_for_bit"
        "[stochastic, dropout]",
    ),
    Fault(
        name="The loss scale is not restored.",
        file="app/train/checkpoint/resume.py",
        old='run.scale.load_state(progress["loss_scale"])',
        new="pass",
        test="tests/app/train/test_resumed_state.py::"
        "test_a_resumed_run_goes_on_with_its_loss_scale",
    ),
    Fault(
        name="The optimizer's state is not restored.",
        file="app/runs/checkpoint/weights.py",
        old="optimizer.load_state_dict(state)",
        new="pass",
        test="tests/app/runs/test_optimizer_state.py::"
        "test_an_optimizer_with_its_parameters_in_another_order_takes_the_same_step[through_files]",
    ),
    # Exports
    Fault(
        name="The adapter is not merged.",
        file="app/export/trained.py",
        old="module.merge()",
        new="pass",
        test="tests/app/export/test_trained.py::"
        "test_a_merge_has_the_tensors_of_merge_and_unload"
        "[LlamaForCausalLM-settings2---lora.targets=q_proj-None]",
    ),
    Fault(
        name="An export of the base as it was held has the published base.",
        file="app/export/trained.py",
        old="read_held_tensor(self._run, name, tensor)",
        new="read_base_tensor(self._run, name, tensor)",
        test="tests/app/export/test_held_export.py::"
        "test_only_the_held_base_gives_the_logits_of_an_nf4_run",
    ),
    Fault(
        name="The keys of a GGUF model are not permuted.",
        file="app/export/gguf/families/llama.py",
        old='layer in ("attn_q", "attn_k"):',
        new='layer in ("attn_q",):',
        test="tests/app/export/test_gguf.py::test_transformers_reads_the_weights_back",
    ),
    Fault(
        name="A GGUF adapter is scaled twice.",
        file="app/export/gguf/tensors.py",
        old="(scale * b.shape[-1] / alpha if alpha else scale)",
        new="scale",
        test="tests/app/export/test_gguf.py::"
        "test_llama_cpps_scale_gives_an_adapter_the_change_of_lora",
    ),
    # Stored samples
    Fault(
        name="Samples that were drawn with another seed are reused.",
        file="app/tasks/pretrained/sample_store.py",
        old="json.dumps([settings, train.examples, train.dpo, train.seed])",
        new="json.dumps([settings, train.examples, train.dpo])",
        test="tests/app/tasks/pretrained/test_sample_store.py::"
        "test_samples_are_reused_unless_a_setting_changes_them[train.seed-7-False]",
    ),
    Fault(
        name="A stored part of large data passes for the whole.",
        file="app/tasks/pretrained/sample_file.py",
        old='is_partial=bool(document[name]["is_partial"]),',
        new="is_partial=False,",
        test="tests/app/tasks/pretrained/test_sample_store.py::"
        "test_a_split_comes_back_from_its_file_as_it_was",
    ),
    Fault(
        name="Other machines are sent the held-out records.",
        file="app/tasks/pretrained/sample_file.py",
        old='dataclasses.replace(texts.drop_remarks(), held_out="", hashes=None)',
        new="dataclasses.replace(texts.drop_remarks(), hashes=None)",
        test="tests/app/tasks/pretrained/test_sample_store.py::"
        "test_a_command_tokenizes_once_and_keeps_private_parts_apart",
    ),
    # Asking
    Fault(
        name="A chat with its own system prompt gets the run's too.",
        file="app/tasks/pretrained/chats/asking.py",
        old='if all(message["role"] != SYSTEM for message in messages):',
        new='if any(message["role"] != SYSTEM for message in messages):',
        test="tests/app/tasks/pretrained/test_asking.py::"
        "test_only_a_chat_without_a_system_message_gets_that_of_the_run[own]",
    ),
    Fault(
        name="The results of tools are not put in the order of their calls.",
        file="app/tasks/pretrained/chats/fitting.py",
        old='results.sort(key=lambda result: ids.index(result.get("tool_call_id")))',
        new="pass",
        test="tests/app/tasks/pretrained/test_asking.py::"
        "test_results_follow_their_calls_wherever_the_client_has_them[qwen3]",
    ),
    Fault(
        name="The stop tokens of a model's generation settings are ignored.",
        file="app/tasks/pretrained/chats/chat_setup.py",
        old="(tokenizer.end_of_turn, tokenizer.eos_id, *read_stop_tokens(tokenizer.source))",
        new="(tokenizer.end_of_turn, tokenizer.eos_id)",
        test="tests/app/export/test_gguf.py::"
        "test_the_runs_template_and_all_stop_tokens_reach_the_files",
    ),
    # Preference pairs
    Fault(
        name="The first token of a rejected answer counts for the chosen one.",
        file="app/tasks/pretrained/preferences/loss.py",
        old="is_chosen = positions < extras[REJECTED_START]",
        new="is_chosen = positions <= extras[REJECTED_START]",
        test="tests/app/tasks/pretrained/test_preferences.py::"
        "test_the_loss_of_a_padded_pair_is_that_of_its_paper[sigmoid]",
    ),
    Fault(
        name="A later stage subtracts the reference's difference.",
        file="app/tasks/pretrained/preferences/reference.py",
        old="(inputs[index].float() + difference)",
        new="(inputs[index].float() - difference)",
        test="tests/app/tasks/pretrained/test_preferences.py::"
        "test_two_stages_continue_an_adapter_with_the_steps_of_peft_and_torch",
    ),
    Fault(
        name="Both answers share the last token of their prompt, with one target.",
        file="app/tasks/pretrained/preferences/tokens.py",
        old="max(0, pair.prompt_length - 1)",
        new="max(0, pair.prompt_length)",
        test="tests/app/tasks/pretrained/test_preferences.py::"
        "test_two_stages_continue_an_adapter_with_the_steps_of_peft_and_torch",
    ),
    # Kernels
    Fault(
        name="The gradient of the delta rule's state does not decay.",
        file="models/delta_rule.py",
        old="d_state = d_output.addcmul(decay, d_state)",
        new="d_state = d_output.add(d_state)",
        test="tests/devices/test_plain_kernels.py::"
        "test_the_delta_rule_has_the_results_and_gradients_of_transformers[cpu-33-0.1]",
    ),
    Fault(
        name="Repeated keys and values go to the wrong query heads.",
        file="models/attention_kernels.py",
        old="key.repeat_interleave(groups, dim=1), value.repeat_interleave(groups, dim=1)",
        new="key.repeat(1, groups, 1, 1), value.repeat(1, groups, 1, 1)",
        test="tests/models/test_attention_kernels.py::"
        "test_repeated_keys_and_values_give_the_grouped_attention_of_torch",
    ),
    Fault(
        name="The twin rounds scales to the nearest bfloat16, and not up.",
        file="native/reference.py",
        old="bits = (bits + 0xFFFF) & ~0xFFFF",
        new="bits = (bits + 0x7FFF) & ~0xFFFF",
        test="tests/native/test_reference.py::"
        "test_every_finite_scale_is_rounded_up_to_the_next_bfloat16",
    ),
)
