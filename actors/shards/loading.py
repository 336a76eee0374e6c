"""Imports what the processes of a participant need. That is most of the time until a newcomer works."""

from __future__ import annotations

import gc
import importlib
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from actors.shards.forking import HUGE_PAGES


@contextmanager
def without_collection() -> Iterator[None]:
    """Suspend garbage collection, and freeze all objects afterwards.

    Imports make a million objects that stay, and collecting them would take a fifth of the time.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def prepare_environment() -> None:
    """Set the variables that torch reads when it is imported."""
    from sharding.devices import need_no_c_compiler
    from sharding.measurement.card_lists import follow_ray

    follow_ray()
    need_no_c_compiler()
    if "torch" not in sys.modules:  # a fork has its huge pages already
        os.environ.setdefault(HUGE_PAGES, "1")


def load_engine() -> None:
    """Import what a shard needs, whichever stage it gets."""
    with without_collection():
        prepare_environment()
        importlib.import_module("sharding.engine.engine")
        importlib.import_module("actors.shards.process")
