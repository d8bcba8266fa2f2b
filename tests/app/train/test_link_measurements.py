"""How ``auto`` turns measurements into routes and choices, with measurements that are given."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from thinwire.app.planning.measure.link import PROBES
from thinwire.app.planning.simulation.costs import Route
from thinwire.app.train.auto import measurements


def test_the_route_of_several_replicas_has_the_worst_of_each_measurement():
    measured = [(0, 1, (0.3, 10, 40, 8, 5)), (1, 2, (1, 2, 3, 4, 5)), (0, 1, (0.1, 20, 30, 6, 7))]
    assert measurements.merge_slowest_routes(measured) == {
        (0, 1): Route(0.3, 10, 30, 6, 5),
        (1, 2): Route(1, 2, 3, 4, 5),
    }


@pytest.mark.parametrize(("rate", "nbytes"), [(8e6, 50_000), (1e5, 8 * 1024), (1e10, 512 * 1024)])
def test_a_probe_fills_the_slower_direction_for_50_ms_within_limits_of_size(rate, nbytes):
    route = Route(latency=0.03, out=3 * rate, back=rate)
    one_probe = 8 * nbytes / (3 * rate) + 8 * nbytes / rate + 2 * 4 * 0.03
    assert measurements.estimate_probe_time({(0, 1): route}) == pytest.approx(PROBES * one_probe)


def test_a_probe_scales_the_bandwidth_under_load_with_that_of_its_direction(monkeypatch):
    monkeypatch.setattr(measurements, "probe_link", lambda *args: [args[-1], 50, 600])
    run = SimpleNamespace(pipeline=SimpleNamespace(transport=SimpleNamespace(address=1)))
    known = {(0, 1): Route(0.1, 1, 1, 1, 1), (1, 2): Route(0.2, 100, 200, 80, 30)}
    assert measurements.probe_links(run, known) == [(1, 2, Route(0.2, 50, 600, 40, 90))]


@pytest.mark.parametrize(("seconds", "chosen"), [(100.9, "fine"), (101.1, "coarse")])
def test_finer_gradients_may_cost_one_percent_of_a_step(seconds, chosen):
    assert (
        measurements.pick_finest_fast_spec({"fine": seconds, "coarse": 100}, saved_spec=None)
        == chosen
    )


@pytest.mark.parametrize(("seconds", "chosen"), [(140.1, "fine"), (139.9, "coarse")])
def test_the_bits_of_gradients_are_weighed_against_the_compute_between_exchanges(
    seconds, chosen, monkeypatch
):
    # A rank sends 2 * 600 / 3 values at 100 bit/s, so 8 bits take 32 s, and 4 bits take 16 s. The
    # difference is 1 % of a round with 1,584 s of compute, which has 2 * 4 micro-batches of 198 s.
    link = SimpleNamespace(rate_out=900, rate_in=800, duplex_rates=(700, 100))
    monkeypatch.setattr(measurements, "NetworkSurvey", Mock(return_value=Mock(details={0: link})))
    monkeypatch.setattr(measurements, "build_transports", lambda *_: (None, Mock(), None))
    monkeypatch.setattr(measurements, "time_stages", lambda *_: [(None, (58, seconds))])
    monkeypatch.setattr(measurements, "ranks", Mock(gather_json=lambda value: [value]))
    config = Mock(ranks=3, pipeline=Mock(microbatches=4), parallel=Mock(sync_every=2))
    specs = {"fine": 8, "coarse": 4}
    assert measurements.choose_exchange(config, Mock(num_trainable=600), None, specs) == chosen
