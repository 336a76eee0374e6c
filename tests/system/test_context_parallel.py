"""Two stages through Ray, of which one divides its rows' tokens and the other its microbatches' rows."""

from __future__ import annotations

import pytest

from benchmarks.fault_grid import find_cell_problems
from tests.system.conftest import HANGS_S
from tests.system.runs import EXACT

pytestmark = pytest.mark.system
STEPS = 6


@pytest.mark.parametrize("is_direct", [True, False], ids=["direct links", "MeshActor"])
def test_context_parallel_ranks_beside_another_split_train_as_the_reference(cluster, is_direct):
    settings = [*EXACT, "layout.stages=2", "train.seq_len=31", "train.validate_every=3", f"train.steps={STEPS}"]
    run_id = "direct" if is_direct else "relayed"
    reference = cluster.reference(*settings, run_id=f"{run_id}-plain")
    first, last = ("context", "data") if is_direct else ("data", "context")
    splits = f"[{{who: stage-0, {first}_parallel: 2}}, {{who: stage-1, {last}_parallel: 2}}]"
    layout = ["layout.replicas=1", f"local.overrides={splits}", f"mesh.direct_links={str(is_direct).lower()}"]
    output, _ = cluster.bench.start("simulate", [*settings, *layout], run_id).communicate(timeout=HANGS_S)
    report = cluster.bench.wait_for_report(run_id, HANGS_S, output)
    assert find_cell_problems(report, reference, STEPS) == [], output
    assert bool(report["steps"][-1].get("direct_bytes")) == is_direct
