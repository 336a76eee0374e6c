"""The figures of `bench cheating`."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from actors.interface.fault_schedule import CHEATS, Lie
from actors.interface.spec import ParticipantSpec
from actors.steps.shared.effects import Cheat, Discard
from actors.steps.shared.verdict import difference, is_local, tolerance
from benchmarks.cheating.checked_run import EXACT, STAGES, CheckedRun, Seen, spec_of
from benchmarks.cheating.plain_run import new_shard, train, validation_loss
from benchmarks.cheating.split_engine import Ranks, SplitEngine
from benchmarks.wan.sized_engine import SizedEngine
from sharding.config import DENSE, AveragingConfig, CodecConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec

# Of a run; the step from which one member cheats; after how many more it counts as never caught.
STEPS = 100
BEGINS = 4
PATIENCE = 60

COST_STEPS = 32
LOCAL = AveragingConfig(interval=8, bits=4, growth=0.0)
TRANSFORM = CodecConfig("transform")
HONEST = {
    "dense": (16, EXACT, DENSE),
    "quantized": (16, EXACT, CodecConfig("quantized")),
    "quantized_int4": (12, EXACT, CodecConfig("quantized", "int4", "int4")),
    "transform": (12, EXACT, TRANSFORM),
    "local_steps": (64, replace(LOCAL, interval=32), DENSE),
    "local_steps_transform": (8, LOCAL, TRANSFORM),
}
"""Steps and settings of the honest runs, in which all passes are checked."""
HONEST_MICROBATCHES = 6
DEVICES = ("fp32", "bf16", "tensor_parallel")
"""Of the three replicas of each stage in the honest runs."""
Figures = dict[str, float]
Advance = Callable[[], None]


def _cheated(lie: Lie, number: int, spec: ParticipantSpec) -> tuple[Seen, str]:
    """Return a run up to the conviction, and the cheater's name. Its stage and its place change with the number."""
    seed = 100 * CHEATS.index(lie) + number
    name = f"s{seed % STAGES}r{number // STAGES % 3}"
    run = CheckedRun(seed, spec)
    run.cheat(name, lie, BEGINS)
    return run.play(BEGINS + PATIENCE), name


def _caught(found: list[tuple[Seen, str]]) -> tuple[float, int]:
    """Return the median of the steps from the first wrong one to the conviction, and the honest that are convicted."""
    steps = [seen.convicted[name] - BEGINS + 1 if name in seen.convicted else math.inf for seen, name in found]
    return statistics.median(steps), sum(len(seen.convicted.keys() - {name}) for seen, name in found)


def _final_loss(spec: ParticipantSpec, seen: Seen, name: str) -> float:
    """Train on with the shards of a run; with the cheater, unless it is convicted."""
    honest = {int(other[1]): shard for other, shard in seen.shards.items() if other != name}
    shards = [honest[stage] for stage in range(STAGES)]
    cheater = None if name in seen.convicted else (int(name[1]), seen.shards[name])
    for shard in seen.shards.values():
        shard.execute(Discard())
    train(spec, shards, range(seen.commit, STEPS), cheater)
    return validation_loss(spec, shards)


def _unchecked_loss(spec: ParticipantSpec, lie: Lie | None = None, stage: int = 0) -> float:
    shards = [new_shard(spec, one) for one in range(STAGES)]
    cheater = None if lie is None else (stage, new_shard(spec, stage))
    train(spec, shards, range(BEGINS), cheater)
    if lie is not None and cheater is not None:
        cheater[1].execute(Cheat(lie))
    train(spec, shards, range(BEGINS, STEPS), cheater)
    return validation_loss(spec, shards)


def cheated(share: float, runs: int, advance: Advance) -> Figures:
    """Return the median of so many runs for each cheat, and the loss of the one in which it is caught last."""
    spec = spec_of(STEPS, share)
    figures = Figures()
    wrong = 0
    loss = _unchecked_loss(spec)
    for lie in CHEATS:
        found = []
        for number in range(runs):
            found.append(_cheated(lie, number, spec))
            advance()
        figures[f"steps_until_caught_{lie}"], innocent = _caught(found)
        seen, name = max(found, key=lambda one: one[0].commit)
        figures[f"loss_excess_{lie}"] = _final_loss(spec, seen, name) / loss - 1
        figures[f"loss_excess_unchecked_{lie}"] = _unchecked_loss(spec, lie, int(name[1])) / loss - 1
        wrong += innocent
        advance()
    names = ("steps_until_caught", "loss_excess", "loss_excess_unchecked")
    worst = {name: max(figures[f"{name}_{lie}"] for lie in CHEATS) for name in names}
    return worst | figures | {"false_convictions": wrong}


def cheated_in_rounds(share: float, runs: int, advance: Advance) -> Figures:
    """Return how soon each cheat is caught with local steps and rounded averages."""
    figures = Figures()
    wrong = 0
    for lie in CHEATS:
        found = [_cheated(lie, number, spec_of(STEPS, share, LOCAL)) for number in range(runs)]
        figures[f"steps_until_caught_local_{lie}"], innocent = _caught(found)
        wrong += innocent
        advance()
    return {"steps_until_caught_local": max(figures.values())} | figures | {"false_convictions": wrong}


def cost(share: float, advance: Advance) -> Figures:
    """Return what checks add to an honest run: work of the devices, bytes between stages, time; and the most."""
    checked = CheckedRun(0, spec_of(COST_STEPS, share)).play()
    plain = CheckedRun(0, spec_of(COST_STEPS, 0.0), lambda spec, _: SizedEngine(spec, 0)).play()  # for its times
    seconds = [seen.committed_at[COST_STEPS - 1] - seen.committed_at[0] for seen in (checked, plain)]
    costs = {
        "check_cost_devices": checked.work["checking"] / checked.work["training"],
        "check_cost_bytes": checked.sent["checking"] / checked.sent["training"],
        "check_cost_time": seconds[0] / seconds[1] - 1,
    }
    advance()
    return {"check_cost_share": max(costs.values())} | costs | {"false_convictions": len(checked.convicted)}


def honest(ranks: Ranks, advance: Advance, kinds: Iterable[str] = HONEST) -> Figures:
    """Return what unlike honest machines differ by at most, and how near that is to the tolerance."""

    def make(spec: ParticipantSpec, settings: EngineSpec) -> Any:
        match DEVICES[spec.replica]:
            case "bf16":
                return StageEngine(replace(settings, local=replace(settings.local, dtype="bf16", zero_stage=2)))
            case "tensor_parallel" if spec.codec == DENSE and spec.averaging == EXACT:
                return SplitEngine(ranks, settings)
            case "tensor_parallel":  # its processes wait for each other, and it differs far less than bf16
                return StageEngine(replace(settings, local=replace(settings.local, zero_stage=1)))
        return StageEngine(replace(settings, local=replace(settings.local, activation_checkpointing=True)))

    counts = dict.fromkeys(("false_convictions", "false_disputes", "honest_checks", "honest_parts_repeated"), 0.0)
    largest: Figures = {"honest_share_of_tolerance": 0.0}
    for seed, kind in enumerate(kinds):
        steps, averaging, codec = HONEST[kind]
        spec = spec_of(steps, 1.0, averaging, codec)
        run = CheckedRun(seed, replace(spec, train=replace(spec.train, num_microbatches=HONEST_MICROBATCHES)), make)
        seen = run.play()
        found = (len(seen.convicted), seen.events["work-disputed"], seen.checks, seen.events["part-refused"])
        counts = {name: count + more for (name, count), more in zip(counts.items(), found, strict=True)}
        for answer, finding in seen.findings:
            devices = {DEVICES[run.homes[peer].spec.replica] for peer in (answer.peer, finding.twin)}
            name = kind if kind != "dense" else "bf16" if "bf16" in devices else "tensor_parallel"
            values = {}
            if finding.spread or is_local(answer, finding):  # else the twin had no need to find its whole tolerance
                values["honest_share_of_tolerance"] = difference(answer, finding) / tolerance(answer, finding)
            if is_local(answer, finding) == kind.startswith("local"):
                values[f"honest_difference_{name}"] = difference(answer, finding)
            largest |= {name: max(value, largest.get(name, 0.0)) for name, value in values.items()}
        advance()
    return counts | largest
