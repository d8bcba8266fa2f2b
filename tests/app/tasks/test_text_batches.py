"""The inputs, targets and lengths of batches of texts, beside batches written out by hand."""

from types import SimpleNamespace

import torch

from thinwire.app.tasks.pretrained.pairs import PairSamples, PairSplit
from thinwire.app.tasks.pretrained.samples import TextSamples, pack_sample_bounds, round_to_bucket
from thinwire.app.tasks.pretrained.token_lists import tokens_from_lists

PAD, NO = 99, -100  # the padding token, and the target that torch's cross entropy ignores
TEXTS = [[10, 11, 12], [20, 21, 22, 23, 24, 25, 26], [30, 31]]
ALL = torch.arange(3)


def spans(tokens, context):
    starts, stops = pack_sample_bounds(tokens, context)
    return [tokens.ids[start:stop].tolist() for start, stop in zip(starts, stops, strict=True)]


def pairs():
    sources = tokens_from_lists([[10, 11, 12], [20]])
    answers = tokens_from_lists([[0, 50], [0, 60, 61]], targets=torch.tensor([50, 1, 60, 61, 1]))
    return PairSamples(PairSplit(sources, answers), SimpleNamespace(widths=(4, 3), pad=PAD), None)


def test_widths_are_rounded_up_to_multiples_of_16():
    assert [round_to_bucket(length) for length in (1, 16, 17, 33)] == [16, 16, 32, 48]


def test_each_token_predicts_the_next_one_of_its_own_text():
    batch = TextSamples(tokens_from_lists(TEXTS), 4, PAD).get_batch(ALL)
    assert batch.inputs.tolist() == [[10, 11, 12, PAD], [20, 21, 22, 23], [30, 31, PAD, PAD]]
    assert batch.target.tolist() == [[11, 12, NO, NO], [21, 22, 23, 24], [31, NO, NO, NO]]
    assert batch.lengths.tolist() == [3, 4, 2]


def test_the_last_token_of_a_prompt_predicts_the_first_one_of_its_answer():
    tokens = tokens_from_lists([[10, 11, 12, 13, 14]], masks=[[False, False, True, True, False]])
    batch = TextSamples(tokens, 5, PAD).get_batch(torch.tensor([0]))
    assert batch.target.tolist() == [[NO, 12, 13, NO, NO]]


def test_a_classifier_reads_the_last_token_too():
    batch = TextSamples(tokens_from_lists(TEXTS), 4, PAD, labels=torch.tensor([7, 8, 9])).get_batch(
        ALL
    )
    assert batch.inputs.tolist() == [[10, 11, 12, PAD], [20, 21, 22, 23], [30, 31, PAD, PAD]]


def test_a_limit_takes_texts_from_the_whole_split_with_their_own_labels():
    tokens = tokens_from_lists([[number] for number in range(7)])
    batch = TextSamples(tokens, 1, PAD, labels=torch.arange(70, 77), limit=3).get_batch(ALL)
    assert batch.inputs.tolist() == [[0], [2], [4]]
    assert batch.target.tolist() == [70, 72, 74]


def test_tags_are_not_shifted_and_end_with_their_text():
    tokens = tokens_from_lists([[10, 11], [20, 21, 22]], targets=torch.tensor([1, 2, 3, NO, 4]))
    batch = TextSamples(tokens, 4, PAD).get_batch(torch.arange(2))
    assert batch.target.tolist() == [[1, 2, NO, NO], [3, NO, 4, NO]]


def test_texts_share_a_sample_up_to_one_token_more_than_the_context():
    tokens = tokens_from_lists([[10, 11, 12], [20, 21], [30, 31, 32], [40, 41, 42]])
    assert spans(tokens, 4) == [[10, 11, 12, 20, 21], [30, 31, 32], [40, 41, 42]]


def test_the_pieces_of_a_long_text_overlap_by_one_token_and_stay_alone():
    expected = [[10, 11, 12], [20, 21, 22, 23, 24], [24, 25, 26], [30, 31]]
    assert spans(tokens_from_lists(TEXTS), 4) == expected


def test_a_piece_in_which_only_the_first_token_counts_is_left_out():
    counts = [False, False, True, False, False, False, True]
    assert spans(tokens_from_lists([TEXTS[1]], [counts]), 2) == [[20, 21, 22], [24, 25, 26]]


def test_packed_texts_do_not_predict_each_other():
    tokens = tokens_from_lists([[10, 11, 12], [20, 21], [30, 31, 32, 33]])
    samples = TextSamples(tokens, 6, PAD, spans=pack_sample_bounds(tokens, 6))
    batch = samples.get_batch(torch.arange(2))
    assert batch.inputs.tolist() == [[10, 11, 12, 20, 21, PAD], [30, 31, 32, 33, PAD, PAD]]
    assert batch.target.tolist() == [[11, 12, NO, 21, NO, NO], [31, 32, 33, NO, NO, NO]]
    assert batch.lengths.tolist() == [[3, 2], [4, 0]]


def test_rows_that_fill_a_batch_have_no_targets_and_the_id_of_no_sample():
    samples = TextSamples(tokens_from_lists(TEXTS), 20, PAD)
    batch = samples.pad_batch(samples.get_batch(torch.tensor([2])), rows=3)
    assert batch.target.tolist() == [[31] + [NO] * 19, [NO] * 20, [NO] * 20]
    assert batch.sample_ids.tolist() == [2, 3, 4]
    assert batch.lengths.tolist() == [2, 1, 1]


def test_a_batch_of_pairs_has_whole_sources_and_the_targets_of_the_decoder():
    batch = pairs().get_batch(torch.tensor([1, 0]))
    assert batch.inputs.tolist() == [[20, PAD, PAD, PAD], [10, 11, 12, PAD]]
    assert batch.lengths.tolist() == [1, 3]
    assert batch.decoder_inputs.tolist() == [[0, 60, 61], [0, 50, PAD]]
    assert batch.target.tolist() == [[60, 61, 1], [50, 1, NO]]


def test_the_loss_of_pairs_counts_the_tokens_of_the_answers():
    assert pairs().count_targets(torch.arange(2)) == 2 + 3


def test_the_throughput_of_pairs_counts_the_tokens_of_both_texts():
    assert pairs().count_tokens(torch.arange(2)) == (3 + 1) + (2 + 3)
