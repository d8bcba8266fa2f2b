"""The summaries, scores and measurements of earlier releases are read like today's."""

import itertools
import json

import pytest

from thinwire.app.planning.arrange.sites import read_links_file
from thinwire.app.runs.migration import summaries
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.runs.stored_scores import SCORES, read_scores


def read_summary(folder, summary):
    (folder / "summary.json").write_text(json.dumps(summary))
    return StoredRun(folder).read_summary()


def make_counters(edge, direction, payload, raw):
    counters = {"edge": edge, "direction": direction, "payload_bytes": payload, "raw_bytes": raw}
    return counters | {"header_bytes": 10, "evaluation_bytes": 5}


def test_the_traffic_is_summed_from_the_counters(tmp_path):
    links = [make_counters(0, "forward", 100, 400), make_counters(1, "forward", 200, 800)]
    stored = {"links": links, "exchanges": [], "control": [make_counters(-1, "control", 30, 0)]}
    assert read_summary(tmp_path, stored)["traffic"] == {
        "sent_bytes": 375,
        "uncompressed_bytes": 1210,
        "kinds": [
            {"kind": "activations", "sent_bytes": 320, "uncompressed_bytes": 1200},
            {"kind": "validation", "sent_bytes": 10, "uncompressed_bytes": 10},
            {"kind": "control messages", "sent_bytes": 45, "uncompressed_bytes": 0},
        ],
    }


def test_damaged_counters_are_an_error_that_the_readers_know(tmp_path):
    with pytest.raises(ValueError, match="damaged"):
        read_summary(tmp_path, {"links": [{}], "exchanges": [], "control": []})


def test_a_run_that_could_share_no_prefix_has_saved_nothing(tmp_path):
    assert read_summary(tmp_path, {"links": []})["prefix_saving"] == 0


def test_a_run_that_does_not_say_how_it_validated_has_taken_two_passes(tmp_path):
    validation = read_summary(tmp_path, {"val_loss": 1.0})["validation"]
    assert validation == {"passes": 2, "links": "uncompressed"}


@pytest.mark.parametrize(
    "stored",
    [
        {"script": ["train.py"], "train_s": 1.0, "traffic": {}},
        {"links": [], "control": [], "traffic": {}, "prefix_saving": 0.5},
        {"val_loss": 1.0, "validation": {"passes": 1, "links": "compressed"}},
    ],
)
def test_the_entries_of_today_are_not_changed(tmp_path, stored):
    assert read_summary(tmp_path, stored) == stored


def test_a_run_takes_the_validation_digest_of_a_later_one_with_the_same_data():
    sections = [{"sha256": "a"}, {"sha256": "a", "validation_digest": "x"}, {"sha256": "b"}]
    summaries.add_validation_digests([{}, *({"data": data} for data in sections)])
    assert [data["validation_digest"] for data in sections] == ["x", "x", "b"]


def test_a_score_without_a_digest_is_read_with_an_empty_one(tmp_path):
    fields = {"file": "a.jsonl", "sha256": "a", "samples": 6, "targets": 60, "variant": ""}
    (tmp_path / SCORES).write_text(json.dumps(fields | {"step": 9, "time": 1.0, "value": 0.9}))
    (score,), is_intact = read_scores(tmp_path)
    assert (score.value, score.digest, is_intact) == (0.9, "", True)


def test_only_a_link_without_side_values_gets_none():
    summary = summaries.add_side_values({"links": [{"values": 8}, {"side_values": 2}]})
    assert summary["links"] == [{"values": 8, "side_values": 0}, {"side_values": 2}]


def test_a_doctor_s_report_without_pings_leaves_no_latency_at_zero(tmp_path):
    rates = {"ways": [1e6, 1e6], "rate_out_both": 1e6, "rate_in_both": 1e6}
    links = [{"from": k, "to": k + 1, "latency": 0.15 if k else 0.01, **rates} for k in range(6)]
    report = {"ranks": [{"host": "a", "speed": 1}] * 7, "links": links}
    (tmp_path / "doctor.json").write_text(json.dumps(report))
    sites, _ = read_links_file(tmp_path / "doctor.json")
    latencies = [sites.latency[a][b] for a, b in itertools.combinations(range(7), 2)]
    assert latencies == [0.01, *[0.15] * 20]
