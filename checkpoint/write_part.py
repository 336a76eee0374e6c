"""Writes one part of a stage from an iterable of tensors, at once or in steps between other work.

A *part* is the share of a stage's tensors that one participant saves in a checkpoint. The caller offers the stage's
tensors. This module picks the rows that belong to the part, and passes them to a `PartWriter`.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from typing import TYPE_CHECKING

from checkpoint.encryption import open_writer
from checkpoint.format.names import PartPlace
from checkpoint.format.receipts import PartReceipt
from checkpoint.format.seal import SealTerms
from checkpoint.format.slices import SliceLike, TensorSlice, narrow, part_of
from checkpoint.part_writer import WriteSizes
from checkpoint.storage.store import Store

if TYPE_CHECKING:
    from torch import Tensor


def write_part(
    store: Store,
    place: PartPlace,
    inventory: Iterable[SliceLike],
    tensors: Iterable[tuple[SliceLike, Tensor]],
    sizes: WriteSizes | None = None,
    seal: SealTerms | None = None,
) -> PartReceipt:
    """Write a whole part and wait for the store. See `write_in_steps` for arguments and errors."""
    steps = write_in_steps(store, place, inventory, tensors, sizes, seal)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            receipt: PartReceipt = end.value
            return receipt


def write_in_steps(
    store: Store,
    place: PartPlace,
    inventory: Iterable[SliceLike],
    tensors: Iterable[tuple[SliceLike, Tensor]],
    sizes: WriteSizes | None = None,
    seal: SealTerms | None = None,
) -> Generator[bool, None, PartReceipt]:
    """Write a part, one tensor for each `next`, so that the caller can do other work in between.

    Yields whether the next tensor would have to wait for the store. Returns the receipt. Closing the generator aborts
    the part.

    Args:
        store: the store to write to.
        place: the part to write.
        inventory: all slices of the stage, the same for all its writers.
        tensors: slices with their values; those that do not belong to this part (see `part_of`) are skipped.
        sizes: sizes of files, entries and blocks.
        seal: for whom the part is encrypted; None for a plain one.

    Raises:
        StoreError: the store fails.
        ValueError: a tensor of this part is missing, or does not match the inventory.
    """
    missing: dict[str, list[TensorSlice]] = {}
    for piece in part_of(inventory, place.part, place.parts):
        missing.setdefault(piece.name, []).append(piece)
    writer = open_writer(store, place, seal, sizes)
    try:
        for described, values in tensors:
            held = TensorSlice.of(described)
            for piece in [piece for piece in missing.get(held.name, []) if _inside(piece, held)]:
                writer.add(piece, narrow(values, held, piece))
                missing[held.name].remove(piece)
            yield writer.behind
        names = [piece.name for pieces in missing.values() for piece in pieces]
        if names:
            raise ValueError(f"{len(names)} tensors of the inventory are missing, the first is {names[0]!r}.")
        return writer.finish()
    except Exception:
        writer.discard()
        raise
    finally:
        writer.abort()


def _inside(piece: TensorSlice, held: TensorSlice) -> bool:
    """Whether `held` contains all of `piece`. An empty piece overlaps nothing, so its shape is compared instead."""
    return piece.overlap(held) == piece or (not piece.elements and piece.sizes[1:] == held.sizes[1:])
