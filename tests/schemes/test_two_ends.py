"""The two ends in processes of their own, on different instruction sets: equal to the bit."""

from typing import Any

import pytest

from tests.distributed.pool import Pool
from tests.schemes.links import (
    WIDTH,
    Link,
    mixed_step,
    normal,
    off_the_wire,
    on_the_wire,
    visits_of,
)
from thinwire.frame import Kind
from thinwire.network import GlooTransport
from thinwire.schemes import scheme
from thinwire.schemes.prediction import fit

STEPS = 200
SPECS = [
    "delta(int4)",
    "delta(int2,first=int4)",
    "delta(int4:round=stochastic,first=fp16)",
    "ef21(topk:0.2,ref=bf16)",
    "delta(int2,first=int4,by=token+position+drift)",
]


def one_end(rank: int, world_size: int, spec: str, steps: int, sender: int) -> list[int]:
    """Be the sender or the receiver; a digest of the references every 25 steps."""
    vars(fit)["_SHARE"] = 0.02  # a map now and then
    transport = GlooTransport()
    end: Any = scheme(spec).sender() if rank == sender else scheme(spec).receiver()
    digests, maps = [], 0
    for number in range(steps):
        step = mixed_step(number)
        visits = visits_of(number, step)
        end.begin_step(visits)
        for k, (there, x) in enumerate(zip(visits, step[1], strict=True)):
            if rank == sender:
                sections = end.encode(x, k, there)
                maps += sum(section.kind == Kind.MAP for section in sections)
                transport.send(1 - rank, k, [on_the_wire(sections)])
            else:
                data = transport.wait(transport.post_receive(sender, k, 1 << 14), 30)
                end.decode(off_the_wire(data), k, there)
        end.end_step()
        if number % 10 == 0:
            Link(spec).evaluate(normal(2, WIDTH))
        if number % 25 == 24:
            digests.append(end.digest())
            transport.flush(30)
    assert maps > 2 or rank != sender or "drift" not in spec
    return digests


@pytest.mark.long
@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.parametrize("sender", [1, 0], ids=["at the sender", "at the receiver"])
def test_references_are_equal_to_the_bit_with_the_baseline_instruction_set(
    pool: Pool, spec: str, sender: int
):
    env: list[dict[str, str]] = [{}, {"ATEN_CPU_CAPABILITY": "default"}]
    steps = STEPS if (spec, sender) in ((SPECS[0], 0), (SPECS[-1], 1)) else STEPS // 4
    one, other = pool.run(one_end, spec, steps, sender, env=env)
    assert one == other
    assert len(one) == len(set(one)) == steps // 25
