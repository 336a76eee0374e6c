"""The reader: which blocks it reads, from any partition, and the errors for missing tensors."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from torch import Tensor

from checkpoint.commit import commit, finalize_stage
from checkpoint.format.errors import DamagedError, IncompatibleError
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId, PartPlace
from checkpoint.format.slices import TensorSlice
from checkpoint.part_writer import WriteSizes
from checkpoint.reader import bytes_needed, open_checkpoint
from checkpoint.storage.store import Store
from checkpoint.write_part import write_part
from tests.checkpoint.support.small_checkpoint import whole

ID = CheckpointId(0, 1)
SHAPE = (8, 6)
SIZES = WriteSizes(file_bytes=1 << 20, entry_bytes=48, block_bytes=16)
"""Entries of two rows of 24 bytes."""


class Recording(Store):
    """Records which bytes of which files were read."""

    reads: tuple[tuple[str, int, int], ...] = ()

    def read(self, path: str, start: int, stop: int) -> bytes:
        """Read and record."""
        self.reads += ((path.removeprefix(f"{ID.folder}/"), start, stop),)
        return super().read(path, start, stop)


def written(folder: Path, stages: list[list[TensorSlice]], parts: int = 1) -> tuple[Recording, Manifest]:
    """Write tensors with distinct values, then clear the record of reads."""
    store, sealed = Recording.open(str(folder)), []
    assert isinstance(store, Recording)
    for stage, slices in enumerate(stages):
        tensors = [(item, value(item)) for item in slices]
        receipts = [
            write_part(store, PartPlace(ID, stage, part, parts, "w"), slices, tensors, SIZES) for part in range(parts)
        ]
        sealed.append(finalize_stage(store, ID, stage, receipts, slices))
    manifest = commit(store, Manifest(ID, "r", 0, tuple(sealed), ""))
    store.reads = ()
    return store, manifest


def value(item: TensorSlice) -> Tensor:
    """Values of a tensor; no two elements of any tensors are equal."""
    return (torch.arange(float(item.elements)).reshape(item.shape) + 100 * ord(item.name[0])).to(
        getattr(torch, item.dtype)
    )


def cut(item: TensorSlice) -> Tensor:
    """A slice of a tensor."""
    places = tuple(slice(o, o + n) for o, n in zip(item.offsets, item.sizes, strict=True))
    return value(
        TensorSlice(
            item.name,
            item.dtype,
            item.shape,
            (0,) * len(item.shape),
            item.shape,
        )
    )[places]


def test_only_blocks_with_wanted_slices_are_read(tmp_path: Path) -> None:
    store, manifest = written(tmp_path, [[whole("a", SHAPE), whole("b", SHAPE)]])
    reader = open_checkpoint(store, manifest)
    (index,) = store.reads
    assert index[0] == "stage-0000/p0000-w.index.json"
    entry = reader._entries["b"][1][1]  # rows 2 and 3 of b, of which row 3 is wanted
    item = TensorSlice("b", "float32", SHAPE, (3, 1), (1, 2))
    ((found, tensor),) = list(reader.read([item]))
    assert found == item and torch.equal(tensor, cut(item))
    first, stop = (entry.payload + 24) // 16 * 16, -(-(entry.payload + 48) // 16) * 16
    assert store.reads[1:] == (("stage-0000/p0000-w-00000.distcp", first, stop),)
    assert reader.bytes_read == stop - first
    assert bytes_needed([item, whole("b", SHAPE)]) == 8 + 192


def test_no_data_is_read_before_the_first_slice_is_requested(tmp_path: Path) -> None:
    store, manifest = written(tmp_path, [[whole("a", SHAPE)]])
    reader = open_checkpoint(store, manifest)
    slices = reader.read([whole("a", SHAPE)])
    assert len(store.reads) == 1 and reader.bytes_read == 0
    slices.close()  # type: ignore[attr-defined]
    assert list(reader.read([])) == [] and len(store.reads) == 1


def test_other_stages_are_not_opened(tmp_path: Path) -> None:
    store, manifest = written(tmp_path, [[whole("a", SHAPE)], [whole("b", SHAPE)], [whole("c", (3,), "int64")]])
    reader = open_checkpoint(store, manifest, stages=[2, 0])
    assert reader.names() == {"a", "c"}
    assert torch.equal(next(reader.read([whole("c", (3,), "int64")]))[1], value(whole("c", (3,), "int64")))
    assert {path.split("/")[0] for path, _, _ in store.reads} == {"stage-0000", "stage-0002"}
    assert open_checkpoint(store, manifest).names() == {"a", "b", "c"}
    assert open_checkpoint(store, manifest, stages=[]).names() == frozenset()


@pytest.mark.parametrize(
    ("item", "says"),
    [
        (whole("z", SHAPE), f"checkpoint {ID.folder} has no tensor 'z'"),
        (whole("a", (8, 5)), "tensor 'a' is float32 of (8, 6) in checkpoint"),
        (whole("a", SHAPE, "float64"), "but the model needs float64 of (8, 6)"),
    ],
)
def test_missing_tensors_are_reported_before_reading(tmp_path: Path, item: TensorSlice, says: str) -> None:
    store, manifest = written(tmp_path, [[whole("a", SHAPE)]])
    with pytest.raises(IncompatibleError, match=re.escape(says)):
        next(open_checkpoint(store, manifest).read([whole("a", SHAPE), item]))
    assert len(store.reads) == 1, "only the index"


def test_a_changed_index_is_detected_when_the_reader_is_created(tmp_path: Path) -> None:
    store, manifest = written(tmp_path, [[whole("a", SHAPE)], [whole("b", SHAPE)]])
    path = tmp_path / ID.stage(1) / "p0000-w.index.json"
    path.write_bytes(path.read_bytes().replace(b"float32", b"float16"))
    with pytest.raises(DamagedError, match=r"stage-0001/p0000-w\.index\.json does not match its hash"):
        open_checkpoint(store, manifest)
    assert open_checkpoint(store, manifest, stages=[0]).names() == {"a"}, "a reader of other stages is not affected"


@st.composite
def slices(draw: st.DrawFn) -> TensorSlice:
    """Any slice of a or b."""
    ends = [sorted((draw(st.integers(0, full)), draw(st.integers(0, full)))) for full in SHAPE]
    name, low = draw(st.sampled_from("ab")), tuple(low for low, _ in ends)
    return TensorSlice(name, "float32", SHAPE, low, tuple(high - low for low, high in ends))


@pytest.mark.slow
@settings(deadline=None, max_examples=30, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(wanted=st.lists(slices(), max_size=4), parts=st.sampled_from([1, 2, 5]))
def test_every_slice_can_be_read_from_every_partition(
    wanted: list[TensorSlice], parts: int, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.fsync", lambda handle: None)
    store, manifest = written(tmp_path_factory.mktemp("cut"), [[whole("a", SHAPE)], [whole("b", SHAPE)]], parts)
    found = list(open_checkpoint(store, manifest).read(wanted))
    assert [item for item, _ in found] == wanted
    assert all(torch.equal(tensor, cut(item)) for item, tensor in found)
