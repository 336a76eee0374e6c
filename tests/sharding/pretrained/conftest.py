"""A Hub on this machine, for the tests whose fixture `saved` is a model's folder."""

from __future__ import annotations

import pytest
from huggingface_hub import constants

from benchmarks.testbed.hub import serving


@pytest.fixture
def server(saved, tmp_path, monkeypatch):
    with serving(saved) as hub:
        monkeypatch.setattr(constants, "ENDPOINT", hub.url)
        monkeypatch.setattr(
            constants, "HUGGINGFACE_CO_URL_TEMPLATE", hub.url + "/{repo_id}/resolve/{revision}/{filename}"
        )
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        yield hub
