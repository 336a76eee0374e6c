"""For all tests: what must be so before anything is imported."""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import settings

from orchestrator.run.local.local_cluster import use_loopback, use_token
from tests.effort import VARIABLE, by_effort

pytest_plugins = ["tests.checkpoint.support.store_urls", "tests.checkpoint.support.seaweed"]

settings.register_profile(
    "tests",
    deadline=None,  # no test asserts a time
    max_examples=by_effort(quick=50, usual=50, long=200),
)
settings.load_profile("tests")
gc.set_threshold(50_000, 20, 20)  # simulated worlds make many short-lived objects, which reference counts free
use_token()  # Ray reads its token when it is imported, and some test modules import it
use_loopback()


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """`--rest` does not import the files without a long test, which takes each process half a minute."""
    is_rest = os.environ.get(VARIABLE) == "rest"
    return (is_rest and collection_path.match("test_*.py") and b"mark.long" not in collection_path.read_bytes()) or None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out what is marked `large` or `long`; `--rest` runs only `long`. Files marked `early` come first."""
    if by_effort(quick=True, usual=True, long=False):
        is_rest = os.environ.get(VARIABLE) == "rest"

        def runs(item: pytest.Item) -> bool:
            return bool(item.get_closest_marker("long")) == is_rest and not item.get_closest_marker("large")

        config.hook.pytest_deselected(items=[one for one in items if not runs(one)])
        items[:] = filter(runs, items)
    items.sort(key=lambda item: item.get_closest_marker("early") is None)


@pytest.fixture(scope="module", autouse=True)
def _old_objects_are_not_searched() -> None:
    """DeepSpeed collects garbage for each engine of ZeRO 3, which takes a second with all tests in memory."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def _own_quantized_weights(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep the quantised weights of tests out of the user's cache."""
    folder = str(tmp_path_factory.mktemp("assets"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_ASSETS_CACHE", folder)
        patch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", folder)
        yield


@pytest.fixture(scope="session", autouse=True)
def _machine_may_sleep(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep the runs of tests away from the power management of the machine."""
    folder = tmp_path_factory.mktemp("programs")
    for name in ("systemd-inhibit", "caffeinate", "powershell.exe"):
        (folder / name).write_text("#!/bin/sh\nexec cat\n")
        (folder / name).chmod(0o755)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(folder), prepend=os.pathsep)
        yield
