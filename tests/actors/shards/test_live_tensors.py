"""A state that is being written while the engine is about to change."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from actors.shards.storage import live_tensors
from actors.shards.storage.live_tensors import LiveTensors


@pytest.mark.parametrize(("patience_s", "reads", "most_copied"), [(60, True, 1), (60, False, 4), (0, False, 4)])
def test_an_update_waits_for_a_reader_that_advances_and_copies_the_rest(patience_s, reads, most_copied, monkeypatch):
    monkeypatch.setattr(live_tensors, "COPIED_AT_ONCE", 4)
    monkeypatch.setattr(live_tensors, "STALLED_S", 60 if reads else 0.001)
    state, lock, readers = torch.arange(4.0), threading.Lock(), []

    def live():
        for one in enumerate(state.split(1)):
            readers.append(threading.current_thread())
            yield one

    tensors = LiveTensors(live(), lock, state.nbytes)
    with ThreadPoolExecutor(1) as writer:
        with lock:
            writing = writer.submit(list, tensors) if reads else None
            tensors.detach(patience_s)
            state.zero_()
        assert [float(values) for _, values in (writing.result() if writing else tensors)] == [0, 1, 2, 3]
    assert readers.count(threading.current_thread()) <= most_copied
