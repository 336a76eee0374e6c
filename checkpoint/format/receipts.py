"""Receipts: small JSON objects that writers send to the participant that commits. The manifest lists them.

A stage is divided into *parts*, which its replicas write separately. A receipt has sizes and hashes instead of data, so
a checkpoint can be completed without reading its tensors again.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from checkpoint.format.hashing import DIGEST_BYTES
from checkpoint.format.names import MAX_FILES, MAX_PARTS, MAX_STAGES, WRITER_NAME, index_file
from checkpoint.format.part_index import MAX_FILE_BYTES, MAX_INDEX_BYTES
from checkpoint.format.strict_json import Fields, JsonObject, MalformedError

MAX_DCP_BYTES = 256 << 20


@dataclass(frozen=True)
class FileRecord:
    """Size and hash of a small file."""

    size: int
    """The size of the file in bytes."""
    digest: str
    """BLAKE3, hexadecimal."""


@dataclass(frozen=True)
class PartReceipt:
    """Confirms that one part of a stage is written."""

    part: int
    """0-based."""
    parts: int
    """Number of parts of the stage."""
    writer: str
    """Name of the participant that wrote it; part of the file names."""
    index: FileRecord
    files: int
    """Number of data files."""
    data_bytes: int
    """Size of all data files."""

    @property
    def index_file(self) -> str:
        """Name of the index in the stage's folder."""
        return index_file(self.part, self.writer)

    def to_json(self) -> JsonObject:
        """Return the receipt as a JSON object."""
        return asdict(self)

    @classmethod
    def from_json(cls, value: Any, where: str = "the receipt of a part") -> PartReceipt:
        """Parse the object of `to_json`. Raises MalformedError (a ValueError) when it is invalid."""
        fields = Fields(value, where)
        receipt = cls(
            part=fields.integer("part", 0, MAX_PARTS),
            parts=fields.integer("parts", 1, MAX_PARTS),
            writer=fields.name("writer", WRITER_NAME),
            index=_record(fields.take("index"), f"{where}, index", MAX_INDEX_BYTES),
            files=fields.integer("files", 0, MAX_FILES),
            data_bytes=fields.integer("data_bytes", 0, MAX_FILE_BYTES),
        )
        fields.done()
        if receipt.part >= receipt.parts:
            raise MalformedError(f"{where}: there is no part {receipt.part} of {receipt.parts}")
        return receipt


@dataclass(frozen=True)
class StageReceipt:
    """Confirms that a stage is complete: its parts cover every tensor exactly once."""

    stage: int
    tensors: int
    """Number of tensors."""
    tensor_bytes: int
    """Size of all tensors."""
    dcp: FileRecord | None
    """The metadata file for torch.distributed.checkpoint. A sealed stage has none."""
    parts: tuple[PartReceipt, ...]
    """Receipts of part 0, 1, 2 and so on."""

    def to_json(self) -> JsonObject:
        """Return the receipt as a JSON object."""
        return asdict(self) | {"parts": [part.to_json() for part in self.parts]}

    @classmethod
    def from_json(cls, value: Any, where: str = "the receipt of a stage") -> StageReceipt:
        """Parse the object of `to_json`. Raises MalformedError (a ValueError) when it is invalid."""
        fields = Fields(value, where)
        receipt = cls(
            stage=fields.integer("stage", 0, MAX_STAGES),
            tensors=fields.integer("tensors", 0, 1 << 32),
            tensor_bytes=fields.integer("tensor_bytes", 0, 1 << 56),
            dcp=None if (dcp := fields.take("dcp")) is None else _record(dcp, f"{where}, dcp", MAX_DCP_BYTES),
            parts=fields.items("parts", MAX_PARTS, PartReceipt.from_json),
        )
        fields.done()
        counts = [(part.part, part.parts) for part in receipt.parts]
        if not counts or counts != [(i, len(counts)) for i in range(len(counts))]:
            raise MalformedError(f"{where}: the parts are not 0 to {max(0, len(counts) - 1)}")
        return receipt


def _record(value: Any, where: str, limit: int) -> FileRecord:
    fields = Fields(value, where)
    record = FileRecord(fields.integer("size", 1, limit), fields.digest("digest", 2 * DIGEST_BYTES))
    fields.done()
    return record
