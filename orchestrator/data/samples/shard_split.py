"""A short summary of how token shards divide into training and validation, so that participants need not compute it.

Validation must not use a held-out sample whose text also occurs in the training part. The samples without such a leak
are *clean*. Finding them takes the shards' table of repeated documents, which has 26 bytes for each, or tens of
gigabytes for a web corpus. So the launcher reads the table once (`splitting.py`), and writes the result into
`data.splits`, which reaches joiners with the run's other settings. The samples are those that the table would give.

A *copy* is a document that equals an earlier one.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from orchestrator.data.digest import digest
from sharding.train_config import TrainConfig

MAX_SAMPLES = 4096
"""The most held-out samples that a split lists. A larger validation reads the table for the others."""
MAX_RANGES = 512
"""The most ranges of copies that a split lists. With more, a run that leaves out the copies reads the table."""
_KEY_CHARACTERS = 12


@dataclass(frozen=True)
class ShardSplit:
    """The division of one source into training and validation."""

    key: str
    """The result of `split_key`. A split of other shards or settings is ignored."""
    leaves_out_copies: bool
    """Whether the run uses only the first of equal documents."""
    clean: int
    """The number of held-out samples whose text is not trained on."""
    samples: tuple[int, ...]
    """The first clean samples in the order of validation, each as its index among all held-out samples."""
    copies: tuple[int, ...] = ()
    """The token ranges that are left out as copies, flattened to start, end, start, end. It is empty if there are more
    than `MAX_RANGES`."""

    def to_text(self) -> str:
        """Return an entry of `data.splits`: the fields joined by `/`, each list as numbers in base 36 joined by `.`."""
        lists = (".".join(np.base_repr(number, 36) for number in numbers) for numbers in (self.samples, self.copies))
        return "/".join([self.key, str(int(self.leaves_out_copies)), str(self.clean), *lists])


def split_key(fingerprint: str, holdout: float, train: TrainConfig) -> str:
    """Return a hash of all that decides the split of the shards with this fingerprint."""
    return digest(fingerprint, repr((float(holdout), train.row_lengths[0], train.validation_seed)))[:_KEY_CHARACTERS]


def listed_samples(train: TrainConfig) -> int:
    """Return how many held-out samples one validation needs, up to `MAX_SAMPLES`. A split lists at most this many."""
    # The corpus stays divided by the run's first `seq_len`. If that has grown since, a row joins several samples.
    samples_per_row = -(-train.seq_len // train.row_lengths[0])
    return min(MAX_SAMPLES, samples_per_row * train.validation_microbatches * train.microbatch_size)


def find_split(entries: Iterable[str], key: str) -> ShardSplit | None:
    """Return the entry of `data.splits` with this key; None if there is none that can be read."""
    for entry in entries:
        with suppress(ValueError):
            entry_key, leaves_out, clean, samples, copies = entry.split("/")
            split = ShardSplit(entry_key, leaves_out == "1", int(clean), _numbers(samples), _numbers(copies))
            if entry_key == key and len(split.samples) <= split.clean and len(split.copies) % 2 == 0:
                return split
    return None


def _numbers(text: str) -> tuple[int, ...]:
    return tuple(int(number, 36) for number in text.split(".") if number)
