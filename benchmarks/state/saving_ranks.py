"""Two ranks save and restore a stage through `Shard`, and with torch's checkpoints. Usage: FOLDER WIDTH REPEATS

Each checkout is measured by its own copy of this file, since the modules that it imports move.
Every save follows an update, so none profits from another's copy. Every read comes from the disk, not from its cache.
"""

from __future__ import annotations

import json
import math
import os
import shutil
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

from actors.interface.seal_terms import seal_terms
from actors.interface.spec import ParticipantSpec
from actors.shards.shard import Shard
from actors.steps.shared import effects, events
from checkpoint.commit import commit
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.format.receipts import StageReceipt
from checkpoint.format.seal import SEALED_VERSION
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.sealing.stored_keys import load_keys
from checkpoint.storage.store import Store
from orchestrator.config.loading import load
from orchestrator.run.participants.specs import initial_specs
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.sections import Sections
from sharding.zero.heap import trim_heap

_RANKS = 2
_TRUSTEES = [PrivateKey(name) for name in ("north", "east", "south", "west")]


def _participant(folder: Path, width: int) -> ParticipantSpec:
    """Return one with eight layers and the head of Llama 3 8B, whose sizes are all scaled to this width."""
    model = {"hidden_size": width, "intermediate_size": width * 7 // 2, "vocab_size": 128256 * width // 4096}
    model |= {"num_layers": 32, "num_heads": 8, "num_kv_heads": 2}
    settings = [f"model.{name}={value}" for name, value in model.items()]
    settings += ["layout.stages=4", "layout.replicas=1", "layout.layers_per_stage=[8,8,8,8]", "codec.name=dense"]
    settings += [f"local.data_parallel={_RANKS}", "local.dtype=bf16", "local.device=cpu", "local.threads=1"]
    settings += [f"train.microbatch_size={_RANKS}", f"checkpoint.url={folder / 'store'}"]
    spec = initial_specs(load(None, settings))[-1]
    # It calls itself stage 0, because a checkpoint's stages are numbered from there, and this one has no others.
    return replace(spec, stage=replace(spec.stage, index=0), folder=str(folder / "participant"))


class _Rank:
    def __init__(self, rank: int, folder: Path, width: int) -> None:
        self._rank = rank
        self._folder = folder
        self._spec = _participant(folder, width)
        trustees = [str(key.public) for key in _TRUSTEES]
        sealed = replace(self._spec, checkpoint=replace(self._spec.checkpoint, trustees=trustees, owner=trustees[0]))
        self._seal = seal_terms(sealed)
        sections = Sections.taken_from(self._spec)
        settings = EngineSpec(**sections, stage=self._spec.stage, rank=rank, rendezvous=str(folder / "rendezvous"))
        self._engine = StageEngine(settings)
        self._plain = Shard(self._spec, rank, self._engine)
        self._sealed = Shard(sealed, rank, self._engine)
        self._commit = 0
        self._state_bytes = sum(4 * math.prod(one.shape) for one in self._engine.state_inventory())
        self.figures: dict[str, list[float]] = defaultdict(list)
        self.figures["parameters"] = [self._engine.parameters_count]
        self.figures["rank_bytes"] = [self._state_bytes / _RANKS]

    @contextmanager
    def _timed(self, name: str) -> Iterator[None]:
        """Note the processor time of the busiest rank, with all its threads."""
        trim_heap(self._state_bytes)
        dist.barrier()
        began = time.process_time()
        yield
        self._note(name, time.process_time() - began)

    def _note(self, name: str, seconds: float) -> None:
        most = torch.tensor(seconds)
        dist.all_reduce(most, dist.ReduceOp.MAX)
        self.figures[name].append(float(most))

    def _update(self) -> None:
        gradient = np.random.default_rng(self._commit).random(self._engine.gradient_length, np.float32)
        self._plain.execute(effects.ApplyUpdate(self._commit, gradient, 1.0))
        self._commit += 1

    def _uncache(self) -> None:
        if sys.platform != "linux":
            return
        for path in filter(Path.is_file, self._folder.glob("*/**/*")):
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def _delete(self, folder: Path | str) -> None:
        dist.barrier()
        if self._rank == 0:
            shutil.rmtree(folder)

    def snapshot(self) -> None:
        self._update()
        save = effects.SaveSnapshot(0, self._commit)
        with self._timed("snapshot"):
            began = time.thread_time()
            self._plain.execute(save)
            stall = time.thread_time() - began
            assert self._plain.finish(save) is None
        self._note("stall", stall)
        self._restore("restore", self._plain, effects.LoadSnapshot(0, self._commit))
        self._delete(self._spec.states_folder)

    def _restore(self, name: str, shard: Shard, operation: effects.LoadSnapshot | effects.FetchCheckpoint) -> None:
        saved = self._engine.parameter_hash()
        self._update()
        self._uncache()
        with self._timed(name):
            assert isinstance(shard.execute(operation), events.StateRestored)
        assert self._engine.parameter_hash() == saved

    def checkpoint(self, *, is_sealed: bool) -> None:
        self._update()
        shard = self._sealed if is_sealed else self._plain
        save = effects.SavePart(0, self._commit, 0, 1)
        with self._timed("sealed" if is_sealed else "plain"):
            shard.execute(save)
            saved = shard.finish(save)
        assert self._rank > 0 or isinstance(saved, events.PartSaved), saved
        if is_sealed:
            keys: list[Any] = [self._complete(saved) if isinstance(saved, events.PartSaved) else None]
            dist.broadcast_object_list(keys)
            self._restore("sealed_restore", shard, effects.FetchCheckpoint(0, self._commit, False, keys=keys[0]))
        self._delete(self._spec.checkpoint.url)

    def _complete(self, saved: events.PartSaved) -> tuple[bytes, ...]:
        """Make a checkpoint of this stage alone, and return its keys."""
        finalized = self._sealed.finish(effects.FinalizeStage(0, self._commit, (saved.receipt,)))
        assert isinstance(finalized, events.StageFinalized), finalized
        own = StageReceipt.from_json(json.loads(finalized.receipt))
        id = CheckpointId(0, self._commit)
        store = Store.open(self._spec.checkpoint.url)
        manifest = Manifest(id, self._spec.run_id, 1, (own,), "", version=SEALED_VERSION, seal=self._seal)
        keys = load_keys(store, commit(store, manifest))
        return keys.combine({number: keys.shares_of(trustee) for number, trustee in enumerate(_TRUSTEES)})

    def control(self) -> None:
        """Each rank has an equal piece of every tensor, in the machine's memory already."""
        sizes = {one.name: math.prod(one.shape) // _RANKS for one in self._engine.state_inventory() if one.shape}
        pieces = {f"{name}/{self._rank}": torch.rand(size) for name, size in sizes.items()}
        with self._timed("dcp_save"):
            dcp.save(pieces, checkpoint_id=self._folder / "dcp")  # type: ignore[attr-defined]
        self._uncache()
        with self._timed("dcp_load"):
            dcp.load(pieces, checkpoint_id=self._folder / "dcp")  # type: ignore[attr-defined]
        self._delete(self._folder / "dcp")


def _main(rank: int, folder: Path, width: int, repeats: int) -> None:
    worker = _Rank(rank, folder, width)
    for _ in range(repeats):
        worker.snapshot()
        worker.control()
        worker.checkpoint(is_sealed=True)
        worker.checkpoint(is_sealed=False)
    if rank == 0:
        (folder / "figures.json").write_text(json.dumps(worker.figures))
    dist.barrier()
    os._exit(0)  # torch's threads may abort an interpreter that ends normally


if __name__ == "__main__":
    torch.multiprocessing.spawn(_main, (Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])), _RANKS)  # type: ignore[attr-defined,no-untyped-call]
