from __future__ import annotations

import contextlib

import pytest

from tests.orchestrator.open_run.public_page.open_run import OpenRun


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with contextlib.closing(OpenRun(tmp_path)) as made:
        yield made
