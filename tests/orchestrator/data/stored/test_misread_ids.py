"""Other types, other formats' headers, masks and held-out splits are never learned as 16-bit ids."""

from __future__ import annotations

import gzip
import pickle
import struct

import numpy as np
import pytest
import safetensors.numpy

from checkpoint.storage.store import Store
from orchestrator.data.config import DataConfig
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Topic
from orchestrator.data.stored.opening import open_ids
from orchestrator.data.stored.place import Place
from orchestrator.data.stored.token_files import open_token_file
from tests.orchestrator.data.stored.test_given_ids import put
from tests.orchestrator.data.stored.test_token_files import megatron, saved

IDS = np.random.default_rng(0).integers(0, 500, 4000)
NARROW = IDS.astype("<u2").tobytes()
LARGE = np.arange(100_000, 104_000)


def layout(content: bytes):
    place = Place(Store.open(put("data", {"train.bin": content})), "data")
    return open_token_file(place, "train.bin", len(content), "auto", 151_936)


def opened(files: dict[str, bytes], **settings):
    return open_ids(DataConfig(put("data", files), num_ids=500, **settings))


def changed(ids, where, value):
    ids = ids.copy()
    ids[where] = value
    return ids


@pytest.mark.parametrize(
    ("ids", "dtype", "says"),
    [
        (changed(LARGE, 100, -1), "<i4", "data.id_type=int32"),
        (changed(LARGE, 100, -100), "<i4", "data.id_type=int32"),
        (changed(LARGE, slice(3900), -100), "<i4", "data.id_type=int32"),
        (changed(LARGE, slice(None, None, 3), -1), "<i8", "data.id_type=int64"),
        (changed(LARGE, 100, 2**30), "<u4", "data.id_type=uint32"),
        *((ids, dtype, f"'{dtype}'") for ids in (IDS, LARGE) for dtype in (">i4", ">i8", "<f4", "<f8")),
    ],
    ids=range(13),
)
def test_ids_of_another_type_are_not_taken_for_16_bits(ids, dtype: str, says: str) -> None:
    with pytest.raises(DataError, match=says):
        layout(ids.astype(dtype).tobytes())


@pytest.mark.parametrize("vocabulary", [65, 256, 50_257, 65_536])
@pytest.mark.parametrize("padding", [0, 1, 18_432, 65_535])
def test_16_bit_ids_are_read_however_much_padding_they_have(vocabulary: int, padding: int) -> None:
    rows = np.random.default_rng(1).integers(0, vocabulary, (16, 512))
    for length in (512, 100, 7):
        assert layout(changed(rows, np.s_[:, length:], padding).astype("<u2").tobytes()).dtype == "<u2"


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("lit-gpt", b"LITPKDS" + struct.pack("<QBQ", 1, 8, 4000) + NARROW),
        ("litdata", struct.pack("<4I", 2, 16, 4016, 8016) + NARROW),
        ("safetensors", safetensors.numpy.save({"ids": IDS.astype("<u2")})),
        *(("pickle", pickle.dumps(ids, protocol)) for ids in (IDS, IDS.tolist()) for protocol in (2, 4, 5)),
    ],
    ids=range(9),
)
def test_another_format_is_refused_by_its_name(name: str, content: bytes) -> None:
    with pytest.raises(DataError, match=f"{name}.*whose header would be learned"):
        layout(content)


def test_litdatas_folder_is_known_without_train_in_its_names() -> None:
    with pytest.raises(DataError, match="a chunk of litdata"):
        opened({"chunk-0-0.bin": struct.pack("<3I", 1, 12, 8012) + NARROW, "index.json": b'{"chunks": []}'})


@pytest.mark.parametrize(
    ("taken", "left"),
    [
        ("trainset.bin", ["testset.bin", "input.txt"]),
        ("part0.bin", ["valset.bin"]),
        ("train.bin", ["train_mask.bin", "train_labels.bin", "train_loss_mask.bin"]),
        ("tokens/00.bin", ["labels/00.bin"]),
        ("train.npy", ["train_mask.bin"]),
        ("train_input_ids.npy", ["train_position_ids.npy", "train_token_type_ids.npy"]),
        ("train.dat", ["val.dat"]),
    ],
)
def test_what_accompanies_the_ids_is_left_out_and_named(taken: str, left: list[str]) -> None:
    corpus = opened({taken: NARROW if taken.endswith(".bin") else saved(IDS)} | dict.fromkeys(left, saved(IDS[:9])))
    assert np.array_equal(corpus.ids[:], IDS)
    assert sorted(name for _, _, names in corpus.notes.of(Topic.LEFT) for name in names) == sorted(left)


@pytest.mark.parametrize(
    "files",
    [
        {"train_books.bin": NARROW, "train_record_labels.bin": NARROW},
        megatron([IDS], name="web_text_document") | megatron([IDS], name="web_labels_text_document"),
    ],
    ids=["bare", "indexed"],
)
def test_a_corpus_that_is_only_named_like_labels_is_read_and_pointed_out(files: dict[str, bytes]) -> None:
    corpus = opened(files)
    assert len(corpus.ids) == 2 * len(IDS) and "labels" in str(corpus.notes.of(Topic.DOUBTFUL))


def test_a_set_to_train_on_displaces_no_other_file() -> None:
    assert len(opened({"trainset.bin": NARROW, "wiki.bin": NARROW}).ids) == 2 * len(IDS)


def test_a_folder_with_a_held_out_set_serves_for_validation() -> None:
    assert np.array_equal(opened({"valset.bin": NARROW}, validation="data").ids[:], IDS)


@pytest.mark.parametrize(("content", "is_text"), [(IDS.astype("<u4").tobytes(), False), (b"Roses\n", True)], ids=[0, 1])
def test_the_type_of_ids_makes_ids_of_a_folders_binary_files(content: bytes, is_text: bool) -> None:
    corpus = open_ids(DataConfig(put("data", {"train.tokens": content}), num_ids=500, id_type="uint32"))
    assert corpus.ids[:].tolist() == (list(b"Roses\n\0") if is_text else IDS.tolist())


@pytest.mark.parametrize(
    ("name", "content", "says"),
    [
        ("train.dat", NARROW, "set data.id_type"),
        ("train.bin.gz", gzip.compress(NARROW), "decompress it and set data.id_type"),
        ("train.npy.gz", gzip.compress(saved(IDS)), "is a NumPy array: .* decompressed"),
    ],
    ids=range(3),
)
def test_ids_that_are_not_read_say_how_they_would_be(name: str, content: bytes, says: str) -> None:
    with pytest.raises(DataError, match=says):
        opened({name: content})
