"""Which files hold a pretrained model's weights, and the hashes by which a run pins them. Does not import torch."""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from sharding.pretrained.hub import (
    CONFIG,
    PretrainedError,
    cached_file,
    explained,
    is_folder,
    model_file,
    read_json,
)

SINGLE = "model.safetensors"
INDEX = "model.safetensors.index.json"
DIGITS = 32
"""Of a file's SHA-256 that a run keeps: 128 bits, since a ticket carries those of all files."""
SEPARATOR = "-"
_SHA256 = re.compile(r"[0-9a-f]{64}")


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
        has_single = is_folder(source) and model_file(source, revision, SINGLE)
        if has_single or (path := model_file(source, revision, INDEX)) is None:
            return cls(source, revision, {})
        index = read_json(path, source).get("weight_map")
        if not isinstance(index, dict) or not index or not all(map(_is_inside, index.values())):
            raise PretrainedError(f"{INDEX} of the model {source} does not name a file of the model for each tensor.")
        return cls(source, revision, index)

    @property
    def names(self) -> list[str]:
        """Of all files, in the order of their hashes."""
        return sorted(set(self.index.values())) or [SINGLE]

    def pin(self) -> str:
        """Return the hashes of all files. A folder and the Hub give the same for the same files.

        The Hub states them, so nothing is downloaded. Raises PretrainedError.
        """
        return SEPARATOR.join(self._stated_hash(name) or file_hash(self.path(name)) for name in self.names)

    def path(self, name: str) -> Path:
        """Return a file, after downloading it if necessary. Raises PretrainedError."""
        if (path := model_file(self.source, self.revision, name, required=True)) is None:
            advice = " Only safetensors are read: save it again with transformers." if name == SINGLE else ""
            raise PretrainedError(f"The model {self.source} has no file {name}.{advice}")
        return path

    def verified(self, name: str, pin: str) -> Path:
        """Return a file after comparing it with the result of `pin`, unless that is empty. Raises PretrainedError."""
        path, hashes = self.path(name), pin.split(SEPARATOR)
        if pin and (len(hashes) != len(self.names) or hashes[self.names.index(name)] != file_hash(path)):
            raise PretrainedError(
                f"{name} of the model {self.source} is not the file that the run has started from: its hash differs "
                "from model.pretrained_hash. Use the same model on every machine, or fetch the file again."
            )
        return path

    def _stated_hash(self, name: str) -> str:
        """Return the hash that the Hub has for a file; empty if it has none."""
        if is_folder(self.source):
            return ""
        from huggingface_hub import errors, get_hf_file_metadata, hf_hub_url

        if (cached := cached_file(self.source, self.revision, name)) is not None:
            tag = cached.readlink().name if cached.is_symlink() else ""
        else:
            with explained(self.source, self.revision):
                try:
                    tag = get_hf_file_metadata(hf_hub_url(self.source, name, revision=self.revision or None)).etag or ""
                except errors.EntryNotFoundError:
                    return ""
        return tag[:DIGITS] if _SHA256.fullmatch(tag) else ""


def commit_of(source: str, revision: str) -> str:
    """Return the commit that a branch or tag of the Hub stands for now; empty for a folder. Raises PretrainedError."""
    path = None if is_folder(source) else model_file(source, revision, CONFIG, required=True)
    return "" if path is None else path.parent.name


def file_hash(path: Path) -> str:
    """Return the beginning of a file's SHA-256, the hash that the Hub has. Raises PretrainedError."""
    try:
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()[:DIGITS]
    except OSError as error:
        raise PretrainedError(f"{path} cannot be read: {error.strerror}.") from None


def _is_inside(name: object) -> bool:
    return isinstance(name, str) and not PurePosixPath(name).is_absolute() and ".." not in PurePosixPath(name).parts
