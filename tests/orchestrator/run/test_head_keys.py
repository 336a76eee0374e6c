"""What a run has stored at Ray's head is deleted, but only once all its participants have ended. Ray is a mock."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import ray

from actors.participant.ray_head_store import RayHeadStore
from actors.participant.storage.state_dir import owner_folder
from actors.transport.security.identity import Owner, authority_id
from orchestrator.run.elastic import supervisor
from orchestrator.run.participants.launcher import LaunchedParticipant, end_participants
from orchestrator.run.preparation.continued_config import load_for
from tests.worlds.runtime.numpy_model import base_spec


class Head:
    def __init__(self):
        self.stored = set()

    def internal_kv_keys(self, prefix, namespace, timeout):
        return [key for key in self.stored if key.startswith(prefix)]

    def internal_kv_del(self, key, by_prefix, namespace, timeout):
        self.stored -= set(self.internal_kv_keys(key, namespace, timeout)) if by_prefix else {key}


def test_a_run_deletes_only_its_own_keys(tmp_path, monkeypatch):
    head = Head()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(ray._private.worker, "global_worker", SimpleNamespace(gcs_client=head))
    for name in ("DriverNote", "HeadProbe", "RayletProbe", "Holds", "Demand", "NodeMemory"):
        monkeypatch.setattr(supervisor, name, Mock())
    spec = base_spec(1, 1)
    Owner.load_or_create(owner_folder(spec.run_id))
    authority = authority_id((owner_folder(spec.run_id) / "ca.pem").read_bytes())
    others = {RayHeadStore(spec, "earlier")._key(3), b"banned-restart/bb"}
    head.stored = {RayHeadStore(spec, authority)._key(3), b"banned-restart/aa", *others}

    config = load_for("train", None, [f"run_id={spec.run_id}", "model.vocab_size=256"])
    one = supervisor.Supervisor(config, Mock(), [])
    one._newcomers = Mock()
    one.poll([Mock(answer=None, launched=Mock(actor=Mock(_actor_id=b"\xaa")))], None)
    one.clear_head()
    assert head.stored == others


@pytest.mark.parametrize(
    ("quick", "error", "is_confirmed"),
    [
        (False, None, True),
        (True, None, False),
        (False, ray.exceptions.GetTimeoutError(), False),
        (False, ray.exceptions.RayActorError(), False),
    ],
)
def test_an_end_counts_only_if_every_participant_has_confirmed_it(monkeypatch, quick, error, is_confirmed):
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray, "wait", Mock())
    monkeypatch.setattr(ray, "kill", Mock())
    monkeypatch.setattr(ray, "get", Mock(side_effect=error))
    assert end_participants([LaunchedParticipant(base_spec(1, 1), Mock())], quick=quick) is is_confirmed
