"""A live source in the reference, where it samples from the one copy of the model."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy.typing as npt

from actors.live_source.live_rows import LiveRows
from orchestrator.config.run_config import RunConfig
from orchestrator.live_source.rounds import Rounds
from orchestrator.run.reference.live_source import SourceEndedError
from sharding.model.interface import StageModule


class ReferenceRows(LiveRows):
    """Implements `ReferenceSource`, and runs the source before each step that has no rows yet."""

    def __init__(self, config: RunConfig) -> None:
        super().__init__(config.data.fingerprint, config.train.microbatch_size)
        self._rounds = Rounds(config, self._weights)
        self._whole: StageModule | None = None
        self._has_adapters = config.model.lora_rank > 0

    def before_step(self, whole: StageModule, step: int) -> None:
        """Get the rows of a step that trains. Raises SourceEndedError and SourceError."""
        self._whole = whole
        if step in self.steps:
            return
        given = self._rounds.next(step)
        if given is None:
            raise SourceEndedError
        self.steps = dict(enumerate(given.steps, step))

    def close(self) -> None:
        """Let the source clean up."""
        self._rounds.close()

    def _weights(self, commit: int) -> Iterator[tuple[str, npt.NDArray[Any]]]:
        assert self._whole is not None
        for name, parameter in self._whole.named_parameters():
            if parameter.requires_grad or not self._has_adapters:
                yield name, parameter.detach().float().numpy()
