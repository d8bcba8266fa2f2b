"""Cards are found by the names that people type."""

import pytest

from thinwire.app.config.config import ConfigError
from thinwire.app.planning.arrange.cards import CARDS, parse_cards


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
        ("3070ti, 3090 Ti, 5060", [("RTX 3070 Ti", 8), ("RTX 3090 Ti", 24), ("RTX 5060", 8)]),
        ("NVIDIA GeForce RTX 4080 SUPER, A4000", [("RTX 4080 Super", 16), ("RTX A4000", 16)]),
        ("NVIDIA GeForce RTX 4070 Laptop GPU, 4070", [("RTX 4070 Laptop", 8), ("RTX 4070", 12)]),
        ("NVIDIA GeForce RTX 3050 6GB Laptop GPU", [("RTX 3050 Laptop", 6)]),
        ("4060 mobile, laptop rtx4060, 4060M, 4060 Max-Q / Mobile", [("RTX 4060 Laptop", 8)] * 4),
        ("2x 5070 Ti (notebook), 5070ti-m", [("RTX 5070 Ti Laptop", 12)] * 3),
        ("RTX 4050, 3050 Ti", [("RTX 4050 Laptop", 6), ("RTX 3050 Ti Laptop", 4)]),
        ("My laptop 8GB 20TFLOPS", [("MY LAPTOP", 8)]),
    ],
)
def test_a_card_is_found_as_people_write_it(text, expected):
    assert [(card.name, card.gigabytes) for card in parse_cards(text)] == expected


def test_each_card_of_the_table_is_found_by_its_name():
    assert [parse_cards(card.name) for card in CARDS] == [[card] for card in CARDS]


@pytest.mark.parametrize(
    "text", ["NVIDIA RTX A4000 Laptop GPU", "2060 mobile", "GeForce RTX 2070 with Max-Q Design"]
)
def test_an_unknown_laptop_card_is_not_taken_for_the_desktop_card(text):
    with pytest.raises(ConfigError, match="is not known"):
        parse_cards(text)


@pytest.mark.parametrize(
    ("text", "says"),
    [("RTX 4091", "RTX 4090.*16GB 40TFLOPS"), ("", "name 1 to 64"), ("3060 0GB", "too little")],
)
def test_a_wrong_card_is_refused_with_the_way_on(text, says):
    with pytest.raises(ConfigError, match=says):
        parse_cards(text)
