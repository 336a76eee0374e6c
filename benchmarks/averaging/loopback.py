"""Exact averaging on loopback: whole participants, each in its own process, in turns with gloo's all-reduce.

Ours includes TLS, the hash of every chunk, the norm and the reports to the leader. gloo sends plain bytes and only
adds. Neither includes a copy from or to a device.
"""

from __future__ import annotations

import multiprocessing
import os
import queue
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import chain
from multiprocessing.process import BaseProcess
from pathlib import Path
from statistics import median

from actors.interface.spec import ParticipantSpec
from actors.transport.security.identity import Identity, Owner
from benchmarks.averaging.loopback_replica import TIMEOUT_S, Clocks, Span, Turns, take_part
from benchmarks.open.sockets.member import Zeros
from orchestrator.config.loading import load
from orchestrator.run.participants.specs import initial_specs

ROUNDS = 9
"""The median of so many counts."""
WARM_UP = 2
"""Rounds before them, in which memory is touched for the first time."""
SETTINGS = (
    "consensus.check_share=0",
    "run_id=bench",
    "model.vocab_size=256",
    "model.hidden_size=32",
    "model.intermediate_size=32",
    "model.num_layers=1",
    "model.num_heads=1",
    "model.num_kv_heads=1",
    "mesh.profile=wan",  # many replicas on few cores answer late, and must not take each other for dead
    "layout.stages=1",
    "layout.max_model_share=1",
    "train.validate_every=0",
    "train.local_snapshot_interval=0",
)
"""The model only shapes the microbatches. The length of the gradient is given."""


def figures(*, gloo: bool = True) -> dict[str, float]:
    """Return the figures for 64 MiB between two replicas, and the seconds for 16 MiB between eight."""
    pair = measure(64 << 18, 2, gloo=gloo)
    eight = measure(16 << 18, 8, gloo=gloo)
    gigabytes = (64 << 20) / 1e9
    found = {}
    for name in ("average", "gloo") if gloo else ("average",):
        found[f"{name}_64mb_2_s"] = pair[name]
        found[f"{name}_16mb_8_s"] = eight[name]
        found[f"{name}_core_s_per_gb"] = pair[f"{name}_processor"] / gigabytes
    if gloo:
        found["average_over_gloo"] = pair["average"] / pair["gloo"]
    found["average_control_thread_s_per_gb"] = pair["control_thread"] / gigabytes
    return found


def measure(length: int, replicas: int, *, gloo: bool = True, rounds: int = ROUNDS) -> dict[str, float]:
    """Return the seconds of a round for a vector of so many elements. Raises RuntimeError if a process fails.

    `average` and `gloo` last from the first replica's begin to the last one's end. `average_processor` and
    `gloo_processor` are the processor times of one replica, and `control_thread` is our event loop's part of it.
    """
    context = multiprocessing.get_context("spawn")
    barrier = context.Barrier(2 * replicas if gloo else replicas, timeout=TIMEOUT_S)
    turns = Turns(barrier, WARM_UP + rounds, context.Queue())
    with tempfile.TemporaryDirectory(prefix="tessera-bench-") as name:
        folder = Path(name)
        specs = _specs(folder, replicas, turns.rounds)
        processes = [context.Process(target=take_part, args=(spec, length, turns)) for spec in specs]
        if gloo:
            shared = (replicas, folder, length, turns)
            processes += [context.Process(target=_gloo_rank, args=(rank, *shared)) for rank in range(replicas)]
        try:
            for process in processes:
                process.start()
            spans = _collect(turns, processes)
        finally:
            _end([process for process in processes if process.pid is not None])
    found = {}
    for kind, of_processes in spans.items():
        found[kind] = _median_seconds(of_processes)
        found[f"{kind}_processor"] = median(end.process - begin.process for begin, end in chain(*of_processes))
    found["control_thread"] = median(end.thread - begin.thread for begin, end in chain(*spans["average"]))
    return found


def _specs(folder: Path, replicas: int, steps: int) -> list[ParticipantSpec]:
    """Return the replicas of a run with one stage, each with a certificate in its folder."""
    sizes = (f"layout.replicas={replicas}", f"train.num_microbatches={replicas}", f"train.steps={steps}")
    config = load(None, [*SETTINGS, *sizes])
    tokens = Zeros(config.data.fingerprint, (config.train.microbatch_size, config.train.seq_len + 1))
    owner = Owner.create(folder / "owner")
    specs = []
    for spec in initial_specs(config):
        identity = Identity.load_or_create(folder / spec.name)
        identity.install(owner.issue(identity.public_key, spec.name, config.run_id), owner.ca_pem)
        specs.append(replace(spec, folder=str(identity.folder), tokens=tokens))
    return specs


def _collect(turns: Turns, processes: Sequence[BaseProcess]) -> dict[str, list[list[Span]]]:
    """Return the measured rounds of each process, by its kind. A process that waits for too long fails by itself."""
    found = defaultdict(list)
    missing = len(processes)
    while missing:
        if any(process.exitcode for process in processes):
            raise RuntimeError("A process of the benchmark has failed.")
        try:
            name, spans = turns.results.get(timeout=1.0)
        except queue.Empty:
            continue
        found[name].append(spans[WARM_UP:])
        missing -= 1
    return found


def _end(processes: Sequence[BaseProcess]) -> None:
    """All are killed before any is awaited, so that none reports the loss of another."""
    for process in processes:
        process.kill()
    for process in processes:
        process.join()


def _median_seconds(processes: Sequence[Sequence[Span]]) -> float:
    rounds: Iterable[Sequence[Span]] = zip(*processes, strict=True)
    return median(max(end.wall for _, end in one) - min(begin.wall for begin, _ in one) for one in rounds)


def _gloo_rank(rank: int, ranks: int, folder: Path, length: int, turns: Turns) -> None:
    import torch
    import torch.distributed as dist

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{folder / 'gloo'}", rank=rank, world_size=ranks)
    values = torch.zeros(length)
    turns.barrier.wait()
    spans = []
    for _ in range(turns.rounds):
        turns.barrier.wait()
        began = Clocks.now()
        dist.all_reduce(values)
        spans.append((began, Clocks.now()))
        turns.barrier.wait()
    turns.results.put(("gloo", spans))
    time.sleep(TIMEOUT_S)  # ending takes processor time, which our last round would lack
