"""Which machines have room for a stage, by the checks that they would make themselves when it starts."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cache, partial

import numpy as np
import numpy.typing as npt

from actors.interface.spec import ParticipantSections
from actors.shards.memory_fit import member_memory, without_bf16
from orchestrator.config.run_config import RunConfig
from orchestrator.config.sized_model import sized_model
from orchestrator.planning.machines.box import Box
from orchestrator.planning.machines.participant import PlannedParticipant
from sharding.config import ModelConfig
from sharding.local_config import LocalConfig
from sharding.plan.frozen_sizes import BYTES_PER_PARAMETER, ROUNDED, weight_bytes
from sharding.plan.partition import StageSpec, stage_parameters
from sharding.plan.splits import Degrees

PUBLISHED_BYTES = 2
"""The bytes of a parameter in a model's files. Nearly all large models are published in 16 bits."""


class Room:
    """Compares what stages need with the cards, the memory, the disks and the packages of some machines.

    Args:
        config: of the run.
        machines: all that may take part.
        is_club: the first machine hosts the run. The others have only the local settings that a notice passes on, and
            all of them serve the model afterwards.
    """

    def __init__(self, config: RunConfig, machines: Sequence[PlannedParticipant], *, is_club: bool = False) -> None:
        self._machines = machines
        self._model = sized_model(config)
        run = ParticipantSections(**ParticipantSections.taken_from(config, model=self._model))
        self._runs = [run]
        if is_club and config.model.can_be_served:
            self._runs.append(replace(run, serve=replace(run.serve, only=True, while_training=False)))
        self._settings = cache(self._own_settings)
        self._ways = cache(self._ways_of)
        self._is_club = is_club
        self._kinds = [(one.on_gpu, one.has_bf16, is_club and number > 0) for number, one in enumerate(machines)]

    def fits(self, stage: StageSpec) -> npt.NDArray[np.bool_]:
        """Return for each machine whether it could be the only replica of a stage."""
        needs = cache(partial(self._needs, stage))
        disk = {downloads: disk_bytes(self._model, stage, downloads=downloads) for downloads in (False, True)}
        found = []
        for one, kind in zip(self._machines, self._kinds, strict=True):
            ways = (needs(*kind, degrees, one.box.cards if one.box else 0) for degrees in self._ways(one.box))
            has_memory = any(device <= one.memory and beside <= one.machine_memory for device, beside in ways)
            has_package = one.has_4_bits or self._model.frozen != "nf4"
            found.append(has_memory and has_package and disk[one.downloads] <= one.disk)
        return np.array(found)

    def _ways_of(self, box: Box | None) -> Sequence[Degrees | None]:
        """Return the degrees with which a machine may compute. None stands for those of the run's settings."""
        if box is None:
            return [None]
        train = self._runs[0].train
        return box.choices(self._model, train.microbatch_size, train.rows_together)

    def _needs(
        self, stage: StageSpec, on_gpu: bool, has_bf16: bool, is_guest: bool, degrees: Degrees | None, cards: int
    ) -> tuple[int, int]:
        """Return the most bytes on the devices that compute, and in the machine's memory if those are GPUs."""
        if degrees is not None and not self._is_club:  # the choice of a box's degrees has checked its memory
            return 0, 0
        on_device = beside = 0
        for own in self._settings(stage.stages, has_bf16, is_guest):
            if degrees is not None:
                used = (
                    replace(degrees, data_parallel=1, expert_parallel=1, context_parallel=1)
                    if own.serve.only
                    else degrees
                )
                own = replace(own, local=used.applied_to(own.local))
            needed = member_memory(own, stage, on_gpu=on_gpu)
            ranks = own.local.world_size
            on_device = max(on_device, (needed.gpu if on_gpu else needed.machine).total * (cards or ranks))
            beside = max(beside, on_gpu * needed.machine.total * ranks)
        return on_device, beside

    def _own_settings(self, stages: int, has_bf16: bool, is_guest: bool) -> list[ParticipantSections]:
        """Return those with which a kind of machine trains, and in a club those with which it serves."""
        runs = [replace(run, layout=replace(run.layout, stages=stages, replicas=1)) for run in self._runs]
        if is_guest:
            runs = [replace(run, local=_guest_settings(run.local)) for run in runs]
        return runs if has_bf16 else [replace(run, local=without_bf16(run)) for run in runs]


def _guest_settings(host: LocalConfig) -> LocalConfig:
    in_bf16 = host.dtype in ("auto", "bf16", "fp8")
    return LocalConfig(dtype="auto" if in_bf16 else "model", activation_checkpointing=host.activation_checkpointing)


def disk_bytes(model: ModelConfig, stage: StageSpec, *, downloads: bool) -> float:
    """Return what a stage's pretrained weights take on a disk: as they are published, and quantised."""
    if not model.is_pretrained:
        return 0.0
    if model.published_4bit:
        tables = (stage.embedding + stage.head) * model.vocab_size * model.hidden_size
        return downloads * (BYTES_PER_PARAMETER["nf4"] * stage_parameters(model, stage) + PUBLISHED_BYTES * tables)
    quantized = BYTES_PER_PARAMETER[model.frozen] if model.frozen in ROUNDED else 0.0
    if model.published_format:
        published = weight_bytes(replace(model, frozen="published"), stage, 2, on_gpu=False).total
        return downloads * published + quantized * stage_parameters(model, stage)
    return (downloads * PUBLISHED_BYTES + quantized) * stage_parameters(model, stage)
