"""What the processes of a newcomer import, since that is most of the time until it works."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace
from unittest import mock

import pytest
from ray import cloudpickle

from orchestrator.config.loading import load
from orchestrator.run.participants import launcher
from orchestrator.run.participants.report import ReportOpener

pytestmark = pytest.mark.slow
NODE = "a" * 56


def imported(program, given):
    """Return the modules of a new process that has run a program on the bytes `given`."""
    whole = f"import pickle, sys; given = sys.stdin.buffer.read(); {program}; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", whole], input=given, capture_output=True, check=True)
    return set(done.stdout.decode().split())


@pytest.fixture(scope="module")
def arguments():
    """Those with which the driver creates a newcomer's MeshActor."""
    config = load(None, ["run_id=a", "layout.max_model_share=1.0", "model.vocab_size=256"])
    spec = replace(launcher.newcomer_spec(config, ReportOpener(config, "train", "report"), 1), node=NODE)
    with mock.patch.object(launcher, "MeshActor") as actor:
        launcher.create_participant(spec, "reservation")
    return actor.options.return_value.remote.call_args.args


def test_the_shards_start_before_the_mesh_actor_imports_anything_large(arguments):
    modules = imported("import actors.participant.mesh_actor; pickle.loads(given)", cloudpickle.dumps(arguments))
    assert "actors.shards.shard_actor" in modules
    assert not {"numpy", "pydantic", "cryptography", "actors.steps", "sharding.config"} & modules


def test_no_process_imports_the_report_while_the_driver_lives(arguments):
    packed, _ = arguments
    assert "orchestrator.telemetry" not in imported("pickle.loads(given)", packed.data)
    assert packed.unpack().sink.opener.folder == "report"


def test_a_shard_imports_nothing_of_the_driver(arguments):
    packed, _ = arguments
    given = cloudpickle.dumps(packed.unpack().serving(0).for_shards())
    assert "orchestrator" not in imported("pickle.loads(given)", given)
