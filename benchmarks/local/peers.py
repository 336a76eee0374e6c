"""Whole optimizer steps on two ranks with a thread each: Tessera's speed over that of the peer of each kind of split.

Both sides have the same weights, tokens, AdamW and clipping, and all their losses must agree. Each way to set up the
peer takes a few steps. The fastest one then takes turns with Tessera.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks.local import cases
from benchmarks.local.engine_rank import EngineRank
from benchmarks.local.measured_rank import MeasuredRank, ModelWriter, SteppingRank
from benchmarks.local.peer_ranks import RANKS, TransformersRank, UlyssesRank
from benchmarks.local.processes import RankError, RankProcesses
from benchmarks.local.workloads import Workload

PAIRS_IN_A_REPEAT = 2
TRIAL_STEPS = 2
"""The steps that a variant takes after its first one."""
LOSS_TOLERANCE = 1e-4


@dataclass(frozen=True)
class Contest:
    """A kind of split, its peer, and the sizes at which they are compared."""

    setting: str
    peer: Callable[..., SteppingRank]
    variants: list[dict[str, Any]]
    sizes: dict[str, Workload]


EXPERT_SPLITS: list[dict[str, Any]] = [
    {"fsdp_size": RANKS, "ep_implementation": "all_to_all"},
    {"tp_size": RANKS, "ep_implementation": "all_to_all"},
    {"tp_size": RANKS, "ep_implementation": "all_reduce"},
]
"""transformers splits what is no expert by FSDP or by tensors."""
EXPERT_IMPLEMENTATIONS = ("grouped_mm", "eager")
"""`batched_mm` copies an expert for each token, and the others need a GPU; see `scripts/bench experts`."""
LONG_ROWS = Workload("llama", 512, layers=2, rows=1, tokens=2048, microbatches=1)
CONTESTS = {
    "tp_over_transformers": Contest(
        cases.TENSOR,
        TransformersRank,
        [{"tp_size": RANKS}],
        {
            "small": Workload("gemma3_text", 256, layers=4, rows=2, tokens=256),
            "large": Workload("gemma3_text", 768, layers=2, rows=2, tokens=256),
        },
    ),
    "ep_over_transformers": Contest(
        cases.EXPERT,
        TransformersRank,
        [
            split | {"ep_size": RANKS, "experts_implementation": experts}
            for split in EXPERT_SPLITS
            for experts in EXPERT_IMPLEMENTATIONS
        ],
        {
            "small": Workload("qwen3_moe", 256, layers=2, rows=2, tokens=256, experts=8),
            "large": Workload("qwen3_moe", 512, layers=2, rows=2, tokens=512, experts=32, chosen=4),
        },
    ),
    "cp_over_ulysses": Contest(
        cases.CONTEXT,
        UlyssesRank,
        [{"zero_stage": stage} for stage in range(4)],
        {
            "small": Workload("llama", 256, layers=2, rows=1, tokens=1024),
            "large": LONG_ROWS,
            "modules": replace(LONG_ROWS, implementation="transformers"),
        },
    ),
}


class Step(NamedTuple):
    """What two ranks have taken for one step."""

    loss: float
    seconds: float
    cpu_seconds: float


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return each contest's figure at all sizes, and under its own name the lowest of them."""
    figures = {}
    for name, contest in CONTESTS.items():
        if not {"peers", name} & set(options.only):
            continue
        speeds = []
        for size, workload in contest.sizes.items():
            sys.stderr.write(f"{name}, {size}\n")
            pairs = paired_steps(contest, workload, folder / f"{name}-{size}", PAIRS_IN_A_REPEAT * options.repeats)
            ratios = [theirs.seconds / ours.seconds for ours, theirs in pairs]
            speeds.append(median(ratios))
            figures[f"{name}_{size}"] = speeds[-1]
            figures[f"{name}_{size}_spread"] = max(ratios) - min(ratios)
            figures[f"{name}_{size}_by_cpu"] = median(theirs.cpu_seconds / ours.cpu_seconds for ours, theirs in pairs)
        figures[name] = min(speeds)
    return figures


def paired_steps(contest: Contest, workload: Workload, source: Path, pairs: int) -> list[tuple[Step, Step]]:
    """Return Tessera's and the peer's steps after the first. Raises SystemExit if their losses differ."""
    with RankProcesses(ModelWriter, [], 1) as writer:
        (config,) = writer.call("config", workload, source, *contest.setting.split())
    variant = _fastest_variant(contest, workload, source)
    with (
        RankProcesses(MeasuredRank, [workload, EngineRank, config], RANKS) as tessera,
        _peer(contest, workload, source, variant) as peer,
    ):
        steps = [(_step(tessera), _step(peer)) for _ in range(1 + pairs)]
    losses = [(ours.loss, theirs.loss) for ours, theirs in steps]
    if not all(abs(ours - theirs) <= LOSS_TOLERANCE for ours, theirs in losses):
        raise SystemExit(f"{source.name}: the losses of Tessera and of its peer differ: {losses}")
    own_s, peer_s = (median(step.seconds for step in side) for side in zip(*steps[1:], strict=True))
    sys.stderr.write(f"  Tessera: {own_s * 1e3:,.0f} ms, and {peer_s * 1e3:,.0f} ms with {variant}\n")
    return steps[1:]


def _fastest_variant(contest: Contest, workload: Workload, source: Path) -> dict[str, Any]:
    if len(contest.variants) == 1:
        return contest.variants[0]
    times = {}
    for number, variant in enumerate(contest.variants):
        try:
            with _peer(contest, workload, source, variant) as peer:
                _step(peer)
                times[number] = min(_step(peer).seconds for _ in range(TRIAL_STEPS))
            outcome = f"{times[number] * 1e3:,.0f} ms"
        except RankError as error:
            outcome = f"does not run: {str(error).splitlines()[-1]}"
        sys.stderr.write(f"  {variant}: {outcome}\n")
    if not times:
        raise SystemExit(f"{source.name}: the peer does not run in any variant.")
    return contest.variants[min(times, key=times.__getitem__)]


def _peer(contest: Contest, workload: Workload, source: Path, variant: dict[str, Any]) -> RankProcesses:
    return RankProcesses(MeasuredRank, [workload, contest.peer, source, workload, variant], RANKS)


def _step(ranks: RankProcesses) -> Step:
    losses, seconds, cpu_seconds = zip(*ranks.call("timed_step"), strict=True)
    return Step(losses[0], max(seconds), sum(cpu_seconds))
