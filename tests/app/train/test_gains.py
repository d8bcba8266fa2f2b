"""What both ends expected is told at the end of a run."""

from thinwire.app.train.report.details import describe_prediction_gain


def test_gains_are_told_by_link_and_kind() -> None:
    links = [
        {
            "replica": 0,
            "edge": 0,
            "direction": "forward",
            "gain_db": {"first": 8.56, "change": 6.08},
        },
        {"replica": 0, "edge": 0, "direction": "backward", "gain_db": {}},
        {"replica": 0, "edge": 1, "direction": "backward", "gain_db": {"value": 5.59}},
    ]
    assert describe_prediction_gain(links) == (
        "Prediction gain in dB (6 dB save one bit per value): forward 0→1 first 8.6, change 6.1; "
        "backward 2→1 value 5.6."
    )
    assert describe_prediction_gain(links[1:2]) is None
    several = [link | {"replica": replica} for replica in range(2) for link in links[:1]]
    assert "replica 1 forward 0→1 first 8.6" in str(describe_prediction_gain(several))
