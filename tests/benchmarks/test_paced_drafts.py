"""The paced stages of `bench serve`, in virtual time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.inference.serving.requests import Request
from benchmarks.serve.paced_drafts import PacedStages, Recorded
from sharding.generation.drafting import load_draft_model
from sharding.local_config import LocalConfig
from tests.orchestrator.artifacts.export.runs import greedy, loaded
from tests.sharding.pretrained.models import save_model

pytestmark = pytest.mark.slow


def test_right_drafts_save_trips_and_wrong_ones_save_nothing(tmp_path):
    folder = save_model(tmp_path, "smollm2")
    small = load_draft_model(folder, LocalConfig(device="cpu"))
    prompt = [5, 9, 2]
    own = greedy(loaded(folder), prompt, 24)

    def seconds(answer, max_drafts):
        stages = PacedStages(replace(small.spec.model, num_layers=4), small, 4, 0.025)
        return stages.seconds([Recorded(Request(tuple(prompt), 24), tuple(answer))], max_drafts)

    plain_s = seconds(own, 0)
    assert 24 * 0.1 < plain_s < 24 * 0.13, "each token passes four links"
    assert seconds(own, 8) < plain_s / 2
    assert seconds(range(100, 124), 8) >= plain_s
