"""Whoever waits for a participant to end gives it the time that its stage's size needs for the last save."""

from __future__ import annotations

import asyncio
import json
import socket
import threading
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
import ray

from actors.participant.storage.participant_folder import ParticipantFolder
from orchestrator.club.folder import start
from orchestrator.config.run_config import ConfigError
from orchestrator.config.validation import validated
from orchestrator.run.ending.stopping import last_checkpoint_limit_s
from orchestrator.run.local import local_cluster
from orchestrator.tickets.joining.clock import Clock
from tessera import child_process, worker
from tessera.callbacks import CallbackList
from tests.actors.interface.test_spec import MODEL, spec

LARGE = {"hidden_size": 8192, "intermediate_size": 32768, "num_layers": 4}
"""Two billion parameters in each of two stages."""


class VirtualClock(Clock):
    now = 0.0

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += 10 * seconds


@pytest.mark.parametrize(
    ("sizes", "ends_at", "is_awaited"), [(LARGE, 600, True), (LARGE, 3600, False), ({}, 600, False)]
)
@pytest.mark.parametrize("command", ["take over", "end"])
def test_a_later_command_waits_for_the_snapshot_of_a_large_stage(tmp_path, command, sizes, ends_at, is_awaited):
    folder = tmp_path / "ann"
    used = ParticipantFolder(spec(folder=str(folder / "ann"), model=replace(MODEL, **sizes)))
    asyncio.run(used.open(new_run=False))
    clock = VirtualClock()

    def runs(path):
        return SimpleNamespace(sentence="It runs.") if clock.now < ends_at else None

    with (
        mock.patch.multiple(start, is_locked=runs, running_join=runs),
        nullcontext() if is_awaited else pytest.raises(ConfigError, match=r"(?i)end it"),
    ):
        start.end_command(folder, clock) if command == "end" else start.take_over_folder(folder, print, clock)
    assert (clock.now >= ends_at) == is_awaited


@pytest.mark.parametrize(("named", "waited"), [([700.0, 3000.0], 3000), ([5.0], 600)])
def test_a_cluster_without_a_driver_waits_as_long_as_its_participants_say(monkeypatch, named, waited):
    clock = VirtualClock()
    actors = {str(one): SimpleNamespace(shut_down=mock.Mock(**{"remote.return_value": one})) for one in named}
    listed = [{"name": name, "namespace": "tessera"} for name in actors]
    monkeypatch.setattr(local_cluster, "time", clock)
    monkeypatch.setattr(ray.util, "list_named_actors", lambda all_namespaces: listed)
    monkeypatch.setattr(ray, "get_actor", lambda name, namespace: actors[name])
    monkeypatch.setattr(ray, "get", lambda call, timeout: call)
    terminated = threading.Event()
    terminated.set()
    local_cluster._wait_for_participants(terminated)
    assert clock.now == pytest.approx(waited, abs=10)


def test_a_call_does_not_kill_its_process_while_that_may_write_the_last_checkpoint(tmp_path, monkeypatch):
    config = validated({"model.vocab_size": 256, **{f"model.{key}": value for key, value in LARGE.items()}})
    limit_s = last_checkpoint_limit_s(config)
    assert limit_s > 10 * child_process.END_S
    monkeypatch.setattr(child_process, "time", VirtualClock())
    ours, theirs = socket.socketpair()
    with ours, theirs:
        with mock.patch.object(worker.threading, "Thread"):
            caller = worker.Caller(theirs, in_lockstep=False)
        caller.watcher.watch(config, tmp_path, mock.Mock())
        caller.watcher.trains = True
        child = child_process._Child(mock.Mock(), ours, CallbackList())
        child._stop()
        caller._stop()
        child._take(json.loads(caller._waiting.get_nowait()))
    assert child._deadline == limit_s + child_process.END_S
