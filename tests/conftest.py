"""For all tests: what must be so before anything is imported."""

from __future__ import annotations

import gc

import pytest
from hypothesis import settings

from orchestrator.run.local.local_cluster import use_loopback, use_token

pytest_plugins = ["tests.checkpoint.support.store_urls"]
FIRST = (
    *("test_tensor_parallel_engine", "steps/worlds/test_worlds", "integration/test_grid", "integration/test_joint"),
    *("engine/test_two_ranks", "worlds/test_elastic", "faults/test_crash", "zero/test_offload", "test_reproducible"),
)
"""Files that take long: they begin first, so that two processes end at nearly the same time."""

settings.register_profile("tests", deadline=None)  # no test asserts a time
settings.load_profile("tests")
gc.set_threshold(50_000, 20, 20)  # simulated worlds make many short-lived objects, which reference counts free
use_token()  # Ray reads its token when it is imported, and some test modules import it
use_loopback()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Long files come first; the order within a file stays."""

    def rank(item: pytest.Item) -> int:
        return next((place for place, name in enumerate(FIRST) if name in item.nodeid), len(FIRST))

    items.sort(key=rank)


@pytest.fixture(scope="module", autouse=True)
def _old_objects_are_not_searched() -> None:
    """DeepSpeed collects garbage for each engine of ZeRO 3, which takes a second with all tests in memory."""
    gc.collect()
    gc.freeze()
