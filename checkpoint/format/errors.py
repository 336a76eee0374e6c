"""Errors of checkpoints. Each message is a sentence for users.

CheckpointError (a ValueError)
 ├── StoreError                 the store still fails after retries, denies access, or is full
 ├── DamagedError               a file is missing or its content has changed
 ├── DivergedError              a tensor has values that are not finite
 ├── UnsupportedVersionError    the checkpoint has another format version
 ├── IncompatibleError          the checkpoint does not contain a requested tensor
 ├── IncompleteError            finalize_stage or commit was called before everything was written
 ├── SealedError                the checkpoint is sealed, and too few trustees have given their shares
 └── NoCheckpointError          there is no usable checkpoint
"""

from __future__ import annotations


class CheckpointError(ValueError):
    """Base class of all errors below."""


class StoreError(CheckpointError):
    """The store still fails after retries, denies access, or is full."""


class DamagedError(CheckpointError):
    """A file is missing or its content has changed.

    Args:
        file: its path below the store's root, which names stage and part.
        problem: the rest of the sentence.
    """

    def __init__(self, file: str, problem: str) -> None:
        super().__init__(f"{file} {problem}.")
        self.file = file
        self.problem = problem


class DivergedError(CheckpointError):
    """A tensor has values that are not finite. Nothing can be trained from them."""

    def __init__(self, tensor: str) -> None:
        super().__init__(f"tensor {tensor!r} has values that are not finite: the training had diverged.")


class UnsupportedVersionError(CheckpointError):
    """The checkpoint has another format version."""

    def __init__(self, folder: str, found: int, supported: int) -> None:
        super().__init__(
            f"checkpoint {folder} has format version {found}, but this version of Tessera reads version {supported}: "
            "resume it with the version of Tessera that wrote it, or start a new run."
        )


class IncompatibleError(CheckpointError):
    """The checkpoint does not contain a requested tensor, or has it with another type or shape."""


class IncompleteError(CheckpointError):
    """`finalize_stage` or `commit` was called before everything was written."""


class SealedError(CheckpointError):
    """The checkpoint is sealed, and too few trustees have given their shares."""


class NoCheckpointError(CheckpointError):
    """There is no usable checkpoint."""
