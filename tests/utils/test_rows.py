"""On a terminal, no word is broken, and a command stands alone."""

import io
import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from thinwire.utils.console import bar, wrapping

WORDS = st.lists(st.text("abcé-/", min_size=1, max_size=18), min_size=1, max_size=40)


@given(WORDS, st.integers(20, 90))
def test_prose_keeps_its_words_and_fits(words, columns):
    text = wrapping.laid_out(" ".join(words), columns)
    assert text.split() == words
    assert max(map(len, text.splitlines())) <= columns


@given(WORDS, st.integers(20, 90))
def test_a_long_command_is_one_line_that_the_terminal_wraps_between_words(words, columns):
    words = ["thinwire", *words]
    _, line = wrapping.laid_out(f"type: {' '.join(words)}", columns).split("\n")
    rows = [line[first : first + columns] for first in range(0, len(line), columns)]
    assert " ".join(rows).split() == line.split() == words


@pytest.mark.parametrize("folder", ["run", "my run's", "a, b; c  # d"])
def test_a_command_is_taken_out_of_its_sentence_whole(folder):
    command = shlex.join(["thinwire", "finetune", "--resume", folder])
    text = wrapping.laid_out(f"stopped; go on with: {command}, then join again", 80)
    assert text.splitlines() == ["stopped; go on with:", f"  {command}", "then join again"]


def test_an_error_that_begins_with_a_commands_name_is_prose():
    line = "thinwire: error: thinwire finetune starts its own processes; run it alone"
    assert wrapping.laid_out(line, 80) == line


@given(WORDS, st.integers(1, 7))
def test_a_stream_is_wrapped_between_words_and_sends_no_control_codes(words, size):
    file = io.StringIO()
    stream = wrapping.Stream(file)
    stream._columns = 20
    text = " ".join([*words, "\x1b[2J\n"])
    for first in range(0, len(text), size):
        stream.write(text[first : first + size])
    assert file.getvalue().split() == [*words, "\\x1b[2J"]
    assert max(map(len, file.getvalue().splitlines())) <= 20


def test_the_time_left_goes_by_the_rate_and_not_by_the_wait_for_the_first_byte(monkeypatch, capsys):
    from thinwire.utils.console.screen import console

    times = [0.0]
    monkeypatch.setattr(bar.time, "monotonic", lambda: times[-1])
    with bar.Bar("sending", 10**7 + 32, console(False)) as sending:
        for seconds, amount in ((14, 32), (16, 10**6)):
            times.append(seconds)
            sending.advance(amount)
    assert capsys.readouterr().out == "sending: 10 %  0:18 left\n"
