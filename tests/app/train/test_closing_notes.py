"""The numbers in the notes and sentences at the end of a run."""

import json

import pytest

from thinwire.app.runs import next_commands
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.train.report import details, overview

#: The summary of a run about which there is nothing to note.
PLAIN = {
    "config": {"plan": {"forward": "raw"}, "data": {"augment": "none"}},
    "references": [],
    "links": [],
    "exchanges": [],
    "data": {},
    "train_s": 1.0,
    "steps": 10,
}
BEST = "the model is that of step 4, the best in validation"


@pytest.mark.parametrize(
    ("facts", "part"),
    [
        ({"best_step": 4, "planned_steps": 20}, f"{BEST}; stopped early after 10"),
        ({"replicas_apart": 0.025}, "ended 2.5 % apart"),
        ({"saturation": 0.02}, "2 % of all values met the end of the grid; a lower mu"),
        ({"lost_replicas": [1, 3]}, "without replica 1, 3"),
        ({"replica_steps": [5, 2]}, "the replicas took: 5, 2"),
        ({"replica_steps": [4, 2]}, "even the fastest left out most"),
        ({"bound": {"hidden_ms": 30, "exchange_ms": 10}}, "hid 75 % of"),
        ({"val_loss": 2.5, "val_loss_codec": 2.25}, "its loss is 0.25 higher"),
    ],
)
def test_the_last_note_reports_a_fact_of_the_summary(facts, part):
    assert part in overview.format_final_notes(PLAIN | facts)[-1]


def test_a_run_that_took_all_its_steps_has_not_stopped_early():
    assert overview.format_final_notes(PLAIN | {"best_step": 4, "planned_steps": 10}) == [BEST]


@pytest.mark.parametrize(
    "facts",
    [
        {"val_loss": 2.25, "val_loss_codec": 2.5},
        {"val_loss": 2.5, "val_loss_codec": 2.49},
        {"val_loss": 2.5, "val_loss_codec": 2.25, "data": {"validation_tokens": 999}},
    ],
    ids=["better without", "hardly worse", "few tokens"],
)
def test_a_model_is_not_said_to_rely_on_its_codecs_without_evidence(facts):
    assert overview.format_final_notes(PLAIN | facts) == []


def zstd_note(codec_ms):
    """Sending 1500 instead of 2000 bytes takes 6 instead of 8 ms."""
    link = {"codec": "bf16:zstd", "values": 1000, "payload_bytes": 1500}
    bound = {"link_ms": 6.0, "codec_ms": codec_ms}
    return overview.slow_zstd_note(PLAIN | {"links": [link], "bound": bound})


def test_zstd_is_advised_against_only_if_it_takes_longer_than_it_saves():
    assert "coding takes 2.1 ms a step, and saves 2.0 ms" in zstd_note(2.1)
    assert zstd_note(1.9) is None


TWO_PASSES = {"validation": {"passes": 2, "links": "uncompressed"}}


def test_a_loss_over_compressed_links_is_shown_only_where_it_differs():
    summary = {"val_loss": 1.0, "val_loss_codec": 1.5, "test_loss": 2.0, "test_loss_codec": 2.0}
    assert overview.format_results(TWO_PASSES | summary) == [
        "validation loss 1.0000; over compressed links 1.5000",
        "test loss 2.0000",
    ]


def test_a_second_validation_loss_of_the_result_is_explained():
    summary = {"val_loss": 1.0, "val_loss_codec": 1.001, "val_loss_before": 2.0}
    note = "over compressed links, where it is now 1.0010"
    assert overview.format_results(TWO_PASSES | summary) == [
        f"validation loss 1.0000 after training, 2.0000 before ({note})",
    ]


def test_traffic_beside_the_steps_is_named_where_it_is_large():
    sent = {"activations": 5e6, "control messages": 1e6, "checkpoint copies": 44e6}
    kinds = [{"kind": k, "sent_bytes": n, "uncompressed_bytes": n} for k, n in sent.items()]
    line = overview._describe_traffic({"sent_bytes": 50e6, "kinds": kinds})
    assert line == "50 MB in all; checkpoint copies 44 MB; training steps 5 MB"


def test_the_saving_is_that_of_the_steps_alone():
    rows = [("between replicas", 10e6, 78e6), ("model", 2e6, 40e6)]
    kinds = [{"kind": k, "sent_bytes": n, "uncompressed_bytes": plain} for k, n, plain in rows]
    line = overview._describe_traffic({"sent_bytes": 12e6, "kinds": kinds})
    assert line.endswith("training steps 10 MB instead of 78 MB, 7.8x fewer bytes")


@pytest.mark.parametrize(("lowest", "count"), [(6, 0), (4, 1)])
def test_keeping_the_best_step_is_advised_only_if_it_was_not_the_last(tmp_path, lowest, count):
    RunInfo.create(tmp_path)
    summary = {"steps": 6, "lowest_validation": {"step": lowest}}
    (tmp_path / "summary.json").write_text(json.dumps(summary))
    assert len([*next_commands.suggest_other_step(tmp_path)]) == count


def test_the_hit_rate_is_that_of_the_worst_link_with_a_cache():
    links = [{"hit_rate": rate} for rate in (0.75, None, 0.5)]
    summary = {"bits_per_value": {"forward": 4.25, "backward": None}, "links": links}
    assert details.describe_bits(summary).endswith(
        ": 4.25 bits a value forward; 50 % of visits hit the cache."
    )


def test_skipped_messages_are_counted_among_all_forward_messages():
    links = [
        {"direction": "forward", "messages": 10, "rested": 30},
        {"direction": "backward", "messages": 7, "rested": 0},
    ]
    assert details.describe_skipped_messages(links).startswith(
        "Of 40 messages forward 30 were neither"
    )


def test_shares_of_exchanges_are_listed_from_the_largest_without_negligible_ones():
    shares = {"int8": 0.25, "raw": 0.001, "int4": 0.749}
    assert details.format_shares(shares) == "75 % in int4, 25 % in int8"


@pytest.mark.parametrize(
    ("count", "eval_steps", "line"),
    [
        (1, None, ""),
        (3, None, "by epoch: 1.0000, 2.0000, 3.0000"),
        (9, 50, "every 50 steps: 1.0000, …, 4.0000, 5.0000, 6.0000, 7.0000, 8.0000, 9.0000"),
    ],
)
def test_the_validations_of_a_run_fill_one_line(tmp_path, count, eval_steps, line):
    records = ({"step": k, "val_loss_codec": k} for k in range(1, count + 1))
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(x) + "\n" for x in records))
    shown = overview._describe_validations(tmp_path, eval_steps)
    assert shown.removeprefix("validation losses ") == line
