from __future__ import annotations

import pytest

from tests.orchestrator.hosting.homes import Homes
from tests.releases.clubs import unpack_club


@pytest.fixture
def finished(tmp_path, monkeypatch):
    """The club of three that a release has left after its first training."""
    return Homes(unpack_club("finished", tmp_path), monkeypatch)


@pytest.fixture
def under_way(tmp_path, monkeypatch):
    """The same club in the middle of that training."""
    return Homes(unpack_club("training", tmp_path), monkeypatch)
