"""Turn the arguments of the links into a ``Plan``, and refuse the schemes that they can't run."""

from __future__ import annotations

import dataclasses
import numbers
from typing import NamedTuple

from thinwire.pipeline.drop_in.budget import FINE_BITS, choose_specs, is_weighted
from thinwire.pipeline.plan import OFF, Plan
from thinwire.schemes import Scheme, scheme
from thinwire.utils.errors import SpecError


class Plans(NamedTuple):
    """The schemes of the edges. ``fine`` has more bits where the caller has left them open."""

    usual: Plan
    fine: Plan


@dataclasses.dataclass(frozen=True)
class Choice:
    """What the caller has chosen. None stands for the default."""

    forward: str | Plan | None = None
    backward: str | None = None
    bits: float | None = None

    def describe(self) -> dict[str, object]:
        """Return values that are equal for all spellings of a choice, even of an invalid one."""
        forward: object = _normalize_spec(self.forward)
        if isinstance(self.forward, Plan):
            pairs = sorted(_list_pairs(self.forward).items(), key=str)
            forward = [(edge, *map(_normalize_spec, pair)) for edge, pair in pairs]
        bits = float(self.bits) if isinstance(self.bits, numbers.Real) else self.bits
        return {"forward": forward, "backward": _normalize_spec(self.backward), "bits": bits}

    def make_plans(self, links: int, edges: int | None) -> Plans:
        """Return the plans for so many compressed ``links``, and ``edges`` if that number is known.

        Raises:
            ValueError: If the arguments contradict each other.
            SpecError: If a scheme is invalid, or needs ``Pipeline``.
        """
        if isinstance(self.forward, Plan):
            if (self.backward, self.bits) != (None, None):
                raise ValueError("a tw.Plan names all schemes, so leave backward= and bits= out")
            _check_plan(self.forward, edges)
            return Plans(self.forward, self.forward)
        if None not in (self.forward, self.backward, self.bits):
            raise ValueError("bits= is for the default schemes, but both directions have others")
        usual = self._fill_in(*choose_specs(links, self.bits))
        return Plans(usual, self._fill_in(*choose_specs(links, self.bits or FINE_BITS)))

    def _fill_in(self, forward: str, backward: str) -> Plan:
        forward = forward if self.forward is None else str(self.forward)
        backward = backward if self.backward is None else str(self.backward)
        if OFF not in (forward, backward):
            _check_schemes(scheme(forward), scheme(backward))
        return Plan(forward, backward)


def list_forward_schemes(plan: Plan) -> list[Scheme]:
    """Return the schemes that a plan has for activations."""
    return [scheme(forward) for forward, _ in _list_pairs(plan).values() if forward != OFF]


def _list_pairs(plan: Plan) -> dict[int | str, tuple[str, str]]:
    return {"default": (plan.forward, plan.backward), **plan.edges}  # type: ignore[dict-item]


def _normalize_spec(spec: object) -> str | None:
    try:
        return None if spec is None else str(scheme(str(spec)))
    except SpecError:
        return str(spec)


def _check_plan(plan: Plan, edges: int | None) -> None:
    if plan.tied is not None:
        raise ValueError(
            "these links don't see tied weights, so leave tied= out of the plan; "
            "tw.GradientReducer compresses their gradients"
        )
    for edge in plan.edges:
        if not isinstance(edge, int) or edge < 0 or (edges is not None and edge >= edges):
            count = "they are counted" if edges is None else f"there are {edges},"
            raise ValueError(f"the plan names edge {edge!r}; {count} from 0")
    for forward, backward in _list_pairs(plan).values():
        if forward != OFF:
            _check_schemes(scheme(forward), scheme(backward))


def _check_schemes(forward: Scheme, backward: Scheme) -> None:
    """Raise SpecError for a scheme that needs to know more of a step than its single messages."""
    if forward.shared_mask is not None:
        raise SpecError(f"forward {forward}: mask=shared is for gradients")
    if forward.by_activations:
        raise SpecError(f"forward {forward}: by=activation is for gradients")
    unknown = sorted(forward.required_context - {"token"})
    if unknown and not is_weighted(forward):  # It takes only the roles of positions from targets.
        raise SpecError(
            f"forward {forward} needs each step's {unknown[0]}, which these links don't see; use "
            "tw.Pipeline, or a scheme such as delta(int4)"
        )
    if forward.keyed is not None and forward.keyed.by == "slot":
        raise SpecError(
            f"forward {forward} needs each row's slot in the batch, which these links don't see; "
            "use tw.Pipeline, or leave key=slot out"
        )
    if backward.stateless() != backward:
        raise SpecError(
            f"backward {backward} depends on other messages, and these links code each gradient "
            "by itself; use tw.Pipeline, or a codec such as int8"
        )
