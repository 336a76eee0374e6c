"""One local rank that saves and loads states in many layouts. Usage: RANK WORLD_SIZE FOLDER [CASE ...]"""

from __future__ import annotations

import errno
import hashlib
import io
import json
import os
import sys
import threading
import time
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist

from actors.interface.seal_terms import seal_terms
from actors.shards.shard import Shard
from actors.shards.storage import state_saver
from actors.shards.storage.state_saver import fetched_state, snapshot_folder
from actors.steps.shared import effects
from checkpoint import joint_part
from checkpoint.commit import commit
from checkpoint.config import CheckpointConfig
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.format.receipts import StageReceipt
from checkpoint.format.seal import SEALED_VERSION
from checkpoint.load import load_manifest
from checkpoint.part_writer import WriteSizes
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.sealing.stored_keys import load_keys
from checkpoint.states import joint_state_file
from checkpoint.states.state_file import write_state
from checkpoint.storage.store import Store
from sharding.config import DENSE, AveragingConfig, ModelConfig, OptimizerConfig
from sharding.engine import own_state, stage_slice, state_shares
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.plan.partition import whole_stage
from sharding.sections import Sections
from tests.actors.shards.tensor_bytes import live_tensor_bytes
from tests.sharding.support.custom_optimizers import custom_sections, registered
from tests.sharding.support.ranks import end_rank
from tests.worlds.runtime.numpy_model import base_spec

MODEL = ModelConfig(vocab_size=67, hidden_size=32, num_layers=1, num_heads=8, num_kv_heads=4, intermediate_size=43)
BLOCK_BYTES = 1000
SIZES = WriteSizes(file_bytes=3000, entry_bytes=700, block_bytes=256)
TRUSTEE = PrivateKey("ada")
ROUND = 2
COMMIT = 2 * ROUND
OWN_SOURCES = ("snapshot", "sealed")
OTHER_SOURCES = ("exported", "plain")
"""A case loads these of its own files, and those of the case before. An exported state has a snapshot's format."""
OPTIMIZERS = {
    "adamw": ("adamw", None),
    "muon": ("muon", None),
    "custom": ("counting", None),
    "modes": ("averaged", None),
    "ema": ("muon", None),
    "ema_rounds": ("adamw", "nesterov"),
    "rounds": ("adamw", "nesterov"),
    "custom_rounds": ("counting", "outer_adam"),
}
"""The inner optimizer of each kind of run, and the outer one if it has local steps."""
LAYOUTS = {
    "zero0": {"zero_stage": 0},
    "zero1": {"zero_stage": 1},
    "zero3": {"zero_stage": 3},
    "bf16": {"zero_stage": 2, "dtype": "bf16"},
    "offload": {"zero_stage": 3, "dtype": "bf16", "offload": "cpu"},
    "both": {"zero_stage": 1, "tensor_parallel": 2, "tensor_shares": [3.0, 1.0]},
    "both3": {"zero_stage": 3, "tensor_parallel": 2},
    "tensor": {"zero_stage": 0, "tensor_parallel": 4},
}


def participant(case, world_size, folder):
    """Return the participant of a case, which is `KIND/LAYOUT`."""
    kind, layout = case.split("/")
    inner, outer = OPTIMIZERS[kind]
    averaging = AveragingConfig(interval=ROUND) if outer else AveragingConfig()
    optimizer = OptimizerConfig(inner, lr=1e-2, ema=0.8 if "ema" in kind else 0.0)
    if inner not in ("adamw", "muon"):
        optimizer, averaging = custom_sections(inner, outer or "nesterov", averaging, MODEL)
    settings = LAYOUTS[layout]
    local = LocalConfig(device="cpu", data_parallel=world_size // settings.get("tensor_parallel", 1), **settings)
    made = base_spec(1, 1, microbatch_size=local.data_parallel)
    sections = {"model": MODEL, "optimizer": optimizer, "averaging": averaging, "local": local, "codec": DENSE}
    train = replace(made.train, steps=100, num_microbatches=1)
    return replace(made, name="ann", stage=whole_stage(MODEL), folder=str(folder), train=train, **sections)


def with_store(spec, source):
    settings = CheckpointConfig(url=f"{spec.folder}/{source}")
    if source == "sealed":
        settings = replace(settings, trustees=[str(TRUSTEE.public)], owner=str(TRUSTEE.public))
    return replace(spec, checkpoint=settings)


def digests(engine):
    """Return a hash of each tensor that a checkpoint has, as the ranks gather it."""
    tensors = engine.checkpoint_state.named_state()
    return {one.name: hashlib.sha1(values.numpy().tobytes()).hexdigest() for one, values in tensors}


def keys_of(spec):
    """Return the keys of a sealed checkpoint, which rank 0 has left beside it."""
    path = Path(f"{spec.checkpoint.url}.keys")
    return tuple(map(bytes.fromhex, path.read_text().split())) if path.exists() else ()


class Rank:
    def __init__(self, rank, world_size, folder):
        self.rank, self.world_size, self.folder = rank, world_size, folder

    def engine(self, spec):
        if groups := sys.modules.get("deepspeed.utils.groups"):
            groups.mpu = None  # DeepSpeed would keep the tensor parallel groups of the engine before
        place = {"stage": spec.stage, "rank": self.rank, "rendezvous": str(self.folder / "rendezvous")}
        return StageEngine(EngineSpec(**Sections.taken_from(spec), **place))

    def run(self, spec, engine, operation):
        shard = Shard(spec, self.rank, engine)
        return shard.execute(operation) or shard.finish(operation)

    def train(self, engine, step):
        """Take ROUND steps, and return the hash of the weights and a loss with what the module then computes with."""
        ids = np.random.default_rng([step, engine.ranks.copies.rank]).integers(0, 67, (1, 8)).astype(np.int32)
        for inner in range(step, step + ROUND):
            engine.loss((inner, 0), ids, ids, 1.0)
            if engine.spec.averaging.has_local_steps:
                engine.inner_step(inner)
            else:
                engine.apply(engine.export_gradient(), 1.0, inner)
        if engine.spec.averaging.has_local_steps:
            engine.apply_round(engine.export_round(step, ROUND), step, ROUND)
        return engine.parameter_hash(), engine.evaluate(ids, ids)

    def save_checkpoint(self, spec, engine):
        """Write it in two parts, as if the stage had two replicas."""
        saved = [self.run(spec, engine, effects.SavePart(0, COMMIT, part, 2)) for part in range(2)]
        if self.rank == 0:
            stage = self.run(spec, engine, effects.FinalizeStage(0, COMMIT, tuple(one.receipt for one in saved)))
            receipt = StageReceipt.from_json(json.loads(stage.receipt))
            manifest = Manifest(CheckpointId(0, COMMIT), spec.run_id, 1, (receipt,), "")
            store = Store.open(spec.checkpoint.url)
            if seal := seal_terms(spec):
                manifest = replace(manifest, seal=seal, version=SEALED_VERSION)
            commit(store, manifest)
            if seal:
                keys = load_keys(store, load_manifest(store, manifest.id))
                opened = keys.combine({0: keys.shares_of(TRUSTEE)})
                Path(f"{spec.checkpoint.url}.keys").write_text(" ".join(key.hex() for key in opened))
        dist.barrier()

    def save(self, spec, engine):
        """Save in all ways. Return what was copied, and whether the snapshot is the file that one writer makes."""
        with mock.patch.object(own_state, "_on_host", wraps=own_state._on_host) as copies:
            assert self.run(spec, engine, effects.SaveSnapshot(0, COMMIT)) is None
            self.run(spec, engine, effects.ExportState(COMMIT))
            for source in ("plain", "sealed"):
                self.save_checkpoint(with_store(spec, source), engine)
        alone = io.BytesIO()
        write_state(alone, 0, engine.state_inventory(), engine.named_state(), BLOCK_BYTES)
        is_same = alone.getvalue() == snapshot_folder(spec).path(0, COMMIT).read_bytes()
        return {"copied": sum(call.args[0].nbytes for call in copies.call_args_list), "is_same_file": is_same}

    def load(self, spec, engine, source):
        if source == "snapshot":
            return self.run(spec, engine, effects.LoadSnapshot(0, COMMIT))
        if source == "exported":
            if self.rank == 0:
                os.link(spec.states_folder / "exported.state", fetched_state(spec))
            dist.barrier()
            return self.run(spec, engine, effects.LoadState(COMMIT))
        spec = with_store(spec, source)
        return self.run(spec, engine, effects.FetchCheckpoint(0, COMMIT, False, keys=keys_of(spec)))

    def case(self, case, before):
        """Train and save. Load that again, and then what the case `before` has saved, each time over later steps."""
        spec = participant(case, self.world_size, self.folder / case)
        engine = self.engine(spec)
        for step in range(0, COMMIT, ROUND):
            self.train(engine, step)
        found = self.save(spec, engine) | {"saved": digests(engine), "own": {}, "other": {}}
        found["continued"] = self.train(engine, COMMIT)
        for source in OWN_SOURCES:
            answer = type(self.load(spec, engine, source)).__name__
            found["own"][source] = [answer, digests(engine), self.train(engine, COMMIT)]
        for source in OTHER_SOURCES if before else ():
            answer = type(self.load(replace(spec, folder=str(self.folder / before)), engine, source)).__name__
            found["other"][source] = [answer, digests(engine)]
            self.train(engine, COMMIT)
        return found

    def only_last(self, *patch, **options):
        return mock.patch.object(*patch, **options) if self.rank == self.world_size - 1 else nullcontext()

    def faults(self, layout):
        """Let the last rank fail in several ways. Return the answers, and the files that each failure has left."""
        spec = with_store(participant(f"adamw/{layout}", self.world_size, self.folder / "faults" / layout), "sealed")
        engine = self.engine(spec)
        self.train(engine, 0)
        found = {}

        def note(name, operation):
            answer = self.run(spec, engine, operation)
            dist.barrier()
            files = sorted(path.name for path in Path(spec.folder).rglob("*") if path.is_file())
            found[name] = [type(answer).__name__, getattr(answer, "reason", ""), files]
            dist.barrier()

        full = OSError(errno.ENOSPC, "No space left on device")
        with self.only_last(joint_state_file, "fsync_handle", side_effect=full):
            note("full disk", effects.SaveSnapshot(0, 1))
        with self.only_last(joint_state_file, "all_finite", return_value=False):
            note("diverged", effects.SaveSnapshot(0, 1))
        with self.only_last(Store, "_put_local", side_effect=full):
            note("full store", effects.SavePart(0, 1, 0, 1))
        note("saved", effects.SaveSnapshot(0, 1))
        if self.rank == 0:
            with snapshot_folder(spec).path(0, 1).open("r+b") as file:
                file.seek(sum(4 * int(np.prod(one.shape)) for one in engine.state_inventory()) - 2 * BLOCK_BYTES)
                file.write(b"damage")
        dist.barrier()
        note("damaged", effects.LoadSnapshot(0, 1))
        return found

    def stalled(self):
        """Hold the last rank back in the build and in a restore. Return whether rank 0 went on to a collective call."""
        spec = participant("adamw/zero0", self.world_size, self.folder / "stalled")
        found = {}

        def noting(name, function):
            def call(*given, **options):
                (self.folder / f"{name}-{self.rank}").touch()
                return function(*given, **options)

            return call

        def stalling(name, function):
            def call(*given, **options):
                if name not in found:
                    time.sleep(1.0)
                    found[name] = (self.folder / f"{name}-0").exists()
                return function(*given, **options)

            return call

        def read(wanted, read):
            for one in read(wanted):
                yield stalling("restore", lambda found: found)(one)

        deepspeed = sys.modules["deepspeed"]
        with (
            mock.patch.object(deepspeed, "initialize", noting("build", deepspeed.initialize)),
            self.only_last(stage_slice, "build_stage", stalling("build", stage_slice.build_stage)),
        ):
            engine = self.engine(spec)
        self.run(spec, engine, effects.SaveSnapshot(0, 0))
        load_windows = own_state.OwnState._load_windows
        with (
            mock.patch.object(own_state.OwnState, "_pass_on", noting("restore", own_state.OwnState._pass_on)),
            mock.patch.object(state_shares, "_SMALLEST_SHARE", 1),
            self.only_last(
                own_state.OwnState,
                "_load_windows",
                lambda own, plain, *rest: load_windows(own, partial(read, read=plain), *rest),
            ),
        ):
            found["answer"] = type(self.run(spec, engine, effects.LoadSnapshot(0, 0))).__name__
        return found

    def beside_training(self):
        """Begin a snapshot and a part, and hold their writers back until the engine has taken further steps."""
        spec = with_store(participant("adamw/zero1", self.world_size, self.folder / "beside"), "plain")
        engine = self.engine(spec)
        shard = Shard(spec, self.rank, engine)
        before = digests(engine)
        updated = threading.Event()
        write = joint_state_file._RankWriter.write
        saves = [effects.SaveSnapshot(0, 0), effects.SavePart(0, 0, 0, 1), effects.SaveSnapshot(0, 1)]
        with mock.patch.object(joint_state_file._RankWriter, "write", lambda *given: updated.wait() and write(*given)):
            shard.execute(saves[0])
            shard.execute(saves[1])
            shard.execute(effects.ApplyUpdate(0, torch.ones(engine.gradient_length).numpy(), 1.0))
            shard.execute(saves[2])
            after = digests(engine)
            updated.set()
            answers = [type(shard.finish(save)).__name__ for save in reversed(saves)]
        loaded = [shard.execute(effects.LoadSnapshot(0, commit)) and digests(engine) for commit in range(2)]
        return {"answers": answers, "saved": [before, after], "loaded": loaded}

    def blocked(self, layout):
        """Begin 20 parts in a store that blocks. Return by how much this rank's tensors have grown."""
        spec = with_store(participant(f"adamw/{layout}", self.world_size, self.folder / "blocked" / layout), "plain")
        engine = self.engine(spec)
        self.train(engine, 0)  # the optimizer allocates its state
        shard = Shard(spec, self.rank, engine)
        state_bytes = sum(4 * int(np.prod(one.shape)) for one in engine.state_inventory())
        answers = threading.Event()
        put = Store.put
        before = live_tensor_bytes()
        with mock.patch.object(Store, "put", lambda *given: answers.wait() and put(*given)):
            for number in range(20):
                shard.execute(effects.SavePart(0, number, 0, 1))
            grown = live_tensor_bytes() - before
            answers.set()
            answer = shard.finish(effects.SavePart(0, 19, 0, 1))
        return {"copies": grown / state_bytes, "answer": type(answer).__name__}


def main():
    rank, world_size, folder, *cases = sys.argv[1:]
    worker = Rank(int(rank), int(world_size), Path(folder))
    vars(state_shares).update(_SHARE=100, _SMALLEST_SHARE=20)  # so that a tiny tensor has several windows
    vars(state_saver).update(SNAPSHOT_BLOCK_BYTES=BLOCK_BYTES)
    vars(joint_part).update(WriteSizes=lambda: SIZES)
    found = {}
    with registered(worker.folder / f"parts-{rank}"):
        for before, case in zip(["", *cases], cases, strict=False):
            found[case] = worker.case(case, before if before.split("/")[0] == case.split("/")[0] else "")
        found["faults"] = {layout: worker.faults(layout) for layout in ("zero1", "tensor")}
        found["blocked"] = {layout: worker.blocked(layout) for layout in ("zero1", "tensor")}
        found["stalled"] = worker.stalled()
        found["beside"] = worker.beside_training()
    (worker.folder / f"{rank}.json").write_text(json.dumps(found))  # too much for a pipe that nobody reads yet
    end_rank({})


if __name__ == "__main__":
    main()
