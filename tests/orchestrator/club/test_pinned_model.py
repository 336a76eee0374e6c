"""A club stays with the commit of the Hub's model that it has begun with."""

from __future__ import annotations

import json

import pytest

from benchmarks.testbed import hub
from orchestrator.club.host_config import loaded_for_host
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from tests.sharding.pretrained.conftest import server  # noqa: F401 (a fixture)

pytestmark = [pytest.mark.connected, pytest.mark.slow]
FROM_THE_HUB = (f"model.pretrained={hub.NAME}", "train.steps=8")


@pytest.fixture
def saved(finished):
    return finished.folders["Olga"] / "model"


def loaded(defaults):
    return load("club.yaml", FROM_THE_HUB, defaults=defaults)


def test_a_host_starts_again_after_the_newest_commit_has_become_unreadable(finished, server, monkeypatch):  # noqa: F811
    begun, _ = finished.gather(*FROM_THE_HUB, continues=True)
    assert begun.model.revision == hub.COMMIT
    settings = json.loads(server.files.pop("config.json"))
    changes = [None, {"model_type": "unheard_of"}, {"quantization_config": {"quant_method": "awq"}}]
    for number, change in enumerate(changes):
        monkeypatch.setattr(hub, "COMMIT", f"d{number}" * 20)
        if change is not None:
            server.files["config.json"] = json.dumps(settings | change).encode()
            server.hashes["config.json"] = f"e{number}" * 32
        with pytest.raises(ConfigError):
            loaded({})
        assert loaded_for_host(loaded).model.revision == begun.model.revision
    assert finished.start_host(*FROM_THE_HUB).model == begun.model
