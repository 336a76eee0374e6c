"""Datasets of the Hugging Face Hub, through the optional `datasets` package."""

from __future__ import annotations

import dataclasses
import importlib
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes
from orchestrator.data.rows.documents import Document
from orchestrator.data.rows.empty_values import without_filled_keys
from orchestrator.data.rows.rows import documents_in
from sharding.pretrained.hub_client import client_fault, limit_timeouts


@dataclass(frozen=True)
class HubDataset:
    """The `train` split of `hf:NAME` or `hf:NAME:CONFIG`, with one document per row."""

    name: str
    configuration: str | None
    field: str
    notes: Notes = dataclasses.field(default_factory=Notes, compare=False)
    columns: tuple[str, ...] = ()

    @classmethod
    def parse(cls, source: str, field: str, notes: Notes | None = None) -> HubDataset:
        """Read `hf:NAME` or `hf:NAME:CONFIG`. Raises DataError when there is no name."""
        name, _, configuration = source.removeprefix("hf:").partition(":")
        if not name:
            raise DataError(f"data.source '{source}' names no dataset; write hf:NAME or hf:NAME:CONFIG.")
        return cls(name, configuration or None, field, notes or Notes())

    def __iter__(self) -> Iterator[Document]:
        """Yield one document per row. Raises DataError when a row has no text in the field and no conversation."""
        for number, row in enumerate(self._rows):
            place = f"{self._source}: row {number}"
            yield from documents_in(without_filled_keys(row), self.field, place, self.notes, columns=self.columns)

    def stamp(self) -> str | None:
        """Return the fingerprint that the library has for the rows on disk."""
        known = getattr(self._rows, "_fingerprint", None)
        return digest("hf", self.field, str(known)) if known else None

    @property
    def _source(self) -> str:
        return f"data.source 'hf:{self.name}{':' + self.configuration if self.configuration else ''}'"

    @cached_property
    def _rows(self) -> Any:
        """Load the split, after downloading it on first use."""
        try:
            library = importlib.import_module("datasets")
        except ImportError as error:
            raise DataError(f"{self._source} needs the package `datasets`: pip install datasets.") from error
        limit_timeouts()
        try:
            return library.load_dataset(self.name, self.configuration, split="train")
        except Exception as error:  # the library, its network client and its readers each raise their own
            if fault := client_fault():
                raise DataError(f"{self._source} cannot be loaded from the Hub, since {fault}.") from None
            raise DataError(
                f"{self._source} cannot be loaded ({type(error).__name__}: {error}); check the name, its configuration "
                "and the connection."
            ) from error
