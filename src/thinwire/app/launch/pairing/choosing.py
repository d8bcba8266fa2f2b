"""Chooses the paired machines that a command waits for, with the consent of its user."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Collection

from thinwire.app.launch.pairing import consent, pairs
from thinwire.app.launch.pairing.pairs import NO, UNASKED, YES, Pair
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.screen import notify


@dataclasses.dataclass(frozen=True)
class Need:
    """The machines that a command needs.

    Attributes:
        count: Their number, without this one.
        run_id: The id of the stored run that the command works on, or "".
        hosts: The other machines that have trained that run.
        is_resumed: Whether the run trains on, so that these keep their places.
        has_other_data: Whether the command also sends data that are not that run's.
    """

    count: int
    run_id: str = ""
    hosts: Collection[str] = ()
    is_resumed: bool = False
    has_other_data: bool = False

    def has_trained(self, pair: Pair) -> bool:
        """Return whether the machine of a pair is one of the ``hosts``."""
        has_name = any(re.fullmatch(rf"{re.escape(x)}(-\d+)?", pair.name) for x in self.hosts)
        return has_name and pairs.has_shared_run(pair, self.run_id)

    def lacks_consent(self, pair: Pair) -> bool:
        """Return whether a pair would get new data, although nobody has agreed to that."""
        has_data = pairs.has_shared_run(pair, self.run_id) and not self.has_other_data
        return not (pair.is_confirmed or has_data)


def choose_pairs(names: str | None, need: Need, may_ask: bool = True) -> list[Pair]:
    """Return the paired machines that a command waits for. Raises ConfigError.

    Args:
        names: The value of ``--with``, if it is given.
        need: The machines that the command needs.
        may_ask: Whether to ask on a terminal, to store the consent, and to name skipped pairs.
    """
    staying = pairs.list_staying()
    if names is not None:
        named = _find_named(names, staying)
        return [_confirm(pair) for pair in named] if may_ask else named
    earlier = [pair for pair in staying if need.has_trained(pair)]
    if not earlier:  # The machines may have trained the run before they were paired.
        earlier = [pair for pair in staying if pair.name in need.hosts]
    places = need.count
    if need.is_resumed:  # The run's machines that are not paired keep their places too.
        places -= max(0, len(need.hosts) - len(earlier))

    def rate(pair: Pair) -> tuple[bool, bool, bool, float]:
        return need.lacks_consent(pair), pair not in earlier, not pair.is_confirmed, pair.time

    chosen: list[Pair] = []
    skipped: list[Pair] = []
    for candidate in sorted(staying, key=rate):
        if len(chosen) >= (need.count if candidate in earlier else places):
            continue
        pair = candidate
        if may_ask and pair.consent == UNASKED and need.lacks_consent(pair) and consent.has_user():
            pair = consent.ask_and_wait(pair)
        if need.lacks_consent(pair):
            skipped.append(pair)
        else:
            chosen.append(pair)
    if may_ask and len(chosen) < need.count:
        for pair in skipped:
            _explain_skipping(pair)
    return chosen


def _find_named(names: str, staying: list[Pair]) -> list[Pair]:
    if names == "none":
        return []
    by_name = {pair.name.lower(): pair for pair in staying}
    wanted = [*dict.fromkeys(names.lower().replace(",", " ").split())] or [names]
    for name in wanted:
        if name not in by_name:
            raise ConfigError(f"--with: {pairs.format_unknown(name, staying)}")
    return [by_name[name] for name in wanted]


def _confirm(pair: Pair) -> Pair:
    return pair if pair.is_confirmed else pairs.update_pair(pair, consent=YES)


def _explain_skipping(pair: Pair) -> None:
    reason = "you have not confirmed it, and there is no terminal at which to ask"
    if pair.consent == NO:
        reason = "you have said no"
    notify(
        f"note: {pair.name} is paired, but gets no data, since {reason}; to use it, start this "
        f"command again, and add --with {pair.name}"
    )
