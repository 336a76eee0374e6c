"""The ways in which a participant's GPUs can share a stage, and which of them a model allows. Does not import torch.

A cluster job's driver and `tessera plan` choose among these by the times of `sharding.plan.split_times`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, fields, replace
from itertools import product
from typing import Annotated, Any

from pydantic import Field

from sharding.config import ModelConfig
from sharding.local_config import SPLITS, LocalConfig, OffloadPlace, Ranks, ZeroStage
from sharding.plan.rank_share import layer_experts
from sharding.plan.tensor_split import check_tensor_parallel
from sharding.plan.token_split import check_context_parallel

_AddedRanks = Annotated[Ranks, Field(exclude_if=lambda ranks: ranks == 1)]
"""A field that is not serialised while it is 1, because stored signatures cover degrees without it."""


@dataclass(frozen=True)
class Degrees:
    """The `local` settings that say how the GPUs of a participant share its stage."""

    tensor_parallel: Ranks = 1
    data_parallel: Ranks = 1
    sequence_parallel: bool = False
    zero_stage: ZeroStage = 1
    offload: OffloadPlace = "none"
    expert_parallel: _AddedRanks = field(default=1, metadata={"omit_default": True})
    context_parallel: _AddedRanks = field(default=1, metadata={"omit_default": True})

    @staticmethod
    def of(local: LocalConfig) -> Degrees:
        """Return the degrees in a participant's settings."""
        return Degrees(**{name: getattr(local, name) for name in DEGREES})

    @property
    def cards(self) -> int:
        """The number of GPUs that compute."""
        return self.tensor_parallel * self.data_parallel * self.expert_parallel * self.context_parallel

    def applied_to(self, local: LocalConfig) -> LocalConfig:
        """Return a participant's settings with these degrees."""
        return replace(local, **vars(self))

    def split_text(self) -> str:
        """Return the settings that give these numbers of ranks, as on a command line."""
        names = [name for name in SPLITS if getattr(self, name) > 1] or ["data_parallel"]
        return " ".join(f"local.{name}={getattr(self, name)}" for name in names)


DEGREES = tuple(field.name for field in fields(Degrees))


def as_stored(items: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Return a record's fields without the kinds of split that it does not use, as stored signatures lack them."""
    return {name: value for name, value in items if value != 1 or name not in ("expert_parallel", "context_parallel")}


def check_expert_parallel(model: ModelConfig, ranks: int) -> None:
    """Raise ValueError, with a sentence that says what to change, if the model has no experts for ranks to divide."""
    if ranks == 1 or any(layer_experts(model, layer) for layer in range(model.num_layers)):
        return
    if model.generic and model.generic.has_router:
        raise ValueError(
            f"transformers' {model.generic.class_name} has a module for each expert, which ranks cannot divide: use "
            f"data_parallel={ranks}."
        )
    raise ValueError(f"this model has no experts for ranks to divide: use data_parallel={ranks}.")


MODEL_CHECKS: dict[str, Callable[[ModelConfig, int], None]] = {
    "tensor_parallel": check_tensor_parallel,
    "expert_parallel": check_expert_parallel,
    "context_parallel": check_context_parallel,
}
"""Each raises ValueError if a model cannot be split over this many ranks of its kind."""


def allowed_ranks(model: ModelConfig, name: str, gpus: int) -> list[int]:
    """Return the values of one of `MODEL_CHECKS` that the model allows, up to a number of GPUs."""
    return [ranks for ranks in range(1, gpus + 1) if _allows(model, name, ranks)]


def _allows(model: ModelConfig, name: str, ranks: int) -> bool:
    try:
        MODEL_CHECKS[name](model, ranks)
    except ValueError:
        return False
    return True


def model_splits(model: ModelConfig, gpus: int, kept: Mapping[str, Any]) -> Iterator[Degrees]:
    """Yield each combination of tensor, expert and context parallel ranks that the model allows on this many GPUs.

    The degrees in `kept` are the user's, and stay. Choosing the data parallel ranks is left to the caller.
    """
    options = []
    for name in MODEL_CHECKS:
        allowed = allowed_ranks(model, name, gpus)
        options.append([ranks for ranks in allowed if ranks == kept.get(name, ranks)])
    splits_tokens = not (model.block or model.generic)  # only the built-in blocks have sequence parallelism
    for tensor, expert, context in product(*options):
        if math.prod((tensor, expert, context, kept.get("data_parallel", 1))) <= gpus:
            degrees = Degrees(tensor, 1, tensor > 1 and splits_tokens, expert_parallel=expert, context_parallel=context)
            yield replace(degrees, **kept)


def divides_rows(degrees: Degrees, sequences: int, rows_together: int = 1) -> bool:
    """Whether all ranks get equally many of a microbatch's sequences. `rows_together` must stay on one rank."""
    return sequences % (degrees.data_parallel * degrees.expert_parallel * rows_together) == 0


def cuts_rows_needlessly(degrees: Degrees, sequences: int, rows_together: int = 1) -> bool:
    """Whether its context parallel ranks could take whole sequences, with the same memory and without the traffic."""
    whole = replace(degrees, data_parallel=degrees.data_parallel * degrees.context_parallel)
    return degrees.context_parallel > 1 and divides_rows(whole, sequences, rows_together)
