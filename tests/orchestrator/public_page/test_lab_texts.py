"""Ordinary texts of a lab stay as their readers would read them."""

import pytest

from orchestrator.public_page.lab_texts import plain, summary_of, with_links


@pytest.mark.parametrize(
    ("text", "links"),
    [
        ("https://example.org/otterをご覧ください。", ["https://example.org/otter"]),
        (
            "詳細はhttps://example.org/wiki/カワウソ、連絡はa@example.orgまで",
            ["https://example.org/wiki/カワウソ", "mailto:a@example.org"],
        ),
        ("See https://example.org/wiki/Otter_(model).", ["https://example.org/wiki/Otter_(model)"]),
        ("(at https://example.org/a), or ada@lab.example!", ["https://example.org/a", "mailto:ada@lab.example"]),
        ("train.py, javascript:alert(1) and //example.org", []),
    ],
)
def test_links_end_where_a_reader_ends_them(text, links):
    pieces, addresses = zip(*with_links(text), strict=True)
    assert "".join(pieces) == text and list(filter(None, addresses)) == links


def test_a_long_description_keeps_its_beginning_with_or_without_spaces():
    assert summary_of("獺" * 400) == "獺" * 298 + " …"
    assert summary_of("otters " * 60) == "otters " * 42 + "…"


def test_harmless_characters_stay_and_those_that_turn_the_writing_do_not():
    assert plain("Fisch\xadotter \U0001fa77\u202e") == "Fisch\xadotter \U0001fa77\\u202e"
