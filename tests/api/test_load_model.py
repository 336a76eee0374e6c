"""`tessera.load_model` loads a checkpoint into the calling process."""

from __future__ import annotations

import pytest

import tessera
from sharding.model.sampling import GREEDY
from tests.releases.conftest import copy_release

pytestmark = pytest.mark.slow


def test_the_model_streams_what_generate_returns(tmp_path):
    store = copy_release("ef80db7c", tmp_path) / "checkpoints"
    pieces = list(tessera.load_model(store).stream("The", max_tokens=8, sampling=GREEDY))
    assert len(pieces) > 1
    assert "".join(pieces) == tessera.generate(store, "The", max_tokens=8, temperature=0)


def test_a_folder_without_checkpoints_is_a_checkpoint_error(tmp_path):
    with pytest.raises(tessera.CheckpointError, match="checkpoint"):
        tessera.load_model(tmp_path)
