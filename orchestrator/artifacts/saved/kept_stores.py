"""Lets a user name a store by its run, if this machine keeps that run's checkpoints on its own disk as a member."""

from __future__ import annotations

import contextlib

from actors.participant.storage.state_dir import kept_stores
from checkpoint.catalog import checkpoint_ids
from checkpoint.storage.store import Store


def store_named(place: str) -> str:
    """Return this machine's folder of a club if the user has written its name, and else the place itself."""
    with contextlib.suppress(ValueError):  # this user has no home
        if place and (stores := kept_stores(place)) and not checkpoint_ids(Store.open(place)):
            return str(stores[0])
    return place
