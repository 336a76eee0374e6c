"""Writes one part of a sealed checkpoint. Each layer gets a fresh key, and each data file has one layer."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING

from checkpoint.encryption import Attempt
from checkpoint.format.errors import StoreError
from checkpoint.format.names import PartPlace, data_file
from checkpoint.format.part_index import Entry, PartIndex
from checkpoint.format.seal import TAG_BYTES, SealTerms
from checkpoint.format.slices import TensorSlice
from checkpoint.format.tensor_entry import value_bytes
from checkpoint.part_writer import PartWriter, WriteSizes
from checkpoint.sealing.blocks import BlockEncryptor
from checkpoint.sealing.shares import new_key
from checkpoint.storage.store import Store

if TYPE_CHECKING:
    from torch import Tensor


def begin_attempt(place: PartPlace, terms: SealTerms, layers: Iterable[int] = ()) -> Attempt:
    """Return a new attempt, with fresh keys for these layers."""
    place = replace(place, writer=f"{place.writer[:55]}-{secrets.token_hex(4)}")
    return Attempt(place, {layer: new_key(terms, place.id, place.writer, layer) for layer in layers})


class SealedPartWriter(PartWriter):
    """A `PartWriter` that gives the store only ciphertext, and overwrites nothing.

    It begins an `Attempt` of its own, unless it is given one that it shares with other ranks. Their files must have
    other numbers, or a nonce would be used twice.
    """

    def __init__(
        self,
        store: Store,
        place: PartPlace,
        terms: SealTerms,
        sizes: WriteSizes | None = None,
        first_file: int = 0,
        attempt: Attempt | None = None,
    ) -> None:
        sizes = sizes or WriteSizes()
        attempt = attempt or begin_attempt(place, terms)
        super().__init__(store, attempt.place, replace(sizes, block_bytes=sizes.block_bytes + TAG_BYTES), first_file)
        self._terms = terms
        self._keys = dict(attempt.keys)
        self._layers: list[int] = []
        """The layer of each data file."""
        self._encryptor: BlockEncryptor | None = None
        """The encryptor of the file that is being filled."""

    def discard(self) -> None:
        """Abort, and delete the data files: no later attempt replaces them, and they may have filled the disk."""
        self.abort()
        place = self._place
        numbers = range(self._first_file, self._files)
        with contextlib.suppress(StoreError):  # a guest may lack the right
            self._store.delete(f"{place.folder}/{data_file(place.part, place.writer, n)}" for n in numbers)

    def _append(self, rows: TensorSlice, values: Tensor) -> None:
        layer = self._terms.layer_of(rows.name)
        if self._encryptor is not None and layer != self._layers[-1]:
            self._send()
        if self._encryptor is None:
            if layer not in self._keys:
                self._keys[layer] = new_key(self._terms, self._place.id, self._place.writer, layer)
            self._layers.append(layer)
            self._buffer.seek(0)
            block_bytes = self._sizes.block_bytes - TAG_BYTES
            self._encryptor = BlockEncryptor(self._buffer, self._keys[layer][0], self._files, block_bytes)
        at = self._encryptor.position
        self._entries.append(Entry(rows, self._files, at, rows.nbytes, at))
        if rows.nbytes:
            self._encryptor.add(value_bytes(values))
        self._filled = max(1, self._encryptor.position)

    def _send(self) -> None:
        assert self._encryptor is not None
        self._encryptor.finish()
        self._encryptor = None
        self._filled = self._buffer.tell()
        super()._send()

    def _write(self, path: str, data: bytes | memoryview) -> None:
        self._store.create(path, data)

    def _index(self) -> PartIndex:
        index = super()._index()
        files = tuple(replace(file, layer=layer) for file, layer in zip(index.files, self._layers, strict=True))
        return replace(index, files=files, terms=self._terms.digest, keys=tuple(key for _, key in self._keys.values()))
