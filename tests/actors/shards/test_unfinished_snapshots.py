"""On a file system such as NFS, a snapshot has a temporary name while it is written."""

from __future__ import annotations

import threading
from types import SimpleNamespace

from actors.shards.storage.state_saver import StateSaver, snapshot_folder, states_folder
from checkpoint.storage import atomic_file
from tests.actors.interface.test_spec import spec


def test_new_shards_delete_the_snapshot_that_the_last_ones_were_writing_and_nothing_else(tmp_path, monkeypatch):
    monkeypatch.setattr(atomic_file, "_open_without_name", lambda folder: None)
    participant = spec(folder=str(tmp_path))
    snapshots = snapshot_folder(participant)
    snapshots.save(0, 1, lambda file: file.write(b"whole"))
    killed = snapshots.saving(0, 2)
    killed.__enter__()
    assert len(list(states_folder(participant).iterdir())) == 2

    def replace_shards(file):
        StateSaver(participant, SimpleNamespace(own_state=None), threading.Lock(), 0)

    stored = snapshots.save_round((0, 3), (0, 1), replace_shards)  # the control process writes these, and lives on
    assert set(states_folder(participant).iterdir()) == {snapshots.path(0, 1), stored}
