"""The interface through which writers, readers and retention use the extension that seals checkpoints.

A *sealed* checkpoint is encrypted with one key for each layer. The keys are split among *trustees*, of whom a threshold
must agree to open it. The core only declares the hooks here, and `checkpoint.sealing` fills them.

The extension is imported for the first sealed part. Without it, such a part is refused, and never written plain
instead.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from checkpoint import mailbox
from checkpoint.format.names import CheckpointId, PartPlace
from checkpoint.format.seal import SealedKey, SealTerms
from checkpoint.part_writer import PartWriter, WriteSizes
from checkpoint.storage.store import Store
from sharding.extensions import Hook

SEALED = "A sealed checkpoint"


@dataclass(frozen=True)
class Attempt:
    """One attempt to write a sealed part. Each has other keys, and so its own file names."""

    place: PartPlace
    """The part, with the attempt in its writer's name."""
    keys: dict[int, tuple[bytes, SealedKey]] = field(repr=False)
    """Layer -> its key, plain and sealed."""


class SealedBlocks(ABC):
    """Neighbouring blocks of a sealed file, with their key."""

    @abstractmethod
    def read_into(self, start: int, out: memoryview) -> int:
        """Put the values from byte `start` on into `out`; return how many there were. Raises DamagedError."""


BEGIN_ATTEMPT: Hook[Callable[[PartPlace, SealTerms, Iterable[int]], Attempt]] = Hook(
    "checkpoint", "sealed_writer", "begin_attempt"
)
DECRYPTOR: Hook[Callable[[bytes, bytes, int, int, int, str], SealedBlocks]] = Hook(
    "checkpoint", "blocks", "BlockDecryptor"
)
"""Takes the blocks, the key, the numbers of the file and the first block, the values in a block, and the path."""
_SealedWriter = Callable[[Store, PartPlace, SealTerms, WriteSizes | None, int, Attempt | None], PartWriter]
_SEALED_WRITER: Hook[_SealedWriter] = Hook("checkpoint", "sealed_writer", "SealedPartWriter")
_AWAITED: Hook[Callable[[Store], set[CheckpointId]]] = Hook("checkpoint", "requests", "awaited_checkpoints")


def open_writer(
    store: Store,
    place: PartPlace,
    seal: SealTerms | None,
    sizes: WriteSizes | None,
    first_file: int = 0,
    attempt: Attempt | None = None,
) -> PartWriter:
    """Return the writer of a part, which is plain if `seal` is None. Ranks that write it together share `attempt`."""
    if seal is None:
        return PartWriter(store, place, sizes, first_file)
    return _SEALED_WRITER.require(SEALED)(store, place, seal, sizes, first_file, attempt)


def awaiting_consent(store: Store) -> set[CheckpointId]:
    """Return the checkpoints whose export waits for trustees, which may take days. Raises StoreError."""
    return _AWAITED.require(SEALED)(store) if store.files(mailbox.REQUESTS) else set()
