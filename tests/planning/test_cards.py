"""Cards are found by the names that people type."""

import pytest

from thinwire.config.config import ConfigError
from thinwire.planning.arrange.cards import CARDS, parse_cards


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("3060", [("RTX 3060", 12)]),
        ("rtx4090, T4", [("RTX 4090", 24), ("T4", 15)]),
        ("NVIDIA GeForce RTX 3060 8GB", [("RTX 3060", 8)]),
        ("4060ti 16 gb and A100-80G", [("RTX 4060 Ti", 16), ("A100", 80)]),
        ("2x 3090", [("RTX 3090", 24)] * 2),
        ("RTX 3090 x2 + T4", [("RTX 3090", 24), ("RTX 3090", 24), ("T4", 15)]),
        ("NVIDIA A100-SXM4-80GB, NVIDIA H100 80GB HBM3", [("A100", 80), ("H100", 80)]),
        ("MacBook Pro M3 Pro, Mac mini M4", [("M3 Pro", 18), ("M4", 16)]),
        ("Apple M2 Max 64GB", [("M2 Max", 64)]),
        ("Arc 16GB 40TFLOPS 560GB/s", [("ARC", 16)]),
    ],
)
def test_a_card_is_found_as_people_write_it(text, expected):
    assert [(card.name, card.gigabytes) for card in parse_cards(text)] == expected


def test_each_card_of_the_table_is_found_by_its_name():
    assert parse_cards(",".join(card.name for card in CARDS)) == [*CARDS]


@pytest.mark.parametrize(
    ("text", "says"),
    [("RTX 4091", "RTX 4090.*16GB 40TFLOPS"), ("", "name 1 to 64"), ("3060 0GB", "too little")],
)
def test_a_wrong_card_is_refused_with_the_way_on(text, says):
    with pytest.raises(ConfigError, match=says):
        parse_cards(text)
