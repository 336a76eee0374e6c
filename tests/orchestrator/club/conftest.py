from __future__ import annotations

import pytest

from tests.orchestrator.club.homes import Homes
from tests.orchestrator.club.labs import Labs
from tests.orchestrator.club.login_nodes import LoginNodes
from tests.releases.clubs import unpack_club
from tests.releases.labs import APPROVED, TRAINING


@pytest.fixture
def finished(tmp_path, monkeypatch):
    """The club of three that a release has left after its first training."""
    return Homes(unpack_club("finished", tmp_path), monkeypatch)


@pytest.fixture
def under_way(tmp_path, monkeypatch):
    """The same club in the middle of that training."""
    return Homes(unpack_club("training", tmp_path), monkeypatch)


@pytest.fixture
def labs(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("TESSERA_JOINED_RUN", "")  # `join` sets it
    return Labs(tmp_path, monkeypatch, capsys)


@pytest.fixture
def trained(tmp_path, monkeypatch, capsys):
    return LoginNodes(TRAINING, tmp_path, monkeypatch, capsys)


@pytest.fixture
def approved(tmp_path, monkeypatch, capsys):
    return LoginNodes(APPROVED, tmp_path, monkeypatch, capsys)
