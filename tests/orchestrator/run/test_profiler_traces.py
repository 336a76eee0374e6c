"""The driver fetches traces from folders that it cannot see, and says which are missing."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import ray

from actors.shards import trace_files
from actors.shards.trace_files import TraceFiles, trace_name
from orchestrator.config.loading import load
from orchestrator.run.features import profiler_traces
from orchestrator.run.features.feature import DriverContext
from tests.orchestrator.telemetry import runs


def participant(folder, name, ranks, *, is_dead=False):
    files = TraceFiles(str(folder / name))
    files.folder.mkdir(parents=True)
    for rank in range(ranks):
        (files.folder / trace_name(2, name, 0, rank)).write_text(f"the trace of {name}, rank {rank}")

    def names():
        if is_dead:
            raise ray.exceptions.RayActorError
        return files.names()

    methods = {"traces": names, "read_trace": files.read, "delete_trace": files.delete}
    actor = SimpleNamespace(**{key: SimpleNamespace(remote=method) for key, method in methods.items()})
    return SimpleNamespace(spec=SimpleNamespace(name=name, local=SimpleNamespace(world_size=ranks)), actor=actor)


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that commits two steps, and returns what the user is told."""
    monkeypatch.setattr(
        profiler_traces, "ray", SimpleNamespace(get=lambda value, **_: value, exceptions=ray.exceptions)
    )
    monkeypatch.setattr(trace_files, "CHUNK_BYTES", 4)

    def run(steps, *participants):
        said = []
        config = load(None, ["train.steps=2", f"telemetry.profile_steps={steps}"])
        telemetry = SimpleNamespace(report=lambda event: said.append(event.sentence))
        context = DriverContext(config, tmp_path / "report", telemetry, said.append, list(participants))
        feature = profiler_traces.ProfilerTraces(context)
        feature.begin(config, None)
        for record in runs.commits(2, []):
            feature.commit(replace(record, counted={one.spec.name: [0] for one in participants}))
        feature.finish()
        feature.close()
        return said

    return run


def test_the_traces_of_the_last_step_move_from_all_ranks_into_the_reports_folder(train, tmp_path):
    stored, last = train([2], participant(tmp_path, "ada", 2), participant(tmp_path, "ben", 1))
    assert "step 2" in stored and "(3)" in stored and last.endswith("report/traces")
    assert {path.parent for path in tmp_path.rglob("*.gz")} == {tmp_path / "report/traces"}
    assert (tmp_path / "report/traces" / trace_name(2, "ada", 0, 1)).read_text() == "the trace of ada, rank 1"


def test_a_dead_participant_and_a_step_outside_the_run_are_named(train, tmp_path):
    outside, missing, _ = train([2, 7], participant(tmp_path, "ada", 1, is_dead=True), participant(tmp_path, "ben", 1))
    assert "has 7" in outside and "missing from ada:" in missing
    assert [path.name for path in (tmp_path / "report/traces").iterdir()] == [trace_name(2, "ben", 0, 0)]
