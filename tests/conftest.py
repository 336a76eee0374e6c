"""For all tests: what must be so before anything is imported."""

from __future__ import annotations

import atexit
import gc
import os
import re
from collections.abc import Generator, Iterator

import pytest
from hypothesis import settings

from actors.transport.connections import proxy
from orchestrator.__main__ import skip_last_collection
from orchestrator.run.ending.interrupts import INTERRUPTED
from orchestrator.run.ending.own_process import NO_AUTO_CONNECT, WARNED
from orchestrator.run.local.ray_privacy import use_loopback, use_token
from tests.effort import by_effort
from tests.selection.plugins import Deadline, Slice

pytest_plugins = ["tests.checkpoint.support.store_urls", "tests.checkpoint.support.seaweed"]
TOOLS = re.compile(
    "netlab:|slurm:|proxy:|hollow card:|chromium|firefox|promtool|seaweed|strace|miniupnpd", re.IGNORECASE
)

atexit.register(skip_last_collection)
settings.register_profile(
    "tests",
    deadline=None,  # no test asserts a time
    max_examples=by_effort(quick=50, usual=50, long=200),
)
settings.load_profile("tests")
gc.set_threshold(50_000, 20, 20)  # simulated worlds make many short-lived objects, which reference counts free
os.environ.update(NO_AUTO_CONNECT)
use_token()  # Ray reads its token when it is imported, and some test modules import it
use_loopback()
for _name in (*proxy.VARIABLES, "NO_PROXY"):  # the addresses of tests must not reach a developer's proxy
    os.environ.pop(_name, None)
    os.environ.pop(_name.lower(), None)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--slice", metavar="N/COUNT", help="run only this part of the files")
    parser.addoption("--until", type=float, metavar="UNIX_TIME", help="run touched tests first, and none after this")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("slice") is not None:
        config.pluginmanager.register(Slice(config.getoption("slice")))
    if config.getoption("until") is not None:
        config.pluginmanager.register(Deadline(config.rootpath, config.getoption("until")))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave further seeds and sizes to `--long`. A file's shared cluster starts last, so that it does not idle."""
    if by_effort(quick=True, usual=True, long=False):
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("large")])
        items[:] = [item for item in items if not item.get_closest_marker("large")]
    items.sort(key=lambda item: (item.path, bool(item.get_closest_marker("system")) and "cluster" in item.fixturenames))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Where all tools are meant to be installed, a test that is skipped for a missing one fails."""
    report = yield
    if report.skipped and os.environ.get("TESSERA_HAS_TOOLS") and TOOLS.search(reason := str(report.longrepr)):
        report.outcome = "failed"
        report.longrepr = f"This test is skipped for a missing tool: {reason}"
    return report


@pytest.fixture(autouse=True)
def _nobody_has_interrupted() -> None:
    """A signal sets these for the rest of a process, so one test's Ctrl+C would reach all later ones."""
    INTERRUPTED.clear()
    WARNED.clear()


@pytest.fixture(autouse=True)
def _no_page_is_held() -> None:
    """A member's page leaves its socket to the process's next page. A restored environment would name a closed one."""
    os.environ.pop("TESSERA_PAGE_SOCKET", None)


@pytest.fixture(autouse=True)
def _no_part_is_allowed() -> None:
    """A config that names a part of its folder allows it for the rest of a process."""
    os.environ.pop("TESSERA_PROJECT_PARTS", None)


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
