"""How link rates and latencies are read, and that this needs nothing slow."""

import subprocess
import sys

import pytest

from thinwire.utils.units import parse_bytes, parse_latency, parse_rate


@pytest.mark.parametrize(
    ("text", "rate"),
    [
        ("100mbit", 100e6),
        ("100 Mbit/s", 100e6),
        ("1gbit", 1e9),
        ("1 Gbps", 1e9),
        ("2.5gbit", 2.5e9),
        ("100 MBit/s", 100e6),
        ("500k", 500e3),
        ("1e8", 1e8),
        (".5 mbit", 500e3),
        ("8000 bits/s", 8e3),
        ("1k", 1e3),
        ("1tbit", 1e12),
        ("1 Gb", 1e9),
        ("2G", 2e9),
        ("1,5 gbit", 1.5e9),
        ("1.234,5 kbit/s", 1234.5e3),
        ("1'000 Mb/s", 1e9),
        ("10GbE", 10e9),
        ("5 megabits per second", 5e6),
        ("100 mb/s", 100e6),
        ("10 MB/s", 80e6),
        ("100MBps", 800e6),
        ("100mbyte", 800e6),
        ("1 MiB/s", 8 * 2**20),
        ("none", None),
        (" NONE ", None),
    ],
)
def test_a_rate_is_read(text, rate):
    assert parse_rate(text) == rate


@pytest.mark.parametrize(
    "text",
    [
        "",
        "fast",
        "0",
        "0mbit",
        "-1mbit",
        "nan",
        "inf",
        "1e999",
        "1..2",
        "٣",
        "1,2,3mbit",
        "100mhz",
    ],
)
def test_a_bad_rate_is_refused_with_an_example(text):
    with pytest.raises(ValueError, match=r"is no link rate; write 100mbit, 1gbit, or none") as info:
        parse_rate(text)
    assert repr(text) in str(info.value)


@pytest.mark.parametrize(
    ("text", "meant"), [("30", "30mbit"), ("999 bit/s", "999mbit"), ("0.5k", "0.5mbit")]
)
def test_a_rate_without_its_unit_is_refused_with_what_was_meant(text, meant):
    with pytest.raises(ValueError, match=rf"below 1 kbit/s; write {meant}"):
        parse_rate(text)


@pytest.mark.parametrize(
    ("text", "readings"),
    [
        ("1 GB", "may be bits or bytes: write 1gbit, or 8gbit"),
        ("100 MBPS", "may be bits or bytes: write 100mbit, or 800mbit"),
        ("1,000 mbit", "may be 1000mbit or 1.000mbit"),
    ],
)
def test_a_rate_of_two_readings_is_refused_with_both(text, readings):
    with pytest.raises(ValueError, match=readings):
        parse_rate(text)


@pytest.mark.parametrize("text", ["61s", "1e300s", "5min"])
def test_a_latency_above_a_minute_is_refused(text):
    with pytest.raises(ValueError, match="above 60 s"):
        parse_latency(text)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("5ms", 5e-3),
        ("0.03s", 0.03),
        ("200 us", 200e-6),
        ("200 µs", 200e-6),
        ("200μs", 200e-6),
        ("0,2 ms", 200e-6),
        ("5 msec", 5e-3),
        ("0", 0.0),
        ("0.0", 0.0),
        ("none", 0.0),
        ("0ms", 0.0),
    ],
)
def test_a_latency_is_read(text, seconds):
    assert parse_latency(text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["", "5", "soon", "-5ms", "nan", "inf", "1e999s"])
def test_a_bad_latency_is_refused_with_an_example(text):
    with pytest.raises(ValueError, match=r"is no latency; write 5ms, 0.03s, or 0"):
        parse_latency(text)


@pytest.mark.parametrize(
    ("text", "size"),
    [("2G", 2e9), ("2gb", 2e9), ("500 MB", 5e8), ("1 GiB", 2**30), ("1,5 gb", 1.5e9), ("0", 0)],
)
def test_a_size_is_read(text, size):
    assert parse_bytes(text) == size


@pytest.mark.parametrize("text", ["", "24", "2 gbit", "-1gb", "lots", "1e999gb"])
def test_a_bad_size_is_refused_with_an_example(text):
    with pytest.raises(ValueError, match="is no size; write 500mb, 2gb or 1gib"):
        parse_bytes(text)


def test_a_word_that_is_no_command_is_refused_without_torch() -> None:
    code = "import sys, thinwire.app.cli.arguments; print('torch' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "False"
