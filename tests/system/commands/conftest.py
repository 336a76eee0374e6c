"""Holds each test to the commands that its marker names, and plays a job of Slurm."""

from __future__ import annotations

import pytest

from benchmarks.testbed.cluster import mock_slurm_job
from tests.system.commands.ended import Ended


@pytest.fixture
def in_job(tmp_path, monkeypatch):
    for name, value in mock_slurm_job(tmp_path / "programs").items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def ended(tmp_path, forking):
    return Ended(tmp_path, forking | {"COLUMNS": "200"})


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    result = yield
    missing = set(item.get_closest_marker("commands").args) - item.funcargs["ended"].names
    assert not missing, f"The test names these commands, but they have not ended well in it: {sorted(missing)}"
    return result
