"""A participant with several cards, and the ways in which these can share a stage."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field, replace

from sharding.config import ModelConfig
from sharding.local_config import LocalConfig, LocalOverride
from sharding.plan.splits import DEGREES, MODEL_CHECKS, Degrees, cuts_rows_needlessly, divides_rows, model_splits


@dataclass(frozen=True)
class Box:
    """The equal cards of one participant. Its speed and its memory are their sums."""

    cards: int
    bus: float
    """The bytes/s of their collective calls, in each direction: the bus bandwidth of nccl-tests."""
    written: Degrees = field(default_factory=Degrees)
    kept: frozenset[str] = frozenset()
    """The names of the `written` degrees that a plan may not change."""

    def keeping(self, written: Degrees, names: Collection[str] = DEGREES) -> Box:
        """Return the box with some degrees fixed; by default with all."""
        return replace(self, written=written, kept=frozenset(names))

    def choices(self, model: ModelConfig, sequences: int, rows_together: int = 1) -> list[Degrees]:
        """Return the degrees that `train` accepts for microbatches of this many sequences, the simplest first."""
        kept = {name: getattr(self.written, name) for name in self.kept}
        found: dict[Degrees, None] = {}
        chooses_copies = kept.keys().isdisjoint(("data_parallel", "context_parallel"))
        kept_ranks = math.prod(kept.get(name, 1) for name in MODEL_CHECKS)
        for split in model_splits(model, self.cards, kept):
            ranks = split.cards // split.data_parallel
            if self.cards % ranks and ranks != kept_ranks:
                continue
            options = [kept["data_parallel"]] if "data_parallel" in kept else range(self.cards // ranks, 0, -1)
            with_data = (replace(split, data_parallel=data) for data in options)
            widest = next((degrees for degrees in with_data if _has_rows(degrees, sequences, rows_together)), None)
            if widest is None or (chooses_copies and cuts_rows_needlessly(widest, sequences, rows_together)):
                continue
            for offload in ("none", "cpu"):
                for zero_stage in (1, 3) if widest.data_parallel * widest.context_parallel > 1 else (1,):
                    found[replace(replace(widest, zero_stage=zero_stage, offload=offload), **kept)] = None
        return sorted(found, key=_complexity)


def _complexity(degrees: Degrees) -> tuple[int, ...]:
    return degrees.offload != "none", degrees.cards // degrees.data_parallel, degrees.zero_stage


def _has_rows(degrees: Degrees, sequences: int, rows_together: int) -> bool:
    """Whether each rank gets a sequence. Single sequences need not divide evenly."""
    if rows_together > 1:
        return divides_rows(degrees, sequences, rows_together)
    return degrees.data_parallel * degrees.expert_parallel <= sequences


def local_with(local: LocalConfig, stages: Sequence[Sequence[Degrees]]) -> LocalConfig:
    """Return a run's settings with these degrees for the replicas of each stage.

    The most frequent degrees become the common ones, and the others get overrides.
    """
    everybody = [degrees for replicas in stages for degrees in replicas]
    common = max(dict.fromkeys(everybody), key=everybody.count)
    has_own = any(getattr(override, name) is not None for override in local.overrides for name in DEGREES)
    overrides = list(local.overrides)
    for stage, replicas in enumerate(stages):
        places = {f"stage-{stage}/{replica}": degrees for replica, degrees in enumerate(replicas)}
        if len(set(replicas)) == 1:
            places = {f"stage-{stage}": replicas[0]}
        for who, degrees in places.items():
            changed = {name: value for name, value in asdict(degrees).items() if value != getattr(common, name)}
            if has_own:  # the config's overrides come first, and would else undo the common degrees
                overrides.append(LocalOverride(who, **asdict(degrees)))
            elif changed:
                overrides.append(LocalOverride(who, **changed))
    most_ranks = max(degrees.tensor_parallel for degrees in everybody)
    return replace(common.applied_to(local), overrides=overrides, tensor_shares=local.tensor_shares[:most_ranks])
