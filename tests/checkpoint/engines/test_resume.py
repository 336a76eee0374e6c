"""Engines resume from a checkpoint, with identical bits on the same layout and equal losses on others."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from actors.shards.storage.part_saver import load_checkpoint
from checkpoint.commit import commit, finalize_stage
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId, PartPlace
from checkpoint.format.seal import SealTerms
from checkpoint.format.slices import part_of
from checkpoint.part_writer import WriteSizes
from checkpoint.reader import bytes_needed, open_checkpoint
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.sealing.stored_keys import load_keys
from checkpoint.storage.store import Store
from checkpoint.write_part import write_part
from sharding.config import ModelConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.plan.layer_shares import stage_layers
from sharding.plan.partition import partition
from tests.sharding.support.engines import build_engine

pytestmark = pytest.mark.usefixtures("one_rank")
MODEL = ModelConfig(hidden_size=32, num_layers=4, num_heads=4, num_kv_heads=2, intermediate_size=48, vocab_size=64)
STEPS, MORE, PARTS, ID = 3, 3, 2, CheckpointId(0, 3)
SIZES = WriteSizes(file_bytes=1 << 16, entry_bytes=1 << 14, block_bytes=1 << 8)


class RecordingStore(Store):
    """Records which files were read."""

    paths: frozenset[str] = frozenset()

    def read(self, path: str, start: int, stop: int) -> bytes:
        """Read and record."""
        self.paths |= {path}
        return super().read(path, start, stop)


def build(stages: int, zero: int, optimizer: str, seed: int, layers: Sequence[int] = ()) -> list[StageEngine]:
    """Return the engines of a pipeline."""
    config = OptimizerConfig(
        name=optimizer, lr=1e-2, max_grad_norm=0.0, momentum=0.9 * (optimizer == "sgd"), warmup_steps=2
    )
    cut = partition(MODEL, stages, layers)
    return [build_engine(config, zero=zero, model=MODEL, stage=stage, seed=seed, total_steps=9) for stage in cut]


def train(engines: Sequence[StageEngine], step: int) -> float:
    """Train one microbatch through all stages and return its loss."""
    data = np.random.default_rng(step).integers(0, 64, (2, 9)).astype(np.int32)
    x: Any = np.ascontiguousarray(data[:, :-1])
    for engine in engines[:-1]:
        x = engine.forward((step, 0), x, keep=True)
    result = engines[-1].loss((step, 0), x, np.ascontiguousarray(data[:, 1:]), 1.0)
    gradient = result.gradient
    for engine in reversed(engines[:-1]):
        assert gradient is not None
        gradient = engine.backward((step, 0), gradient)
    for engine in engines:
        engine.apply(engine.export_gradient(), 1.0, step)
    return result.loss


def save(engines: Sequence[StageEngine], folder: Path, seal: SealTerms | None = None) -> Manifest:
    """Save a checkpoint with two writers for each stage."""
    store, stages = Store.open(str(folder)), []
    for number, engine in enumerate(engines):
        own, receipts = engine.state_inventory(), []
        for part in range(PARTS):
            names = {piece.name for piece in part_of(own, part, PARTS)}
            tensors = engine.named_state(names)
            place = PartPlace(ID, number, part, PARTS, f"r{part}")
            receipts.append(write_part(store, place, own, tensors, SIZES, seal))
        stages.append(finalize_stage(store, ID, number, receipts, own, seal))
    return commit(store, Manifest(ID, "run", 0, tuple(stages), "config", version=3 if seal else 2, seal=seal))


def resume(engines: Sequence[StageEngine], folder: Path, manifest: Manifest, same_cut: bool) -> None:
    """Load the state into all engines; each reads only its own tensors."""
    for number, engine in enumerate(engines):
        store = RecordingStore.open(str(folder))
        assert isinstance(store, RecordingStore)
        reader = open_checkpoint(store, manifest, [number] if same_cut else None)
        wanted = engine.state_inventory()
        engine.load_named_state(reader.read(wanted))
        ratio = reader.bytes_read / bytes_needed(wanted)
        assert ratio < 1.5, f"read {ratio} times the needed bytes"  # mostly headers in such a small model
        if same_cut:
            assert all(path.startswith(ID.stage(number)) for path in store.paths), "another stage's file was opened"


Origin = tuple[Path, Manifest, list[float], list[str]]
"""Folder and manifest of a checkpoint, and the following losses and hashes of its run."""


@pytest.fixture(scope="module", params=["sgd", "adamw"])
def origin(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, one_rank: None) -> Origin:
    """Save two stages on ZeRO 1 after three steps, then continue training."""
    engines, folder = build(2, 1, request.param, seed=0), tmp_path_factory.mktemp(request.param)
    for step in range(STEPS):
        train(engines, step)
    manifest = save(engines, folder)
    losses = [train(engines, step) for step in range(STEPS, STEPS + MORE)]
    return folder, manifest, losses, [engine.parameter_hash() for engine in engines]


@pytest.mark.slow
@pytest.mark.parametrize(("stages", "zero"), [(2, 1), (2, 0), (4, 3), (1, 2)])
def test_training_resumes_with_another_partition_and_zero_stage(origin: Origin, stages: int, zero: int) -> None:
    folder, manifest, expected, hashes = origin
    optimizer = folder.name.rstrip("0123456789")
    others = build(stages, zero, optimizer, seed=1)
    resume(others, folder, manifest, same_cut=stages == 2)
    losses = [train(others, step) for step in range(STEPS, STEPS + MORE)]
    if (stages, zero) == (2, 1):
        assert losses == expected, "the losses differ on the same layout"
        assert [engine.parameter_hash() for engine in others] == hashes, "the bits differ on the same layout"
    assert losses == pytest.approx(expected, rel=1e-5 if optimizer == "sgd" else 1e-4)


@pytest.mark.slow
def test_training_resumes_when_the_same_number_of_stages_has_other_layers(origin: Origin) -> None:
    folder, _, expected, _ = origin
    others = build(2, 1, folder.name.rstrip("0123456789"), seed=1, layers=[1, 3])
    for number, engine in enumerate(others):
        load_checkpoint(engine, (str(folder), ID.timeline, ID.commit), number, 2, reads=True)
    assert train(others, STEPS) == pytest.approx(expected[0], rel=1e-5)


@pytest.mark.slow
def test_training_resumes_with_another_optimizer(origin: Origin) -> None:
    """The averages of the other optimizer begin at zero, as in a run from the beginning."""
    folder, _, expected, _ = origin
    other = "adamw" if folder.name.startswith("sgd") else "sgd"
    engines = build(2, 1, other, seed=1)
    for number, engine in enumerate(engines):
        load_checkpoint(engine, (str(folder), ID.timeline, ID.commit), number, 2, reads=True)
        averages = [tensor for one, tensor in engine.named_state() if one.name.startswith("optimizer.")]
        assert averages and not any(tensor.any() for tensor in averages)
    losses = [train(engines, step) for step in range(STEPS, STEPS + MORE)]
    assert losses[0] == expected[0], "the parameters are those of the checkpoint"
    assert np.isfinite(losses).all()


@pytest.mark.slow
def test_a_sealed_checkpoint_resumes_on_other_stages_with_the_keys_of_their_layers(tmp_path: Path) -> None:
    trustee, engines = PrivateKey("ada"), build(2, 1, "adamw", seed=0)
    for step in range(STEPS):
        train(engines, step)
    terms = SealTerms(str(trustee.public), "run", "run", (str(trustee.public),), 1, (0.1,) * 6, 0.5)
    keys = load_keys(Store.open(str(tmp_path)), save(engines, tmp_path, terms))
    stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    runs = {stored[at : at + 16] for at in range(len(stored))}
    for data in (values.numpy().tobytes() for engine in engines for _, values in engine.named_state()):
        assert runs.isdisjoint(data[at : at + 16] for at in range(len(data) - 15))
    others = build(3, 1, "adamw", seed=1)
    for stage, engine in zip(partition(MODEL, 3), others, strict=True):
        own = keys.of_layers(stage_layers(stage))
        place, given = (str(tmp_path), ID.timeline, ID.commit), own.combine({0: own.shares_of(trustee)})
        load_checkpoint(engine, place, stage.index, 3, reads=True, keys=given)
    later = range(STEPS, STEPS + MORE)
    assert [train(others, step) for step in later] == pytest.approx([train(engines, step) for step in later], rel=1e-6)
