"""Finds the tensors of a pretrained model, and downloads those that are asked for. Does not import torch.

A participant needs only its own stage. So it reads the headers of the safetensors files, and fetches just the byte
ranges of its tensors (`ranges.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from sharding.config import ModelConfig
from sharding.pretrained.files import SINGLE, WeightFiles
from sharding.pretrained.hub import explained, needs_download
from sharding.pretrained.published import part_names
from sharding.pretrained.ranges import HubFile, Span, span_bytes
from sharding.pretrained.stage_tensors import stored_names
from sharding.pretrained.stored import StoredTensor, stored_tensors
from sharding.pretrained.value_types import ITEM_TYPES

NEARLY_ALL = 0.96
"""If this share of a file is needed, all of it is fetched, because only a whole file can be compared with its hash."""


@dataclass(frozen=True)
class Download:
    """How far a download is. The bytes are those of all its files, with what earlier attempts have brought."""

    file: str
    number: int
    files: int
    here_bytes: int
    total_bytes: int


class ModelTensors:
    """The tensors of `model.pretrained`, by the names in its files. All methods raise PretrainedError.

    A whole file is compared with `model.pretrained_hash` before it is used. Ranges are taken only from a file for which
    the Hub states that hash.
    """

    def __init__(self, model: ModelConfig) -> None:
        self._model = model
        self._files = WeightFiles.of(model.pretrained, model.revision)
        self._headers: dict[str, dict[str, StoredTensor]] = {}
        self._remote: dict[str, HubFile] = {}
        """The files that were not on this machine as a whole when they were opened."""

    def find(self, name: str) -> StoredTensor | None:
        """Return a tensor, after downloading it if necessary; None if the model has no such tensor."""
        tensor = self._entry(name)
        if tensor is not None and (remote := self._remote.get(self._file_of(name))) is not None:
            with explained(self._model.pretrained, self._model.revision):
                remote.fetch(_spans([tensor]))
        return tensor

    def fetch(self, names: Iterable[str], tell: Callable[[Download], None] = lambda download: None) -> list[Path]:
        """Download what is missing of these tensors, and return the files that hold them."""
        by_file: dict[str, list[StoredTensor]] = {}
        for name in names:
            candidates = map(part_names, stored_names(self._model, name))
            for part in next((parts for parts in candidates if any(map(self._entry, parts))), ()):
                if (tensor := self._entry(part)) is not None:
                    by_file.setdefault(self._file_of(part), []).append(tensor)
        with explained(self._model.pretrained, self._model.revision):
            self._download({file: _spans(by_file[file]) for file in sorted(by_file) if file in self._remote}, tell)
        return [tensors[0].path for tensors in by_file.values()]

    def _download(self, wanted: dict[str, list[Span]], tell: Callable[[Download], None]) -> None:
        sizes = {file: span_bytes(_spans([*self._headers[file].values()])) for file in wanted}
        whole = {file for file, spans in wanted.items() if span_bytes(spans) >= NEARLY_ALL * sizes[file]}
        wanted = wanted | {file: [(0, self._remote[file].stated.size)] for file in whole}
        missing = {file: span_bytes(self._remote[file].missing(spans)) for file, spans in wanted.items()}
        total = sum(map(span_bytes, wanted.values()))
        state: Download

        def advance(count: int) -> None:
            nonlocal state
            state = replace(state, here_bytes=min(total, state.here_bytes + count))
            tell(state)

        for number, (file, spans) in enumerate(wanted.items(), 1):
            state = Download(file, number, len(wanted), total - sum(missing.values()), total)
            if file in whole:
                self._remote[file].fetch_all(advance)
            else:
                self._remote[file].fetch(spans, advance)
            del missing[file]

    def _file_of(self, name: str) -> str:
        return self._files.index.get(name, "") if self._files.index else SINGLE

    def _entry(self, name: str) -> StoredTensor | None:
        """Return the place of a tensor, whose bytes may not be there yet."""
        if not (file := self._file_of(name)):
            return None
        if file not in self._headers:
            self._headers[file] = stored_tensors(self._open(file))
        return self._headers[file].get(name)

    def _open(self, file: str) -> Path:
        """Return the path of a file whose header can be read: a verified whole file, or a partial download."""
        model = self._model
        is_remote = needs_download(model.pretrained, model.revision, file)
        if not (is_remote and self._files.states_hash(file, model.pretrained_hash)):
            return self._files.verified(file, model.pretrained_hash)
        with explained(model.pretrained, model.revision):
            remote = self._remote[file] = self._files.hub_file(file)
            remote.fetch_header()
        return remote.path


def _spans(tensors: Sequence[StoredTensor]) -> list[Span]:
    """Return the tensors' byte ranges. Skip tensors with an unreadable dtype, which are refused later."""
    return [(tensor.offset, tensor.offset + tensor.nbytes) for tensor in tensors if tensor.dtype in ITEM_TYPES]
