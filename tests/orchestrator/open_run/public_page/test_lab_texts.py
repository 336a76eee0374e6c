"""Ordinary texts of a lab stay as their readers would read them."""

from unittest import mock

import pytest

from orchestrator.open_run.public_page import html
from orchestrator.open_run.public_page.html import plain, summary_of, with_links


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
        ("https://example.org/wiki/カワウソをご覧ください", ["https://example.org/wiki/カワウソ"]),
        ("https://example.org/wiki/時をかける少女", ["https://example.org/wiki/時をかける少女"]),
        (
            "🦦https://example.org/a🦦 \u200fhttps://example.org/b\u200f",
            ["https://example.org/a", "https://example.org/b"],
        ),
        (
            "**https://example.org/a**, or `https://example.org/*/b`",
            ["https://example.org/a", "https://example.org/*/b"],
        ),
        ("https://example.org/a,b;https://example.org/c", ["https://example.org/a,b", "https://example.org/c"]),
        ("git clone git@github.com:lab/repo.git", []),
        ("ssh://git@example.org/lab/repo.git, s3://key:secret@example.org/a, scp ada@example.org:~/a .", []),
        ("ssh ada@example.org or ssh -p 22 ada@example.org", []),
        ("For ssh access ask ada@example.org: she knows", ["mailto:ada@example.org"]),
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
    assert plain("\ufeffนาก\u200bทะเล שלום\u200f!") == "นาก\u200bทะเล שלום\u200f!"


def test_a_running_driver_never_reads_the_templates_that_an_upgrade_brings():
    html._templates.cache_clear()
    with mock.patch("builtins.open", side_effect=AssertionError), mock.patch("io.open", side_effect=AssertionError):
        templates = html._templates()
        sources = [templates.loader.get_source(templates, name)[0] for name in templates.list_templates()]
    assert len(sources) > 1 and all(sources)
