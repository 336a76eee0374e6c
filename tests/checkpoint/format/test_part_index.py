"""The index of a part: encoding, parsing, and the errors for invalid fields."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from checkpoint.format.part_index import DataFile, Entry, PartIndex, parse_index
from checkpoint.format.slices import TensorSlice
from checkpoint.format.strict_json import MalformedError, encode
from tests.checkpoint.support.json_changes import set_field

A, B, C = "0a" * 32, "0b" * 32, "0c" * 32
ROWS = TensorSlice("w", "float32", (4, 2), (0, 0), (2, 2))
REST = TensorSlice("w", "float32", (4, 2), (2, 0), (2, 2))
STEP = TensorSlice("step", "int64", (), (), ())
# The first file has 100 bytes and so two blocks of 64, the second 30 and one.
INDEX = PartIndex(
    stage=3,
    part=1,
    parts=2,
    writer="ann",
    block_bytes=64,
    files=(DataFile(100, (A, B)), DataFile(30, (C,))),
    entries=(Entry(ROWS, 0, 0, 50, 20), Entry(REST, 0, 50, 50, 84), Entry(STEP, 1, 0, 30, 22)),
)


def test_what_is_written_is_read_back() -> None:
    assert parse_index(INDEX.to_bytes()) == INDEX
    assert INDEX.file_name(1) == "p0001-ann-00001.distcp"


def test_a_tensor_is_described_once_and_entries_name_it_by_number() -> None:
    body = json.loads(INDEX.to_bytes())
    assert body["tensors"] == [
        {"name": "w", "dtype": "float32", "shape": [4, 2]},
        {"name": "step", "dtype": "int64", "shape": []},
    ]
    assert body["files"] == [{"size": 100, "blocks": A + B}, {"size": 30, "blocks": C}]
    assert body["entries"][1] == {"tensor": 0, "offsets": [2, 0], "sizes": [2, 2], "at": [0, 50, 50, 84]}
    assert [entry["tensor"] for entry in body["entries"]] == [0, 0, 1]
    assert (body["stage"], body["part"], body["parts"], body["writer"], body["block_bytes"]) == (3, 1, 2, "ann", 64)


ENTRY, FILE, TENSOR = ("entries", 1), ("files", 0), ("tensors", 0)
WRONG = [
    (set_field("format", to="tessera-checkpoint"), "it is not the index of a part"),
    (set_field("version", to=4), "it has format version 4, but this version of Tessera reads version 3"),
    (set_field("version", to=-1), "'version' is not an integer"),
    (set_field("stage", to=10_001), "'stage' is not an integer from 0 to 10000"),
    (set_field("stage", to=-1), "'stage' is not an integer"),
    (set_field("part", to=10_001), "'part' is not an integer from 0 to 10000"),
    (set_field("part", to=-1), "'part' is not an integer"),
    (set_field("parts", to=0), "'parts' is not an integer from 1 to 10000"),
    (set_field("writer", to="../x"), "'writer' is '../x', which is not a valid name"),
    (set_field("block_bytes", to=0), "'block_bytes' is not an integer from 1 to"),
    (set_field("block_bytes", to=(1 << 30) + 1), "'block_bytes' is not an integer"),
    (set_field("more", to=1), "the index has the unknown field 'more'"),
    (set_field(*FILE, "size", to=0), r"the index, files\[0\]: 'size' is not an integer from 1 to"),
    (set_field(*FILE, "size", to=(1 << 40) + 1), "'size' is not an integer"),
    (set_field(*FILE, "size", to=129), "'blocks' is not a hash"),  # three blocks
    (set_field(*FILE, "size", to=64), "'blocks' is not a string of at most 64"),  # one block
    (set_field(*FILE, "size", to=1 << 40), "17179869184 blocks are too many for an index"),
    (set_field(*FILE, "blocks", to=A), "'blocks' is not a hash"),
    (set_field(*FILE, "blocks", to=A + B.upper()), "'blocks' is not a hash"),
    (set_field(*FILE, "more", to=1), r"files\[0\] has the unknown field"),
    (set_field(*TENSOR, "name", to="a b"), "'name' is 'a b', which is not a valid name"),
    (set_field(*TENSOR, "name", to=""), "which is not a valid name"),
    (set_field(*TENSOR, "dtype", to="float8"), r"tensors\[0\]: the type 'float8' is not supported"),
    (set_field(*TENSOR, "shape", to=[1] * 9), "'shape' is not a list of at most 8"),
    (set_field(*TENSOR, "shape", to=[1 << 30, 1 << 30]), "the tensor has more than 281474976710656 elements"),
    (set_field(*TENSOR, "shape", to=[-4, 2]), "'shape' has items that are not integers"),
    (set_field(*TENSOR, "shape", to=[3, 2]), r"entries\[1\]: the slice of tensor 'w' extends beyond the tensor$"),
    (set_field(*TENSOR, "more", to=1), r"tensors\[0\] has the unknown field"),
    (set_field(*ENTRY, "tensor", to=2), "'tensor' is not an integer from 0 to 1"),
    (set_field(*ENTRY, "tensor", to=-1), "'tensor' is not an integer"),
    (set_field(*ENTRY, "offsets", to=[3, 0]), "extends beyond the tensor"),
    (set_field(*ENTRY, "offsets", to=[2]), "another number of dimensions"),
    (set_field(*ENTRY, "sizes", to=[1] * 9), "'sizes' is not a list of at most 8"),
    (set_field(*ENTRY, "more", to=1), r"entries\[1\] has the unknown field"),
    (set_field(*ENTRY, "at", to=[0, 50, 50]), r"entries\[1\]: there is no such data file"),
    (set_field(*ENTRY, "at", to=[2, 0, 50, 30]), "there is no such data file"),
    (set_field(*ENTRY, "at", to=[0, 50, 51, 84]), "it extends beyond its file"),
    (set_field(*ENTRY, "at", to=[0, 51, 50, 84]), "it extends beyond its file"),
    (set_field(*ENTRY, "at", to=[0, 50, 50, 49]), "it extends beyond its file"),
    (set_field(*ENTRY, "at", to=[0, 50, 50, 85]), "it extends beyond its file"),  # 16 bytes of values end at 101
    (set_field(*ENTRY, "at", to=[1, 0, 30, 15]), "it extends beyond its file"),
]


@pytest.mark.parametrize(("spoil", "says"), WRONG)
def test_invalid_values_are_refused_with_their_place(spoil: Callable[[dict[str, Any]], None], says: str) -> None:
    body = json.loads(INDEX.to_bytes())
    spoil(body)
    with pytest.raises(MalformedError, match=says):
        parse_index(encode(body))


@pytest.mark.parametrize(
    "spoil",
    [
        set_field(*ENTRY, "at", to=[0, 50, 50, 50]),  # the values may begin where the entry does
        set_field(*ENTRY, "at", to=[0, 84, 16, 84]),  # and be all of it
        set_field(*ENTRY, "at", to=[1, 0, 30, 14]),  # and end where the file does
        set_field(*FILE, "size", to=128),
        set_field("stage", to=0),
        set_field("part", to=0),
        set_field(*TENSOR, "dtype", to="int16"),
    ],
)
def test_values_at_the_limits_are_accepted(spoil: Callable[[dict[str, Any]], None]) -> None:
    body = json.loads(INDEX.to_bytes())
    spoil(body)
    assert len(parse_index(encode(body)).entries) == 3


@pytest.mark.parametrize("field", ["format", "version", "stage", "part", "parts", "writer", "block_bytes", "entries"])
def test_a_missing_field_is_named(field: str) -> None:
    body = json.loads(INDEX.to_bytes())
    del body[field]
    with pytest.raises(MalformedError, match=f"the index lacks '{field}'"):
        parse_index(encode(body))
