"""A participant with several cards, and the ways in which these can share a stage."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, fields, replace

from sharding.config import ModelConfig
from sharding.local_config import LocalConfig, LocalOverride, OffloadPlace, Ranks, ZeroStage
from sharding.plan.tensor_split import check_tensor_parallel


@dataclass(frozen=True)
class Degrees:
    """The `local` settings that say how the cards of a participant share its stage."""

    tensor_parallel: Ranks = 1
    data_parallel: Ranks = 1
    sequence_parallel: bool = False
    zero_stage: ZeroStage = 1
    offload: OffloadPlace = "none"

    @staticmethod
    def of(local: LocalConfig) -> Degrees:
        """Return those of a participant's settings."""
        return Degrees(**{name: getattr(local, name) for name in DEGREES})

    @property
    def cards(self) -> int:
        """The number of cards that compute."""
        return self.tensor_parallel * self.data_parallel

    def applied_to(self, local: LocalConfig) -> LocalConfig:
        """Return a participant's settings with these degrees."""
        return replace(local, **vars(self))


DEGREES = tuple(field.name for field in fields(Degrees))


@dataclass(frozen=True)
class Box:
    """The equal cards of one participant. Its speed and its memory are their sums."""

    cards: int
    bus: float
    """The bytes/s of their collective calls, in each direction: the bus bandwidth of nccl-tests."""
    written: Degrees = Degrees()
    kept: frozenset[str] = frozenset()
    """The names of the `written` degrees that a plan may not change."""

    def keeping(self, written: Degrees, names: Collection[str] = DEGREES) -> Box:
        """Return the box with some degrees fixed; by default with all."""
        return replace(self, written=written, kept=frozenset(names))

    def choices(self, model: ModelConfig, sequences: int, rows_together: int = 1) -> list[Degrees]:
        """Return the degrees that `train` accepts for microbatches of this many sequences, the simplest first."""
        kept = {name: getattr(self.written, name) for name in self.kept}
        found: dict[Degrees, None] = {}
        for tensor in self._tensor_degrees():
            data = kept.get("data_parallel") or _most_data_ranks(self.cards // tensor, sequences, rows_together)
            splits_tokens = tensor > 1 and not model.block  # a custom block needs whole sequences
            for offload in ("none", "cpu"):
                for zero_stage in (1, 3) if data > 1 else (1,):
                    degrees = replace(Degrees(tensor, data, splits_tokens, zero_stage, offload), **kept)
                    if degrees.cards <= self.cards and _is_accepted(degrees, model, sequences, rows_together):
                        found[degrees] = None
        return sorted(found, key=lambda one: (one.offload != "none", one.tensor_parallel, one.zero_stage))

    def _tensor_degrees(self) -> list[int]:
        if "tensor_parallel" in self.kept:
            return [self.written.tensor_parallel]
        return [ranks for ranks in range(1, self.cards + 1) if self.cards % ranks == 0]


def _most_data_ranks(cards: int, sequences: int, rows_together: int) -> int:
    ranks = max(1, min(cards, sequences))
    while ranks > 1 and rows_together > 1 and sequences % (ranks * rows_together):
        ranks -= 1
    return ranks


def _is_accepted(degrees: Degrees, model: ModelConfig, sequences: int, rows_together: int) -> bool:
    try:
        check_tensor_parallel(model, degrees.tensor_parallel)
    except ValueError:
        return False
    if rows_together > 1 and sequences % (degrees.data_parallel * rows_together):
        return False
    return degrees.data_parallel <= sequences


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
