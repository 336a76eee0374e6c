"""The samples of an open world. They depend on the sample's number, so a wrong position in the data shows."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from actors.interface.spec import ParticipantSpec
from actors.interface.token_source import TokenSource
from sharding.plan.steering import Steering
from tests.worlds.runtime.numpy_model import CountingTokens


class NumberedTokens(CountingTokens):
    """Rows that count upwards in the first half of the vocabulary, which is soon learned. Garbage has the other half.

    Args:
        garbage: the numbers of the samples that are garbage.
    """

    def __init__(self, spec: ParticipantSpec, steering: Steering, garbage: range) -> None:
        super().__init__(spec)
        self._steering = steering
        self._garbage = garbage

    def microbatch(self, step: int, index: int) -> npt.NDArray[np.int32]:
        """Token ids [B, T + 1] of a training microbatch. Each mix begins its rows elsewhere."""
        rows, columns = np.indices(self._shape)
        samples = self._steering.sample_at(step) + index * self._shape[0] + rows
        half = self._vocabulary // 2
        ids = (samples * samples // 3 + len(self._steering.history_at(step).mixes) + columns) % half
        is_garbage = (samples >= self._garbage.start) & (samples < self._garbage.stop)
        return np.asarray(np.where(is_garbage, half + ids, ids), np.int32)


@dataclass(frozen=True)
class OpenNumberedTokens:
    """Implements `SteerableOpener`."""

    spec: ParticipantSpec
    garbage: range = range(0)

    def __call__(self) -> NumberedTokens:
        """Return the samples of the config."""
        return NumberedTokens(self.spec, self.spec.steering, self.garbage)

    def steered(self, tokens: TokenSource, steering: Steering) -> NumberedTokens:
        """Return the samples of a steered run."""
        return NumberedTokens(self.spec, steering, self.garbage)
