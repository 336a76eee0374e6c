"""Strict JSON: canonical encoding, limits, and the errors for each kind of invalid value."""

from __future__ import annotations

import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from checkpoint.format.strict_json import Fields, MalformedError, decode, encode

NAME = re.compile(r"[a-z]+")
READ = {
    "integer": lambda fields: fields.integer("x", 2, 5),
    "text": lambda fields: fields.text("x", 3),
    "name": lambda fields: fields.name("x", NAME),
    "digest": lambda fields: fields.digest("x", 4),
    "integers": lambda fields: fields.integers("x", 2, 5),
    "items": lambda fields: fields.items("x", 2, lambda value, where: (value, where)),
    "object": lambda fields: fields.object("x"),
    "take": lambda fields: fields.take("x"),
}


def read(kind: str, value: Any) -> Any:
    """Read the field x of an object with the name `the item`."""
    return READ[kind](Fields({"x": value}, "the item"))


@pytest.mark.parametrize(
    ("kind", "value", "found"),
    [
        ("integer", 2, 2),
        ("integer", 5, 5),
        ("text", "", ""),
        ("text", "abc", "abc"),
        ("name", "abc", "abc"),
        ("digest", "09af", "09af"),
        ("integers", [], ()),
        ("integers", [0, 5], (0, 5)),
        ("items", ["a", None], (("a", "the item, x[0]"), (None, "the item, x[1]"))),
        ("object", {"a": 1}, {"a": 1}),
        ("take", None, None),
    ],
)
def test_valid_fields_are_returned(kind: str, value: Any, found: Any) -> None:
    assert read(kind, value) == found


WRONG: list[tuple[str, Any, str]] = [
    *(("integer", value, "'x' is not an integer from 2 to 5") for value in (1, 6, 3.0, True, "3", None, [3])),
    *(("text", value, "'x' is not a string of at most 3 characters") for value in ("abcd", 3, None, ["a"], b"a")),
    *(("name", value, "which is not a valid name") for value in ("", "aB", "a1", "a\n")),
    ("name", 3, "'x' is not a string of at most 256 characters"),
    ("name", "a" * 257, "'x' is not a string of at most 256 characters"),
    *(("digest", value, "'x' is not a hash") for value in ("09a", "", "09aF", "09ag", "09a ")),
    ("digest", "09af0", "'x' is not a string of at most 4 characters"),
    ("digest", 1, "'x' is not a string of at most 4 characters"),
    *(("integers", value, "'x' is not a list of at most 2") for value in ([1, 2, 3], (1,), "12", None, {"0": 1})),
    *(("integers", [value], "has items that are not integers from 0 to 5") for value in (-1, 6, 1.0, True, "1", None)),
    *(("items", value, "'x' is not a list of at most 2") for value in ([1, 2, 3], {}, None, "ab")),
    *(("object", value, "'x' is not an object") for value in ([], None, "a", 1)),
]


@pytest.mark.parametrize(("kind", "value", "says"), WRONG)
def test_invalid_fields_are_reported_with_their_place(kind: str, value: Any, says: str) -> None:
    with pytest.raises(MalformedError, match=re.escape(says)) as error:
        read(kind, value)
    assert str(error.value).startswith("the item: ")


@pytest.mark.parametrize("kind", list(READ))
def test_a_field_that_is_missing_is_named(kind: str) -> None:
    with pytest.raises(MalformedError, match="the item lacks 'x'"):
        READ[kind](Fields({"y": 1}, "the item"))


def test_every_field_must_be_read_exactly_once() -> None:
    fields = Fields({"x": 1, "z": 2, "y": 3}, "the item")
    assert fields.take("x") == 1
    with pytest.raises(MalformedError, match="lacks 'x'"):
        fields.take("x")
    with pytest.raises(MalformedError, match="the item has the unknown field 'y'"):
        fields.done()
    fields.take("y")
    fields.take("z")
    fields.done()


@pytest.mark.parametrize("value", [None, [], "a", 1])
def test_fields_are_those_of_an_object(value: Any) -> None:
    with pytest.raises(MalformedError, match="the item is not an object"):
        Fields(value, "the item")


def test_reading_leaves_the_object_as_it_was() -> None:
    given_ = {"x": 1}
    Fields(given_, "the item").take("x")
    assert given_ == {"x": 1}


def test_the_encoding_has_sorted_keys_no_spaces_and_only_ascii() -> None:
    assert encode({"b": [1, 2.5, None], "a": {"é": True}}) == b'{"a":{"\\u00e9":true},"b":[1,2.5,null]}'


@pytest.mark.slow
@given(st.dictionaries(st.text(max_size=3), st.recursive(st.integers() | st.text(max_size=3), st.lists, max_leaves=5)))
def test_encoded_objects_can_be_decoded(value: dict[str, Any]) -> None:
    assert decode(encode(value), 1 << 20) == value


@pytest.mark.parametrize("value", [{"a": float("nan")}, {"a": float("inf")}, {"a": b"x"}, {"a": {1}}])
def test_values_that_json_does_not_support_are_refused(value: Any) -> None:
    with pytest.raises(MalformedError, match="it has a value that JSON does not support"):
        encode(value)


def nested(depth: int) -> bytes:
    """An object with nested lists, of the given depth."""
    return b'{"a":' + b"[" * (depth - 1) + b"]" * (depth - 1) + b"}"


def test_the_depth_is_limited_before_parsing() -> None:
    assert decode(nested(64), 1 << 20)["a"] != []
    with pytest.raises(MalformedError, match="nested more than 64 levels deep"):
        decode(nested(65), 1 << 20)
    flat = b'{"a":[' + b",".join([b"[]"] * 100) + b"]}"
    assert len(decode(flat, 1 << 20)["a"]) == 100, "closed brackets do not count"
    for closed in (b"[]", b"{}"):
        behind = b'{"a":[' + b",".join([closed] * 9) + b"," + b"[" * 63 + b"]" * 63 + b"]}"
        with pytest.raises(MalformedError, match="nested more than 64 levels deep"):
            decode(behind, 1 << 20)
    in_text = b'{"a":"' + b"[" * 100 + b'\\"{{"}'
    assert decode(in_text, 1 << 20) == {"a": "[" * 100 + '"{{'}, "brackets in strings do not count"


@pytest.mark.parametrize(
    ("data", "says"),
    [
        (b'{"a":1}  ', "it is longer than 8 bytes"),
        (b'{"a": 1}', "not in canonical encoding"),
        (b'{"a":1}\n', "not in canonical encoding"),
        (b"\xff\xfe{}", "it is not JSON"),
        (b"", "it is not JSON"),
        (b"{]", "it is not JSON"),
        (b"[1]", "it is not a JSON object"),
        (b"7", "it is not a JSON object"),
    ],
)
def test_anything_but_an_object_in_canonical_encoding_is_refused(data: bytes, says: str) -> None:
    with pytest.raises(MalformedError, match=says):
        decode(data, 8)


def test_duplicate_keys_are_refused() -> None:
    with pytest.raises(MalformedError, match="not in canonical encoding"):
        decode(b'{"a":1,"a":1}', 100)
    assert decode(b'{"a":1}', 7) == {"a": 1}, "exactly the maximum length"
