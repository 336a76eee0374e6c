"""A model in a folder needs nothing of the Hub."""

from __future__ import annotations

import pytest

from sharding.config import ModelConfig
from sharding.pretrained.access import check_access


@pytest.mark.parametrize("is_offline", [False, True])
def test_a_folder_is_not_taken_for_a_name_on_the_hub(tmp_path, monkeypatch, is_offline):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", is_offline)
    assert not check_access(ModelConfig(pretrained=str(tmp_path)))
