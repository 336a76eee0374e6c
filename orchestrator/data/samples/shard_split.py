"""What a run needs of the table of repeated documents in a folder of shards.

That table has 26 bytes for each repeated document, which is tens of gigabytes in a web corpus. All that follows from it
is which held-out samples a validation uses. So the launcher reads it once and writes the result into `data.splits`,
which reaches joiners with the run's other settings. The samples are those that the table would give.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from orchestrator.data.digest import digest
from sharding.train_config import TrainConfig

MAX_SAMPLES = 4096
"""The held-out samples that a split lists. A larger validation reads the table for the others."""
MAX_RANGES = 512
"""The ranges of copies that a split lists. With more, a run that leaves out the copies reads the table."""
_KEY_CHARACTERS = 12


@dataclass(frozen=True)
class ShardSplit:
    """The division of one source into training and validation."""

    key: str
    """The result of `split_key`. A split of other shards or settings is ignored."""
    leaves_out_copies: bool
    clean: int
    """The number of held-out samples whose text is not trained on."""
    samples: tuple[int, ...]
    """The first of them in the order of validation, by their numbers among all held-out samples."""
    copies: tuple[int, ...] = ()
    """The first token and the end of each range of copies that is left out, if there are few ranges."""

    def to_text(self) -> str:
        """Return an entry of `data.splits`."""
        lists = (".".join(np.base_repr(number, 36) for number in numbers) for numbers in (self.samples, self.copies))
        return "/".join([self.key, str(int(self.leaves_out_copies)), str(self.clean), *lists])


def split_key(fingerprint: str, holdout: float, train: TrainConfig) -> str:
    """Return a hash of all that decides the split of the shards with this fingerprint."""
    return digest(fingerprint, repr((float(holdout), train.row_lengths[0], train.validation_seed)))[:_KEY_CHARACTERS]


def listed_samples(train: TrainConfig) -> int:
    """Return how many held-out samples a split lists, if there are so many."""
    joined = -(-train.seq_len // train.row_lengths[0])
    return min(MAX_SAMPLES, joined * train.validation_microbatches * train.microbatch_size)


def find_split(entries: Iterable[str], key: str) -> ShardSplit | None:
    """Return the entry of `data.splits` with this key; None if there is none that can be read."""
    for entry in entries:
        with suppress(ValueError):
            found, leaves_out, clean, samples, copies = entry.split("/")
            split = ShardSplit(found, leaves_out == "1", int(clean), _numbers(samples), _numbers(copies))
            if found == key and len(split.samples) <= split.clean and len(split.copies) % 2 == 0:
                return split
    return None


def _numbers(text: str) -> tuple[int, ...]:
    return tuple(int(number, 36) for number in text.split(".") if number)
