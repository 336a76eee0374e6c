"""Finds out without a download whether this machine could get and store a model's weights. Does not import torch."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable
from pathlib import Path

from sharding.config import ModelConfig
from sharding.pretrained.files import WeightFiles
from sharding.pretrained.hub import downloaded_bytes, needs_download, repository_folder
from sharding.pretrained.quantized_cache import cache_folder


def check_access(model: ModelConfig) -> bool:
    """Ask the Hub about one file that this machine lacks, and return whether there is such a file.

    Raises PretrainedError if the Hub does not give it, as for a gated model without a token.
    """
    from huggingface_hub import constants

    if not model.pretrained or Path(model.pretrained).expanduser().is_dir():
        return False
    if constants.HF_HUB_OFFLINE and downloaded_bytes(model.pretrained):
        return False
    files = WeightFiles.of(model.pretrained, model.revision)
    missing = [name for name in files.names if needs_download(model.pretrained, model.revision, name)]
    if missing:
        files.states_hash(missing[0], model.pretrained_hash)
    return bool(missing)


def _reported_bytes(folder: Path) -> int:
    return shutil.disk_usage(folder).free


def room_for_weights(
    model: ModelConfig, *, downloads: bool, free_bytes: Callable[[Path], int] = _reported_bytes
) -> int:
    """Return the disk space for downloads and quantised weights: free bytes, plus what is downloaded already.

    `free_bytes` returns the free bytes of a folder's disk, and raises OSError if there is no such folder.
    """

    def room(folder: Path) -> int:
        for ancestor in (folder.absolute(), *folder.absolute().parents):  # the folder need not exist yet
            with contextlib.suppress(OSError):
                return free_bytes(ancestor)
        return 0

    if not downloads:
        return room(cache_folder())
    return min(room(cache_folder()), room(repository_folder(model.pretrained))) + downloaded_bytes(model.pretrained)
