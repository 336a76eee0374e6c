"""Each member keeps the tokens of the version that is being trained, so that the training needs no host."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from checkpoint.storage.bundles import Bundle, size_of
from checkpoint.storage.store import Store
from orchestrator.club.formats.notice import Notice
from orchestrator.club.versions.shared_tokens import shared_files
from orchestrator.config.run_config import RunConfig

SHARED = "shared.tokens"
"""In a member's folder. It has a folder with the files of the newest version's bundle."""
DISK_SHARE = 0.1
"""The tokens are on the disk twice, and may take no room that checkpoints need."""


def offer_tokens(config: RunConfig, say: Callable[[str], None]) -> Bundle | None:
    """Put the kept tokens of a version that begins where the members fetch them. Raises OSError, StoreError."""
    data = config.data
    files = shared_files(data) if config.checkpoint.keepers and data.share_mb else {}
    if (size := size_of(files)) > data.share_mb * 1e6:
        say(
            f"The tokens take {size / 1e6:,.0f} MB, and data.share_mb is {data.share_mb:g}. So the members keep no "
            "copy, and the training waits while this machine is off."
        )
        return None
    if not files:
        return None
    store = Store.open(config.checkpoint.url)
    tokens = Bundle.offer(store, files)
    tokens.wish(store)
    return tokens


def tokens_of(notice: Notice) -> Bundle | None:
    """Return the tokens of the training that a notice is about, if members keep them."""
    return None if notice.in_training is None else notice.in_training.tokens


def with_shared_tokens(config: RunConfig, folder: Path, notice: Notice) -> RunConfig:
    """Return the config of a member who uses the club's tokens once they are here, if she has no corpus herself."""
    if (tokens := tokens_of(notice)) is None:
        return config
    return replace(config, data=replace(config.data, kept_tokens=str(folder / SHARED / tokens.digest)))


def has_room(tokens: Bundle, store: Store, quota_gb: float) -> bool:
    """Whether a member should fetch the tokens, given her `limits.disk_gb`. Raises StoreError."""
    room = min(store.free_bytes() or 0, quota_gb * 1e9 or float("inf"))
    return tokens.size <= DISK_SHARE * room or tokens.arrived(store) == 1


def unpack_tokens(tokens: Bundle | None, store: Store, folder: Path) -> None:
    """Write the files of the tokens once they have arrived, and delete earlier ones. Raises OSError, StoreError."""
    for earlier in (folder / SHARED).glob("*"):
        if tokens is None or tokens.digest not in earlier.name:
            shutil.rmtree(earlier, ignore_errors=True)
    if tokens is not None:
        tokens.unpack(store, folder / SHARED / tokens.digest)
