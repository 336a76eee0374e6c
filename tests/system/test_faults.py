"""Faults of every kind and a join in one real run. tests/integration covers all combinations."""

from __future__ import annotations

import pytest

from actors.interface.fault_schedule import parse
from benchmarks.fault_grid import find_cell_problems
from benchmarks.testbed.verify import find_problems, relative_error
from tests.system.conftest import HANGS_S, Cluster
from tests.system.runs import EXACT, event_fields

pytestmark = pytest.mark.system

STEPS = 35
FAULTS = [
    "kill stage-1/0 mesh at step 3 forward",
    "kill stage-1/1 shard at step 7 averaging",
    "kill leader at step 11 prepared",
    "freeze stage-0/1 20s at step 15 decided",
    "partition stage-1/2 20s at step 16 forward",
    "kill driver at step 32",
]
"""A step takes two seconds, so each victim recovers before the next one is hit. The faults of 20 s end long before
the run."""
UNLIKE = "local.overrides=[{who: stage-1/0, zero_stage: 3, data_parallel: 2}, {who: stage-1/1, tensor_parallel: 2}]"
"""The three replicas of a stage have three layouts, so each that was killed gets its state from other ones."""


def test_faults_a_join_and_a_lost_driver_do_not_change_the_losses(cluster: Cluster) -> None:
    """With signals to real processes and blocked links. Participants finish the report after the driver is killed."""
    bench = cluster.bench
    settings = [*EXACT, "layout.stages=2", "emulate.tokens_per_s=130", f"train.steps={STEPS}"]
    reference = cluster.reference(*settings, run_id="faults-plain")
    schedule = [f"faults=[{', '.join(FAULTS)}]", "churn=[join x1 at step 1]"]
    running = bench.start("simulate", [*settings, "layout.replicas=3", UNLIKE, *schedule], "faults")
    output, _ = running.communicate(timeout=HANGS_S)
    report = bench.wait_for_report("faults", HANGS_S, output)
    assert find_cell_problems(report, reference, STEPS) == []
    happened = {fields["fault"] for fields in event_fields(report, "fault")}
    assert happened == {str(parse(fault)) for fault in FAULTS}
    kinds = {event["kind"] for event in report["events"]}
    assert {"restart", "shards", "donates", "view", "dead", "assigned", "serves"} <= kinds, (
        "the report has events of all kinds"
    )
    assert len({name for step in report["steps"] for name in step["hashes"]}) == 7, "the newcomer computes too"
    assert bench.count_orphans() == 0


def test_adamw_with_clipping_and_emulated_links_equals_the_reference(cluster: Cluster) -> None:
    """A scheduled fault that does not happen fails the run."""
    layout = ["layout.stages=2", "layout.replicas=2"]  # tensors between stages are compressed, also in the reference
    settings = ["optimizer.name=adamw", "optimizer.lr=0.001", "optimizer.max_grad_norm=1", "train.steps=8", *layout]
    plain = cluster.reference(*settings, run_id="adamw")
    shaped = ["emulate.up_mbps=80", "emulate.down_mbps=80", "emulate.delay_ms=10", "emulate.jitter_ms=5"]
    never = "faults=[kill stage-0/0 at second 5000]"
    code, output = cluster.run("simulate", *settings, *shaped, never, run_id="adamw")
    assert code == 1
    assert "faults that never happened: `kill stage-0/0 at second 5000`" in " ".join(output.split())
    report = cluster.report("adamw")
    assert report["totals"]["outcome"] == "failed"
    assert [text for text in find_problems(report, plain, 8, 4) if "never happened" not in text] == []
    assert any(step["clip_factor"] < 1 for step in report["steps"]), "some gradients were clipped"
    assert [point["step"] for point in report["validation"]] == [point["step"] for point in plain["validation"]]
    ours, theirs = ({"steps": one["validation"]} for one in (report, plain))
    assert relative_error(ours, theirs) < 1e-5
    assert all(step["tokens"] == known["tokens"] for step, known in zip(report["steps"], plain["steps"], strict=True))
    assert len(report["participants"]) == 4
    assert report["max_model_share"] < 0.6
    assert all(step["averaging_bytes"] > 0 and step["boundary_bytes"] > 0 for step in report["steps"])
