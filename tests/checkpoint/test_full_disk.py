"""Retention on a disk that has room for fewer checkpoints than the run wants to keep."""

import pytest

from checkpoint.catalog import checkpoint_ids
from checkpoint.config import CheckpointConfig
from checkpoint.format.names import CheckpointId
from checkpoint.retention import clean_up_run
from checkpoint.storage.store import Store
from tests.checkpoint.support.small_checkpoint import save


@pytest.mark.parametrize(("room", "spared", "wanted"), [(9, 0, [5, 4, 3]), (3, 0, [5, 4]), (2, 0, [5]), (3, 1, [5, 1])])
def test_a_run_keeps_fewer_checkpoints_so_that_the_next_one_fits(tmp_path, monkeypatch, room, spared, wanted):
    store = Store.open(str(tmp_path))
    rules = CheckpointConfig(spared=[CheckpointId(0, spared).folder])
    size = 2 * save(store, CheckpointId(0, 1)).tensor_bytes
    monkeypatch.setattr(Store, "free_bytes", lambda self: size * (room - len(checkpoint_ids(self))))
    for commit in range(2, 6):
        assert store.free_bytes()
        save(store, CheckpointId(0, commit))
        clean_up_run(store, rules, "a-run", 0.0, (), sorted(checkpoint_ids(store)))
    assert [id.commit for id in checkpoint_ids(store)] == wanted
