"""One stage of `open_3b.yaml` at a smaller width, from joining to its second round: its memory and its host's seconds.

    python -m benchmarks.open.narrow_stage home|holder STAGE WIDTH

Rows, vocabulary and blocks of copies shrink with the width, so that every large buffer is proportional to the
parameters. A home computes on the mock card, whose tensors are subtracted from the process's memory.
"""

from __future__ import annotations

import json
import re
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from actors.interface.role import spares_disks
from actors.interface.spec import ParticipantSpec
from actors.open_run.home_fit import FEWEST_KEPT
from actors.open_run.shard_hooks import is_holder
from actors.rounding.blocks import kernels
from actors.rounding.rounded_format import RoundedFormat
from actors.shards.shard import Shard
from actors.shards.storage.state_saver import snapshot_folder, store_round
from actors.steps.shared import effects
from benchmarks.devices.pretended_gpu import pretend
from benchmarks.open.host_average import add_up
from benchmarks.open.predicted import SHIPPED
from orchestrator.config.loading import load
from orchestrator.run.participants.specs import participant_spec
from sharding.codecs.gradient_layout import gradient_layout
from sharding.codecs.learning_steps import collects_sums
from sharding.engine import host_copies, weight_update
from sharding.engine.engine import StageEngine
from sharding.engine.process_group import import_deepspeed
from sharding.engine.spec import EngineSpec
from sharding.optimizers import reproducible
from sharding.sections import Sections
from sharding.zero.heap import return_freed_memory

REAL_WIDTH = 1536
IN_FLIGHT = 2
"""One keeps its activations, and one repeats its forward pass. Each further one would pin two blocks."""
HOMES = 8


def narrow_spec(role: str, stage: int, width: int, folder: str = "") -> ParticipantSpec:
    """Return a home with its thriftiest settings, or a holder."""
    real = load(SHIPPED)
    sizes = {f"model.{name}": getattr(real.model, name) for name in ("hidden_size", "intermediate_size", "vocab_size")}
    sizes |= {"train.seq_len": real.train.seq_len, "codec.predicted_ids": real.codec.predicted_ids}
    settings = [f"{name}={size * width // REAL_WIDTH}" for name, size in sizes.items()]
    settings += [f"train.max_in_flight={IN_FLIGHT}", "model.separator_id=0", "local.overrides=[]"]
    if role == "home":
        settings += ["local.device=cuda", f"local.kept_microbatches={FEWEST_KEPT}"]
        settings += ["local.activation_checkpointing=true", "local.compile=false"]
    spec = participant_spec(load(SHIPPED, settings), role, stage, int(role == "holder"), folder)
    return replace(spec, checkpoint=replace(spec.checkpoint, url=f"{folder}/store" if is_holder(spec) else ""))


class Meter:
    """Watches the main memory in a thread, and keeps the least seconds of each kind of work."""

    def __init__(self, on_card: Callable[[], int]) -> None:
        self.peak = 0
        self.seconds: dict[str, float] = {}
        self._on_card = on_card
        threading.Thread(target=self._watch, daemon=True).start()

    def _watch(self) -> None:
        while True:
            time.sleep(0.005)
            self._look()

    def _look(self) -> None:
        before = self._on_card()
        kilobytes = re.findall(r"Rss(?:Anon|Shmem):\s+(\d+)", Path("/proc/self/status").read_text())
        self.peak = max(self.peak, 1024 * sum(map(int, kilobytes)) - max(before, self._on_card()))

    @contextmanager
    def timing(self, what: str) -> Iterator[None]:
        """Count this thread's processor time."""
        began = time.thread_time()
        yield
        self.seconds[what] = min(time.thread_time() - began, self.seconds.get(what, float("inf")))
        self._look()


def _passes(engine: StageEngine, step: int, *, only_judges: bool) -> None:
    """Compute microbatches and an inner step, and then a disputed pass."""
    spec = engine.spec
    ids = np.random.default_rng(step).integers(1, spec.model.vocab_size, (1, spec.train.seq_len), np.int32)
    codecs = engine._codecs
    noise = torch.randn(*ids.shape, spec.model.hidden_size, device=engine.device)
    given = (ids,) if spec.stage.embedding else codecs.before.forward.encode(noise, codecs.known(ids))
    sent = codecs.after.forward.encode(noise, codecs.known(ids))
    gradient = codecs.after.backward.encode(noise, codecs.known(ids))
    del noise
    if not only_judges:
        for index in range(IN_FLIGHT):
            engine.forward((step, index), given, True, ids)
        engine.backward((step, IN_FLIGHT - 1), gradient)
        engine.inner_step(step)
    with engine.checks.using_weights():
        engine.checks.recompute(step, given, ids, (sent, gradient) if only_judges else None)


def _write(shard: Shard, operation: effects.ShardOperation) -> None:
    shard.execute(operation)
    shard.finish(operation)


def measure(spec: ParticipantSpec) -> dict[str, float]:
    """Return peaks and files in bytes, and the seconds of the host's work. It needs a process of its own."""
    gpu = None if is_holder(spec) else pretend()
    block = round(host_copies.BLOCK * (spec.model.hidden_size / REAL_WIDTH) ** 2)
    reproducible.CHUNK["cuda"] = vars(host_copies)["BLOCK"] = vars(weight_update)["BLOCK"] = block
    import_deepspeed(spec.local.device)
    kernels()
    return_freed_memory()  # as a large holder does. What the mock card frees must not stay in the heap either
    meter = Meter(lambda: gpu.used_bytes if gpu else 0)
    with meter.timing("build"):
        engine = StageEngine(
            EngineSpec(
                **Sections.taken_from(spec),
                stage=spec.stage,
                rarely_steps=is_holder(spec),
                shares_state=spares_disks(spec),
            )
        )
    shard = Shard(spec, 0, engine)
    length = spec.averaging.interval
    first = next(step for step in range(3000, 4000) if collects_sums(spec.averaging, step)) + 1 - 2 * length
    with meter.timing("write"):
        _write(shard, effects.SaveSnapshot(0, first))
    with meter.timing("load"):
        shard.execute(effects.LoadSnapshot(0, first))
    layout = gradient_layout(spec.model, spec.stage, spec.codec)
    format_ = RoundedFormat(layout, spec.averaging.bits, HOMES + 2)
    vector = np.empty(layout.length, np.float32)
    noise = np.random.default_rng(0).standard_normal(1 << 20, np.float32) * np.float32(1e-4)
    rounding = effects.PartRounding(HOMES + 2, (0, 0), format_.regular_bytes)
    room = np.empty(rounding.size, np.uint8)
    kept = []
    for step in (first, first + length):  # the codec learns in the second round
        if gpu:
            _passes(engine, step + length - 1, only_judges=False)
        with meter.timing("part"):
            shard.execute(effects.ExportGradient(step, step, length=length, rounding=rounding), vector, room)
        learns = collects_sums(spec.averaging, step + length - 1)

        def others(chunk: int, learns: bool = learns) -> np.ndarray:
            span = format_.span(chunk)
            return format_.encode(
                chunk, noise[: span.stop - span.start] * (learns or span.start < layout.parameters), 0
            )

        codes, terms = add_up(format_, layout.parameters, vector, others, HOMES, is_holder=is_holder(spec))
        with meter.timing("outer_step"):
            shard.execute(effects.ApplyUpdate(step, vector, 1.0, length, learns))
        if gpu:
            kept.append(codes)
        else:
            applied = effects.AppliedRound((0, step), codes, layout.length, HOMES + 2, learns)
            store_round(snapshot_folder(spec), effects.SaveSnapshot(0, step + length, applied))
            del applied
        del codes, terms
        _write(shard, effects.ExportState(step + length, is_live=True))
    files = [path.stat().st_size for path in snapshot_folder(spec).files_of(0, first + length * is_holder(spec))]
    found = {"parameters": layout.parameters, "state_bytes": files[0], "round_bytes": files[-1]}
    if is_holder(spec):
        _write(shard, effects.SavePart(0, first + 2 * length, 0, 2, moments=False))
        found["without_dispute"] = meter.peak
        _passes(engine, first + 2 * length, only_judges=True)
    return {**found, "main": meter.peak, "card": gpu.peak_bytes if gpu else 0, **meter.seconds}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as own_folder:
        measured = measure(narrow_spec(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), own_folder))
    sys.stdout.write(json.dumps(measured) + "\n")
