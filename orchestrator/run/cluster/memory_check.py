"""Compares the memory that participants will need with what is free on their machines, before anything trains.

A shortage raises `TooLittleMemoryError`. To advise the user, the estimate is repeated with other settings, and the
message names those that would fit. A participant that joins has no stage yet, so it is checked with the smallest.
"""

from __future__ import annotations

import dataclasses
import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, get_args

from actors.interface.spec import ParticipantSpec
from actors.shards.memory_fit import FreeMemory, participant_memory, shortage
from orchestrator.config.run_config import ConfigError
from sharding.config import FrozenType
from sharding.local_config import LocalConfig
from sharding.plan.partition import partition, stage_parameters

GIB = 1 << 30
type Group = Sequence[ParticipantSpec]
"""The participants on one machine."""


class TooLittleMemoryError(ConfigError):
    """A participant would run out of memory. The message says which settings would help."""


class RecomputingNeededError(TooLittleMemoryError):
    """All participants fit if they recompute their activations, which changes no result."""


def check_memory(specs: Group, machines: Sequence[str], free: Mapping[str, FreeMemory]) -> None:
    """Raise TooLittleMemoryError if participants need more memory than a machine or a GPU has free.

    Args:
        specs: the participants.
        machines: on which each of them will run.
        free: memory of every machine.
    """
    groups: dict[str, list[ParticipantSpec]] = defaultdict(list)
    for spec, machine in zip(specs, machines, strict=True):
        if not spec.local.ignore_memory_estimate:
            groups[machine].append(spec if spec.stage.assigned else _with_smallest_stage(spec))
    joins = not all(spec.stage.assigned for spec in specs)
    for machine, group in groups.items():
        if lack := shortage(group, free[machine]):
            first = group[0]
            if len(group) > 1:
                who = f"{len(group)} participants need"
            elif joins:
                who = "even the smallest stage needs"
            else:
                who = f"stage {first.stage.index} needs"
            advice = _advice(group, free[machine], joins=joins)
            machine_of = f"{first.name}'s machine" if len(group) == 1 else "their machine"
            would_fit = not any(shortage(_recomputing(others), free[name]) for name, others in groups.items())
            raise (RecomputingNeededError if would_fit else TooLittleMemoryError)(
                f"Too little memory: {who} {lack.needed / GIB:.1f} GiB on {lack.place} of {machine_of}, which has "
                f"{lack.free / GIB:.1f} GiB free. {advice} To start nevertheless, set "
                "local.ignore_memory_estimate=true."
            )


def _recomputing(group: Group) -> Group:
    return [dataclasses.replace(spec, local=recomputing(spec.local)) for spec in group]


def recomputing(local: LocalConfig) -> LocalConfig:
    """Return the settings with which a device recomputes the activations for which it has no room."""
    return dataclasses.replace(local, activation_checkpointing=local.activation_checkpointing or "auto")


def with_memory_shares(specs: Group, machines: Sequence[str]) -> list[ParticipantSpec]:
    """Return the participants with their shares of their machine's memory, in proportion to what each needs.

    They start at the same time, so each would otherwise take all that is free for its own.
    """
    if all(spec.local.copies == 1 for spec in specs):  # only ranks that add up their gradients have a use for it
        return list(specs)
    needs = []
    totals: dict[str, int] = defaultdict(int)
    for spec, machine in zip(specs, machines, strict=True):
        estimate = participant_memory(spec if spec.stage.assigned else _with_smallest_stage(spec))
        needs.append(estimate.machine.total * spec.local.world_size)
        totals[machine] += needs[-1]
    shared = []
    for spec, machine, needed in zip(specs, machines, needs, strict=True):
        share = 1.0 if spec.needs.gpus else needed / totals[machine]  # Ray has divided the GPUs already
        shared.append(dataclasses.replace(spec, needs=dataclasses.replace(spec.needs, memory_share=share)))
    return shared


def _with_smallest_stage(spec: ParticipantSpec) -> ParticipantSpec:
    return min(
        map(spec.serving, range(spec.layout.stages)),
        key=lambda option: stage_parameters(option.model, option.stage),
    )


def _advice(group: Group, free: FreeMemory, *, joins: bool) -> str:
    """Name the settings of which each alone would be enough. A machine that joins cannot change those of the run."""
    useful = [setting for setting, changed in _changes(group) if shortage(changed, free) is None]
    stages = next((setting for setting, changed in _more_stages(group) if shortage(changed, free) is None), None)
    if stages and not joins:
        useful.append(stages)
    frozen = next((setting for setting, changed in _fewer_bits(group) if shortage(changed, free) is None), None)
    if frozen and not joins:
        useful.append(frozen)
    if not useful and joins:
        return "End other programs, or join with a larger machine."
    if not useful:
        return "Use a smaller model, smaller microbatches, or more machines."
    return f"Use {' or '.join(filter(None, (', '.join(useful[:-1]), useful[-1])))}."


def _changes(group: Group) -> Iterator[tuple[str, Group]]:
    """Yield settings that may need less memory, each with the participants as they would be."""
    changes: dict[str, dict[str, Any]] = {
        "local.zero_stage=3": {"zero_stage": 3},
        "local.activation_checkpointing=true": {"activation_checkpointing": True},
        "local.offload=cpu": {"offload": "cpu"},
        "local.offload=disk": {"offload": "disk"},
    }
    for setting, values in changes.items():
        yield setting, [dataclasses.replace(spec, local=dataclasses.replace(spec.local, **values)) for spec in group]


def _fewer_bits(group: Group) -> Iterator[tuple[str, Group]]:
    """Yield the dtypes for LoRA's frozen weights, beginning with the one that costs the least in loss."""
    if not group[0].model.lora_rank:
        return
    # A model that can have "published" has it by default.
    dtypes = [dtype for dtype in get_args(FrozenType) if dtype != "published"]
    for frozen in dtypes:
        model = dataclasses.replace(group[0].model, frozen=frozen)
        yield f"model.frozen={frozen}", [dataclasses.replace(spec, model=model) for spec in group]


def _more_stages(group: Group) -> Iterator[tuple[str, Group]]:
    """Yield larger numbers of stages, with as many of the largest stage as this machine would get.

    If one machine has several participants, it gets more of them.
    """
    first = group[0]
    for count in range(first.layout.stages + 1, first.model.num_layers + 1):
        layout = dataclasses.replace(first.layout, stages=count, layers_per_stage=[])
        participants = 1 if len(group) == 1 else math.ceil(len(group) * count / first.layout.stages)
        stages = [dataclasses.replace(first, layout=layout, stage=stage) for stage in partition(first.model, count)]
        yield f"layout.stages={count}", [max(stages, key=_bytes)] * participants


def _bytes(spec: ParticipantSpec) -> int:
    needed = participant_memory(spec)
    return needed.machine.total + needed.gpu.total
