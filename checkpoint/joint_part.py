"""Several ranks write one part of a checkpoint, each its own slices into its own data files.

A *part* is the share of a stage that one participant saves. With several GPUs, its tensors are spread over the
participant's ranks, and writing them side by side avoids gathering them in one process.

The part has one index and one key for each layer, as if one process had written it. The ranks first count their files,
so that each knows its numbers: the nonce of an encrypted (sealed) block contains the number of its file.

Each line is one `Ranks.agree`, in which all ranks work and then rank 0 decides:

    count -> allot          ranks with 2 and 3 files get the numbers 0-1 and 2-4, and any keys
    write -> write_index    rank 0 joins the ranks' indexes into the part's
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import accumulate, islice
from typing import TYPE_CHECKING

from checkpoint.encryption import BEGIN_ATTEMPT, SEALED, Attempt, open_writer
from checkpoint.format.errors import CheckpointError
from checkpoint.format.names import PartPlace
from checkpoint.format.part_index import PartIndex
from checkpoint.format.receipts import PartReceipt
from checkpoint.format.seal import SealTerms
from checkpoint.format.slices import SliceLike, TensorSlice, narrow, part_of, split_rows
from checkpoint.part_writer import PartWriter, WriteSizes
from checkpoint.storage.ranks import Ranks
from checkpoint.storage.store import Store

if TYPE_CHECKING:
    from torch import Tensor


def own_of_part(
    place: PartPlace, inventory: Iterable[SliceLike], slices: Iterable[tuple[SliceLike, Tensor]]
) -> deque[tuple[TensorSlice, Tensor]]:
    """Return what a rank's slices have in common with a part, with views of their values."""
    wanted = {piece.name: piece for piece in part_of(inventory, place.part, place.parts)}
    own: deque[tuple[TensorSlice, Tensor]] = deque()
    for described, values in slices:
        held = TensorSlice.of(described)
        if held.name not in wanted:
            continue
        common = held.overlap(wanted[held.name]) if held.elements else held  # an empty slice overlaps nothing
        if common:
            own.append((common, narrow(values, held, common)))
    return own


def write_part_jointly(
    ranks: Ranks,
    open_store: Callable[[], Store],
    place: PartPlace,
    own: deque[tuple[TensorSlice, Tensor]],
    seal: SealTerms | None = None,
    sizes: WriteSizes | None = None,
    is_given_up: Callable[[], bool] = lambda: False,
) -> PartReceipt:
    """Write a part together with the other ranks, and return its receipt.

    Args:
        ranks: the processes that write the part.
        open_store: returns the store to write to.
        place: the part to write.
        own: this rank's slices; see `own_of_part`. They are removed as they are written, so that their memory becomes
            free. Whoever gives the part up may remove the rest, in any thread.
        seal: for whom the part is encrypted; None for a plain one.
        sizes: sizes of files, entries and blocks.
        is_given_up: asked before each slice, and after each file.

    Raises on all ranks what any of them meets: StoreError, DivergedError, or CheckpointError if it is given up.
    """
    sizes = sizes or WriteSizes()
    files: list[int] = []
    writers: list[PartWriter] = []

    def count() -> tuple[int, set[int]]:
        """Plan this rank's files. Return their number, and the layers that need a key."""
        slices = [held for held, _ in own.copy()]
        files.extend(_in_files(slices, sizes, seal))
        return len(files), {seal.layer_of(held.name) for held in slices} if seal else set()

    def entries() -> Iterator[tuple[TensorSlice, Tensor]]:
        while own and not is_given_up():
            held, values = own.popleft()
            for first, stop in split_rows(held, sizes.entry_bytes):
                yield held.take_rows(first, stop), values[first:stop] if held.sizes else values

    def allot(counted: list[tuple[int, set[int]]]) -> tuple[list[int], Attempt | None]:
        """On rank 0: return the number of each rank's first file, and the keys of a sealed part."""
        layers = sorted({layer for _, of_rank in counted for layer in of_rank})
        attempt = BEGIN_ATTEMPT.require(SEALED)(place, seal, layers) if seal else None
        return list(accumulate((number for number, _ in counted), initial=0)), attempt

    first_files, attempt = ranks.agree(count, allot)

    def write() -> PartIndex:
        """Write this rank's data files, and return an index of only these."""
        first = first_files[ranks.rank]
        writers.append(open_writer(open_store(), place, seal, sizes, first, attempt))
        unwritten = entries()
        for length in files:
            writers[0].add_file(islice(unwritten, length))
            if is_given_up():
                raise CheckpointError("it was given up")
        return writers[0].finish_files()

    try:
        return ranks.agree(write, lambda indexes: writers[0].write_index(_joined(indexes)))
    except Exception:
        own.clear()
        for writer in writers:
            writer.discard()
        raise


def _in_files(slices: Iterable[TensorSlice], sizes: WriteSizes, seal: SealTerms | None) -> list[int]:
    """Return the number of entries in each data file. A sealed file has one layer."""
    files: list[int] = []
    filled = 0
    file_layer = 0
    for held in slices:
        layer = seal.layer_of(held.name) if seal else 0
        for first, stop in split_rows(held, sizes.entry_bytes):
            if not files or filled >= sizes.file_bytes or layer != file_layer:
                files.append(0)
                filled = 0
                file_layer = layer
            files[-1] += 1
            filled += held.take_rows(first, stop).nbytes
    return files


def _joined(indexes: Sequence[PartIndex]) -> PartIndex:
    """Merge the ranks' indexes into the index of the whole part."""
    files = tuple(file for index in indexes for file in index.files)
    return replace(indexes[0], files=files, entries=tuple(entry for index in indexes for entry in index.entries))
