"""Which files hold a pretrained model's weights, and the hashes by which a run pins them. Does not import torch.

The *pin* (`model.pretrained_hash`) is the list of the files' hashes from the start of the run. Each machine compares
its files with it, so that all stages load the same model. The Hub *states* a file's hash without a download.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from blake3 import blake3

from sharding.pretrained.hub import (
    COMMIT,
    CONFIG,
    PretrainedError,
    cached_file,
    explained,
    is_folder,
    model_file,
    needs_download,
    read_json,
)
from sharding.pretrained.quantized_cache import noted_hash
from sharding.pretrained.ranges import SHA256, HubFile
from sharding.pretrained.unreadable_models import check_is_model, other_weights

SINGLE = "model.safetensors"
INDEX = "model.safetensors.index.json"
DIGITS = 32
"""The hex digits of a file's SHA-256 that a run keeps: 128 bits, since a ticket carries those of all files."""
NOTED_FROM = 1 << 26
"""The hashes of files with at least this many bytes are cached on disk."""
SEPARATOR = "-"


@dataclass(frozen=True)
class WeightFiles:
    """The safetensors files of a model."""

    source: str
    revision: str
    index: dict[str, str]
    """Tensor -> file; empty if there is one file."""

    @classmethod
    def of(cls, source: str, revision: str) -> WeightFiles:
        """Find the files without downloading any weights. Raises PretrainedError."""
        has_single = not needs_download(source, revision, SINGLE) and model_file(source, revision, SINGLE)
        if has_single or (path := model_file(source, revision, INDEX)) is None:
            return cls(source, revision, {})
        index = read_json(path, source).get("weight_map")
        if not isinstance(index, dict) or not index or not all(map(_is_inside, index.values())):
            raise PretrainedError(f"{INDEX} of the model {source} does not name a file of the model for each tensor.")
        return cls(source, revision, index)

    @property
    def names(self) -> list[str]:
        """The names of all weight files, in the order of their hashes."""
        return sorted(set(self.index.values())) or [SINGLE]

    def pin(self) -> str:
        """Return the hashes of all files. A folder and the Hub give the same for the same files.

        The Hub states them, so nothing is downloaded. Raises PretrainedError.
        """
        return SEPARATOR.join(self._stated_hash(name) or file_hash(self.path(name)) for name in self.names)

    def path(self, name: str) -> Path:
        """Return a file, after downloading it if necessary. Raises PretrainedError."""
        if needs_download(self.source, self.revision, name) and self._stated_hash(name):
            with explained(self.source, self.revision):
                (remote := self.hub_file(name)).fetch_all()
            return remote.path
        if (path := model_file(self.source, self.revision, name, required=True)) is None:
            advice = " Only safetensors are read: save it again with transformers." if name == SINGLE else ""
            if name == SINGLE and is_folder(self.source) and (other := other_weights(self.source)):
                advice = f" {other}"
            raise PretrainedError(f"The model {self.source} has no file {name}.{advice}")
        return path

    def verified(self, name: str, pin: str) -> Path:
        """Return a file after comparing it with the result of `pin`, unless that is empty. Raises PretrainedError."""
        path = self.path(name)
        if pin:
            self._compare(name, file_hash(path), pin)
        return path

    def states_hash(self, name: str, pin: str) -> bool:
        """Whether the Hub states a hash for a file. Raises PretrainedError if it is not that of `pin`."""
        if (stated := self._stated_hash(name)) and pin:
            self._compare(name, stated, pin)
        return bool(stated)

    def hub_file(self, name: str) -> HubFile:
        """Return a file of a model on the Hub, to download ranges of it. Raises PretrainedError."""
        commit = self.revision if COMMIT.fullmatch(self.revision) else commit_of(self.source, self.revision)
        return HubFile(self.source, commit, name)

    def _compare(self, name: str, actual: str, pin: str) -> None:
        hashes = pin.split(SEPARATOR)
        if len(hashes) != len(self.names) or hashes[self.names.index(name)] != actual:
            raise PretrainedError(
                f"{name} of the model {self.source} is not the file that the run has started from: its hash differs "
                "from model.pretrained_hash. Use the same model on every machine, or fetch the file again."
            )

    def _stated_hash(self, name: str) -> str:
        """Return the hash that the Hub has for a file; empty if it has none."""
        if is_folder(self.source):
            return ""
        from huggingface_hub import errors

        if (cached := cached_file(self.source, self.revision, name)) is not None:
            tag = cached.readlink().name if cached.is_symlink() else ""
        else:
            with explained(self.source, self.revision):
                try:
                    tag = self.hub_file(name).stated.etag
                except errors.EntryNotFoundError:
                    return ""
        return tag[:DIGITS] if SHA256.fullmatch(tag) else ""


def commit_of(source: str, revision: str) -> str:
    """Return the commit that a branch or tag of the Hub stands for now; empty for a folder. Raises PretrainedError."""
    check_is_model(source)
    path = None if is_folder(source) else model_file(source, revision, CONFIG, required=True)
    return "" if path is None else path.parent.name


def file_hash(path: Path) -> str:
    """Return the beginning of a file's SHA-256, the hash that the Hub has. Raises PretrainedError.

    SHA-256 takes minutes for a large model. So the result is cached under the file's BLAKE3, which is much faster.
    """
    try:
        with path.open("rb") as file:
            note = None
            if path.stat().st_size >= NOTED_FROM:
                quick = blake3()
                while data := file.read(1 << 18):
                    quick.update(data)
                note = quick.hexdigest(16)
                file.seek(0)
            return noted_hash(note, lambda: hashlib.file_digest(file, "sha256").digest())
    except OSError as error:
        raise PretrainedError(f"{path} cannot be read: {error.strerror}.") from None


def _is_inside(name: object) -> bool:
    return isinstance(name, str) and not PurePosixPath(name).is_absolute() and ".." not in PurePosixPath(name).parts
