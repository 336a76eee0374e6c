"""For all tests: what must be so before anything is imported."""

from __future__ import annotations

import gc
import os
import re
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import settings

from orchestrator.run.local.local_cluster import use_loopback, use_token
from tests.durations import Recorder, file_of, recorded
from tests.effort import FIRST_CLUB, SERIES, VARIABLE, by_effort, is_selected, series_of
from tests.spare_files import SPARE_FILES, Claims, place_of

pytest_plugins = ["tests.checkpoint.support.store_urls", "tests.checkpoint.support.seaweed"]
TOOLS = re.compile("netlab:|chromium|firefox|promtool|seaweed|strace|miniupnpd", re.IGNORECASE)

settings.register_profile(
    "tests",
    deadline=None,  # no test asserts a time
    max_examples=by_effort(quick=50, usual=50, long=200),
)
settings.load_profile("tests")
gc.set_threshold(50_000, 20, 20)  # simulated worlds make many short-lived objects, which reference counts free
use_token()  # Ray reads its token when it is imported, and some test modules import it
use_loopback()


def _may_have_rest(path: Path) -> bool:
    return re.search(rb"mark\.(slow|system)|pytestmark", path.read_bytes()) is not None


def _may_have_first(path: Path) -> bool:
    is_all_rest = re.search(rb"^pytestmark = [^#\n]*mark\.(slow|system)\b", path.read_bytes(), re.MULTILINE)
    return not is_all_rest or path.match(file_of(FIRST_CLUB))


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """A tier does not import the files that have no test for it, which takes each process half a minute."""
    may_have_tests = {"first": _may_have_first, "rest": _may_have_rest}.get(os.environ.get(VARIABLE, ""))
    if may_have_tests is None or not collection_path.match("test_*.py"):
        return None
    return not may_have_tests(collection_path) or None


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--series", choices=SERIES, help="run only the tests of one series of scripts/test --rest")
    parser.addoption("--claims", type=Path, help="a new folder, through which two series share the spare files")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out the tests of other tiers and series. With several workers, the longest files come first."""
    effort = os.environ.get(VARIABLE, "usual")
    markers = {item: {mark.name for mark in item.iter_markers()} for item in items}
    for path in {item.path for item in items if is_selected("rest", item.nodeid, markers[item])}:
        if not _may_have_rest(path):
            raise pytest.UsageError(f"No tier would run some tests of {path}. Write their markers in that file.")
    for item in items:
        if "system" in markers[item] and not item.path.is_relative_to(Path(__file__).parent / "system"):
            raise pytest.UsageError(f"No series would run {item.nodeid}. System tests belong in tests/system/.")

    takes_spare_files = config.getoption("claims") is not None

    def runs(item: pytest.Item) -> bool:
        in_series = config.getoption("series") in (None, series_of(markers[item], item.fixturenames))
        is_spare = takes_spare_files and file_of(item.nodeid) in SPARE_FILES
        return (in_series or is_spare) and is_selected(effort, item.nodeid, markers[item])

    config.hook.pytest_deselected(items=[one for one in items if not runs(one)])
    items[:] = filter(runs, items)
    if takes_spare_files:
        items.sort(key=lambda item: place_of(item.nodeid))
    if hasattr(config, "workerinput"):  # alone, the order of the folders keeps the shared cluster from starting twice
        seconds = recorded(effort)
        items.sort(key=lambda item: -seconds.get(file_of(item.nodeid), 0))


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("claims") is not None:
        config.pluginmanager.register(Claims(config.getoption("claims")))
    if os.environ.get("TESSERA_RECORD") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder(os.environ.get(VARIABLE, "usual")))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Where all tools are meant to be installed, a test that is skipped for a missing one fails."""
    report = yield
    if report.skipped and os.environ.get("TESSERA_HAS_TOOLS") and TOOLS.search(reason := str(report.longrepr)):
        report.outcome = "failed"
        report.longrepr = f"This test is skipped for a missing tool: {reason}"
    return report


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
