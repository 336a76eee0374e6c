"""How a participant reads the tokens of its run.

`actors` does not know any corpus: the launcher gives each participant an opener, which reads and tokenizes in the
participant's process, with a cache that all share.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt

from sharding.plan.steering import Steering

Int32 = npt.NDArray[np.int32]


class StaleRowsError(LookupError):
    """A microbatch has waited so long to be sent that its step is over, and its rows are forgotten."""


class TokenSource(Protocol):
    """Samples by microbatch index: a pure function of the run's config.

    A token that does not count in the loss is stored as `~id`; see `counted_tokens`. A source with a true attribute
    `may_wait` reads from a store: it is called from threads, has a deadline, and raises ValueError when that fails.
    """

    @property
    def fingerprint(self) -> str:
        """Hash of documents, tokens and samples."""

    def microbatch(self, step: int, index: int) -> Int32:
        """Return token ids of shape [B, T + 1] for training microbatch `index` of `step`."""

    def validation(self, index: int) -> Int32:
        """Return token ids of shape [B, T + 1] for held-out microbatch `index`."""


class ColumnSource(TokenSource, Protocol):
    """The source of a run with `train.columns`; see `sharding.columns`."""

    def microbatch_columns(self, step: int, index: int) -> Int32:
        """Return the packed columns of the tokens of `microbatch`, shape [B, T + 1, W]."""

    def validation_columns(self, index: int) -> Int32:
        """Return the packed columns of the tokens of `validation`, shape [B, T + 1, W]."""


class PairSource(TokenSource, Protocol):
    """The source of a preference-tuning run; see `sharding.plan.pairs`."""

    def pairs(self, numbers: Sequence[int]) -> Int32:
        """Return the chosen and the rejected sequence of each of these pairs, shape [B, T + 1]."""


@runtime_checkable
class PlacedSource(Protocol):
    """A source that knows where its samples come from."""

    def places(self, numbers: Sequence[int], *, held_out: bool = False) -> list[str]:
        """Return words such as `a.jsonl, row 17` for each of these samples; empty where that is not known."""


class TokenSourceOpener(Protocol):
    """Opens the run's corpus in the calling process. Must be picklable by reference.

    One with a true attribute `may_arrive` is called again from time to time, as long as it returns None.
    """

    def __call__(self) -> TokenSource | None:
        """Return the tokens, or None if this site has no corpus on purpose.

        Raises ValueError with one clear sentence when the source cannot be used.
        """


class SteerableOpener(TokenSourceOpener, Protocol):
    """The opener of a run whose settings can change."""

    def steered(self, tokens: TokenSource, steering: Steering) -> TokenSource:
        """Return the samples of a steered run, given what this opener has returned. It must not wait for anything."""
