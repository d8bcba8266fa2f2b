"""Cleanups run before a signal reaches the handler that ends the process."""

from __future__ import annotations

import signal

from thinwire.utils.signals import clean_up_on_signal, handle_signals, run_cleanups


def test_cleanups_run_from_the_inside_out_before_the_earlier_handler():
    events = []
    before = signal.getsignal(signal.SIGTERM)
    with (
        handle_signals(lambda *_: events.append("handler")),
        clean_up_on_signal(lambda: events.append("outer")),
        clean_up_on_signal(lambda: events.append("inner")),
    ):
        signal.raise_signal(signal.SIGTERM)
    assert events == ["inner", "outer", "handler"]
    assert signal.getsignal(signal.SIGTERM) == before


def test_an_outer_cleanup_waits_while_a_handler_lets_the_process_continue():
    events = []
    with (
        clean_up_on_signal(lambda: events.append("outer")),
        handle_signals(lambda *_: None),
        clean_up_on_signal(lambda: events.append("inner")),
    ):
        signal.raise_signal(signal.SIGTERM)
    assert events == ["inner"]


def test_a_handler_that_ends_in_place_runs_the_cleanups_of_open_blocks():
    events = []
    with clean_up_on_signal(lambda: events.append("closed")):
        pass
    with (
        clean_up_on_signal(lambda: events.append("open")),
        handle_signals(lambda *_: run_cleanups()),
    ):
        signal.raise_signal(signal.SIGTERM)
    assert events == ["open"]
