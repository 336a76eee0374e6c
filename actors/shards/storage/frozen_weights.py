"""Reads and stores the frozen weights of a LoRA stage in chunks, so that replicas can pass them to each other.

`WeightChunks` reads them from safetensors files for other replicas. `KeptWeights` writes what this one has fetched.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from actors.interface.spec import ParticipantSpec
from actors.shards.storage.state_saver import states_folder
from actors.steps.recovery.chunking import weights_chunking
from actors.steps.recovery.transfer_messages import WeightsOffer
from actors.steps.shared.arrays import Float32, average_digest, digest
from actors.steps.shared.effects import KeepWeights, StoreWeights
from checkpoint.states.large_files import delete_large_file
from sharding.pretrained.files import SINGLE
from sharding.pretrained.stage_tensors import StageBytes, file_header, quantized_type, stage_shapes

ARRIVING = "arriving"


class WeightChunks:
    """Implements `ChunkSource`. Reads all tensors once, to hash them. Raises OSError, ValueError."""

    def __init__(self, spec: ParticipantSpec, paths: Sequence[Path]) -> None:
        self._bytes = StageBytes(spec.model, spec.stage, paths)
        self._chunking = weights_chunking(self._bytes.nbytes)
        self.hashes = tuple(digest(self.read(chunk)) for chunk in range(self._chunking.count))
        self.offer = WeightsOffer(self._bytes.types, self.hashes)

    def read(self, chunk: int) -> Float32:
        """Return a chunk. Raises OSError."""
        values = np.zeros(self._chunking.elements(chunk), np.float32)
        self._bytes.read_into(4 * chunk * self._chunking.size, values.data.cast("B"))
        return values


class KeptWeights:
    """Fetched weights in the participant's folder: a model's folder with the tensors of one stage.

    Its name has a hash of what was wanted and the digest of what was fetched, so another model, another stage and a
    damaged file are all noticed. All methods wait for the disk.
    """

    def __init__(self, spec: ParticipantSpec) -> None:
        self._spec = spec
        self._shapes = stage_shapes(spec.model, spec.stage)
        self._folder = states_folder(spec) / "frozen"
        model = spec.model.pretrained_hash + quantized_type(spec.model)
        self._wanted = average_digest((model.encode(), repr(self._shapes).encode()))[:16]
        self._header: tuple[str, bytes] = ("", b"")
        """Digest and header of the file that arrives."""

    def folder(self, weights: str) -> Path:
        """Return where the weights with this digest are."""
        return self._folder / f"{self._wanted}-{weights}"

    def find(self) -> WeightChunks | None:
        """Return the weights if they are here and whole, and delete everything else."""
        for path in sorted(self._folder.glob(f"{self._wanted}-*/{SINGLE}")):
            with contextlib.suppress(OSError, ValueError):
                chunks = WeightChunks(self._spec, [path])
                if path.parent == self.folder(chunks.offer.digest):
                    self.delete(but=path.parent)
                    return chunks
        self.delete()
        return None

    def store(self, effect: StoreWeights) -> None:
        """Write a chunk; the first one of other weights replaces all that is here. Raises OSError."""
        path = self.folder(effect.digest) / ARRIVING
        if self._header[0] != effect.digest:
            self.delete()
            self._header = (effect.digest, file_header(self._shapes, effect.types))
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            file.seek(len(self._header[1]) + 4 * effect.chunk * effect.chunk_size)
            file.write(effect.values.data)

    def keep(self, effect: KeepWeights) -> None:
        """Complete the file whose chunks are all stored. Raises OSError, ValueError."""
        path = self.folder(effect.digest) / ARRIVING
        header = file_header(self._shapes, effect.types)
        with path.open("r+b") as file:
            file.write(header)
        os.truncate(path, len(header) + StageBytes(self._spec.model, self._spec.stage, [path]).nbytes)
        path.replace(path.with_name(SINGLE))

    def delete(self, but: Path | None = None) -> None:
        """Delete the weights of all stages, except for those in one folder."""
        for folder in set(self._folder.glob("*")) - {but}:
            with contextlib.suppress(OSError):
                for path in folder.iterdir():
                    delete_large_file(path)
                folder.rmdir()
