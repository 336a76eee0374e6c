"""The figures of `bench cheating`."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from actors.interface.fault_schedule import CHEATS, Lie
from actors.interface.spec import ParticipantSpec
from actors.steps.checks.verdict import difference, is_local, tolerance
from benchmarks.cheating.checked_run import EXACT, STAGES, CheckedRun, Seen, spec_of
from benchmarks.cheating.split_engine import Ranks, SplitEngine
from benchmarks.wan.sized_engine import SizedEngine
from sharding.config import DENSE, AveragingConfig, CodecConfig
from sharding.engine.engine import EngineSpec, StageEngine

STEPS, BEGINS, VALIDATIONS = 48, 8, 32
"""Of a run; the step from which one member cheats; microbatches of the last validation."""
LOCAL = AveragingConfig(interval=8, bits=4, growth=0.0)
TRANSFORM = CodecConfig("transform")
HONEST = {
    "dense": (EXACT, DENSE),
    "quantized": (EXACT, CodecConfig("quantized")),
    "transform": (EXACT, TRANSFORM),
    "local_steps": (LOCAL, DENSE),
    "local_steps_transform": (LOCAL, TRANSFORM),
}
HONEST_STEPS, HONEST_SHARE = 24, 0.5
DEVICES = ("fp32", "bf16", "tensor_parallel")
"""Of the three replicas of each stage in the honest runs."""
Figures = dict[str, float]
Advance = Callable[[], None]


def _cheated(lie: Lie, number: int, spec: ParticipantSpec, *, to_the_end: bool) -> tuple[Seen, str]:
    """Return a run with a cheater, and its name. Its stage and its place there change with the number."""
    seed = 100 * CHEATS.index(lie) + number
    name, run = f"s{seed % STAGES}r{number // STAGES % 3}", CheckedRun(seed, spec)
    run.cheat(name, lie, BEGINS)
    return run.play(until_caught=not to_the_end), name


def _steps_until_caught(seen: Seen, name: str) -> int:
    """Steps in which it has cheated, that of its conviction included; all that the run has if it was not caught."""
    return seen.convicted.get(name, STEPS - 1) - BEGINS + 1


def cheated(share: float, runs: int, advance: Advance) -> Figures:
    """Return how soon each cheat is caught in so many runs, and what it does to the first of them. And the cost."""
    checked, unchecked = (spec_of(STEPS, one, validations=VALIDATIONS) for one in (share, 0.0))
    honest = CheckedRun(0, checked).play()
    plain = CheckedRun(0, unchecked, lambda spec, _: SizedEngine(spec, 0)).play()  # only its times are needed
    train = unchecked.train  # without checks, the same batches may as well have fewer microbatches, which is faster
    sizes = {"num_microbatches": train.num_microbatches // 4, "validation_microbatches": VALIDATIONS // 4}
    unchecked = replace(unchecked, train=replace(train, microbatch_size=4 * train.microbatch_size, **sizes))
    assert honest.loss is not None
    figures, wrong = Figures(), len(honest.convicted)
    for lie in CHEATS:
        found = []
        for number in range(runs):
            found.append(_cheated(lie, number, checked, to_the_end=number == 0))
            advance()
        wrong += sum(len(seen.convicted.keys() - {name}) for seen, name in found)
        figures[f"steps_until_caught_{lie}"] = statistics.median(_steps_until_caught(*one) for one in found)
        for name, (seen, _) in (("", found[0]), ("_unchecked", _cheated(lie, 0, unchecked, to_the_end=True))):
            assert seen.loss is not None
            figures[f"loss_excess{name}_{lie}"] = seen.loss / honest.loss - 1
        advance()
    worst = {
        name: max(figures[f"{name}_{lie}"] for lie in CHEATS)
        for name in ("steps_until_caught", "loss_excess", "loss_excess_unchecked")
    }
    costs = {
        "check_cost_devices": honest.work["checking"] / honest.work["training"],
        "check_cost_bytes": honest.sent["checking"] / honest.sent["training"],
        "check_cost_time": _seconds(honest) / _seconds(plain) - 1,
    }
    return worst | figures | {"check_cost_share": max(costs.values())} | costs | {"false_convictions": wrong}


def _seconds(seen: Seen) -> float:
    return seen.committed_at[STEPS - 1] - seen.committed_at[0]


def cheated_in_rounds(share: float, runs: int, advance: Advance) -> Figures:
    """Return how soon each cheat is caught with local steps and rounded averages."""
    figures, wrong = Figures(), 0
    for lie in CHEATS:
        found = [_cheated(lie, number, spec_of(STEPS, share, LOCAL), to_the_end=False) for number in range(runs)]
        wrong += sum(len(seen.convicted.keys() - {name}) for seen, name in found)
        figures[f"steps_until_caught_local_{lie}"] = statistics.median(_steps_until_caught(*one) for one in found)
        advance()
    return {"steps_until_caught_local": max(figures.values())} | figures | {"false_convictions": wrong}


def honest(ranks: Ranks, advance: Advance, kinds: Iterable[str] = HONEST) -> Figures:
    """Return what unlike honest machines differ by at most, and how near that is to the tolerance."""

    def make(spec: ParticipantSpec, settings: EngineSpec) -> Any:
        match DEVICES[spec.replica]:
            case "bf16":
                return StageEngine(replace(settings, local=replace(settings.local, dtype="bf16", zero_stage=2)))
            case "tensor_parallel" if spec.codec == DENSE and spec.averaging == EXACT:
                return SplitEngine(ranks, settings)
            case "tensor_parallel":  # its processes wait for each other, and it differs far less than bf16
                return StageEngine(replace(settings, local=replace(settings.local, zero_stage=3)))
        return StageEngine(replace(settings, local=replace(settings.local, activation_checkpointing=True)))

    counts = dict.fromkeys(("false_convictions", "false_disputes", "honest_checks", "honest_parts_repeated"), 0.0)
    largest: Figures = {"honest_share_of_tolerance": 0.0}
    for seed, kind in enumerate(kinds):
        run = CheckedRun(seed, spec_of(HONEST_STEPS, HONEST_SHARE, *HONEST[kind]), make)
        seen = run.play()
        found = (len(seen.convicted), seen.events["work-disputed"], seen.checks, seen.events["part-refused"])
        counts = {name: count + more for (name, count), more in zip(counts.items(), found, strict=True)}
        for answer, finding in seen.findings:
            devices = {DEVICES[run.homes[peer].spec.replica] for peer in (answer.peer, finding.twin)}
            name = kind if kind != "dense" else "bf16" if "bf16" in devices else "tensor_parallel"
            values = {"honest_share_of_tolerance": difference(answer, finding) / tolerance(answer, finding)}
            if is_local(answer, finding) == kind.startswith("local"):
                values[f"honest_difference_{name}"] = difference(answer, finding)
            largest |= {name: max(value, largest.get(name, 0.0)) for name, value in values.items()}
        advance()
    return counts | largest
