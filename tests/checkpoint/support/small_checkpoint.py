"""A small model of two stages with two writers each, and checks of restored checkpoints."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from checkpoint.catalog import CatalogEntry, CheckpointState, catalog
from checkpoint.commit import commit, finalize_stage
from checkpoint.format.manifest import MAX_MANIFEST_BYTES, Manifest
from checkpoint.format.names import CheckpointId, PartPlace
from checkpoint.format.receipts import PartReceipt
from checkpoint.format.seal import SEALED_VERSION, SealTerms
from checkpoint.format.slices import TensorSlice
from checkpoint.format.strict_json import decode
from checkpoint.part_writer import WriteSizes
from checkpoint.reader import open_checkpoint
from checkpoint.storage.retry import RetryPolicy
from checkpoint.storage.store import Store
from checkpoint.write_part import write_part
from tests.checkpoint.support.json_changes import with_valid_hash

STAGES, PARTS = 2, 2
SIZES = WriteSizes(file_bytes=3000, entry_bytes=400, block_bytes=128, in_flight=1)
IMPATIENT = RetryPolicy(max_attempts=4, sleep=lambda seconds: None)


def whole(name: str, shape: tuple[int, ...], dtype: str = "float32") -> TensorSlice:
    """Return a whole tensor."""
    return TensorSlice(name, dtype, shape, (0,) * len(shape), shape)


def inventory(stage: int) -> list[TensorSlice]:
    """Return a stage's tensors: a matrix that is divided between writers, a vector and a scalar."""
    layer = f"layers.{stage}"
    return [
        whole(f"model.{layer}.weight", (20, 9)),
        whole(f"model.{layer}.norm", (9,), "bfloat16"),
        whole(f"optimizer.step.{layer}.norm", ()),
    ]


def values(item: TensorSlice, commit_: int) -> torch.Tensor:
    """Return a tensor's values, which differ in every commit."""
    generator = torch.Generator().manual_seed(commit_ * 1000 + sum(map(ord, item.name)))
    return torch.randn(item.shape, generator=generator).to(getattr(torch, item.dtype))


def stream(stage: int, commit_: int) -> Iterator[tuple[TensorSlice, torch.Tensor]]:
    """Yield a stage's state."""
    for item in inventory(stage):
        yield item, values(item, commit_)


def write(
    store: Store, id: CheckpointId, stage: int, part: int, writer: str, seal: SealTerms | None = None
) -> PartReceipt:
    """Write one part."""
    place = PartPlace(id, stage, part, PARTS, writer)
    return write_part(store, place, inventory(stage), stream(stage, id.commit), SIZES, seal)


def save(
    store: Store,
    id: CheckpointId,
    created: int = 0,
    run: str = "a-run",
    config: str = "train:\n  steps: 40\n",
    seal: SealTerms | None = None,
    **protocol: float,
) -> Manifest:
    """Save a complete checkpoint. Two writers write part 1 of stage 0. `protocol` may have the loss."""
    stages = []
    for stage in range(STAGES):
        receipts = [write(store, id, stage, part, f"s{stage}-r{part}", seal) for part in range(PARTS)]
        if stage == 0:
            receipts.append(write(store, id, stage, 1, "s0-r0", seal))
        stages.append(finalize_stage(store, id, stage, receipts, inventory(stage), seal))
    manifest = Manifest(
        id=id,
        run=run,
        created=created,
        stages=tuple(stages),
        config=config,
        data_position={"step": id.commit},
        random={"seed": 3},
        protocol={"view": [1, 2, {"a": "b"}], **protocol},
        layout={"stages": STAGES},
    )
    return commit(store, replace(manifest, version=SEALED_VERSION, seal=seal) if seal else manifest)


def listed(
    commit_: int, state: CheckpointState = CheckpointState.GOOD, *, timeline: int = 0, created: int = 0
) -> CatalogEntry:
    """Return a catalog entry of a checkpoint without files."""
    id = CheckpointId(timeline, commit_)
    return CatalogEntry(id, state, Manifest(id, "r", created, (), ""))


def assert_restores(store: Store, manifest: Manifest, keys: tuple[bytes, ...] = ()) -> None:
    """Assert that every restored tensor has the bits of its commit."""
    reader = open_checkpoint(store, manifest, keys=keys)
    wanted = [item for stage in range(STAGES) for item in inventory(stage)]
    assert reader.names() == {item.name for item in wanted}
    for item, tensor in reader.read(wanted):
        expected = values(item, manifest.id.commit)
        assert tensor.dtype == expected.dtype
        assert np.array_equal(bits(tensor), bits(expected)), item.name


def bits(tensor: torch.Tensor) -> np.ndarray:
    """Return a tensor's bytes."""
    return np.asarray(tensor.contiguous().reshape(-1).view(torch.uint8).numpy())


def assert_newest_is_whole(store: Store) -> CheckpointId:
    """Assert that the newest listed checkpoint is good, and that all good ones can be restored."""
    found = [one for one in catalog(store, deep=True) if one.state is not CheckpointState.UNFINISHED]
    assert found, "there is no checkpoint left"
    assert found[0].state is CheckpointState.GOOD, found[0].problems
    for one in found:
        if one.state is CheckpointState.GOOD:
            assert one.manifest is not None
            assert_restores(store, one.manifest)
    return found[0].id


def set_version(manifest: Path, version: int) -> None:
    """Write a valid manifest of another format version."""
    body = decode(manifest.read_bytes(), MAX_MANIFEST_BYTES)
    manifest.write_bytes(with_valid_hash(body | {"version": version}))
