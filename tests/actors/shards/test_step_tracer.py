"""Which work of a rank is in which trace of torch.profiler."""

import gzip
import json
from types import SimpleNamespace

import pytest
import torch

from actors.shards.step_tracer import StepTracer
from actors.shards.trace_files import TraceFiles

pytestmark = pytest.mark.slow


def traced(folder, steps, work):
    """Return file -> its labels, after work such as `f0 u0`: a forward pass and the update of the first step."""
    spec = SimpleNamespace(profile_steps=steps, folder=str(folder), name="ada", stage=SimpleNamespace(index=1))
    tracer = StepTracer(spec, rank=3)
    for label in work.split():
        with tracer.during(int(label[1:]), label, ends_step=label[0] == "u"):
            torch.ones(2, 2) @ torch.ones(2, 2)
    files = TraceFiles(str(folder))
    found = {}
    for name in files.names():
        events = json.loads(gzip.decompress(files.read(name, 0)))["traceEvents"]
        labels = [event for event in events if event.get("cat") == "user_annotation"]
        found[name.partition(".")[0]] = " ".join(event["name"] for event in sorted(labels, key=lambda one: one["ts"]))
    return found


@pytest.mark.parametrize(
    ("work", "second", "third"),
    [
        ("f0 u0 f1 b1 u1 f2 u2 f3 u3", "f1 b1 u1", "f2 u2"),
        ("f0 f1 b0 u0 b1 f2 u1 u2", "f1 b0 u0 b1", "f2 u1 u2"),
        ("f1 u1 f2 f0 u0 f1 u1 f2 u2", "f1 u1", "f2"),
    ],
    ids=["exact steps", "steps that overlap", "a rollback"],
)
def test_each_chosen_step_has_one_trace(tmp_path, work, second, third):
    assert traced(tmp_path, (2, 3), work) == {"step-2-stage-1-ada-rank-3": second, "step-3-stage-1-ada-rank-3": third}


def test_a_trace_that_cannot_be_written_does_not_end_the_training(tmp_path, caplog):
    (tmp_path / "traces").write_text("a file is in the way")
    assert traced(tmp_path, (1,), "f0 u0 f1 u1") == {}
    assert "The trace of step 1 cannot be written" in caplog.text
