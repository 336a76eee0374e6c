"""Runs resume from checkpoints, with the same layout and others, and each process reads only the files it needs."""

from __future__ import annotations

import json
import re
import shutil
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from benchmarks.testbed.verify import relative_error
from checkpoint.catalog import newest_good
from checkpoint.format.part_index import PartIndex
from checkpoint.load import load_index
from checkpoint.storage.store import Store
from sharding.train_config import TrainConfig
from tests.effort import by_effort
from tests.system.conftest import HANGS_S, Cluster
from tests.system.runs import EXACT, event_fields, good

pytestmark = pytest.mark.system

SETTINGS = [*EXACT, "train.local_snapshot_interval=0", "train.validate_every=0"]


def losses(report: dict[str, Any]) -> dict[int, float]:
    """Step -> loss."""
    return {step["step"]: step["loss"] for step in report["steps"]}


def after(report: dict[str, Any], commit: int) -> dict[str, Any]:
    """A report's steps from a commit on."""
    return {"steps": [step for step in report["steps"] if step["step"] >= commit]}


FILE = re.compile(r"t\d{4}-c\d{10}/stage-\d{4}/p\d.*")


def opened(folder: Path) -> list[set[str]]:
    """Return the data files that each process has opened, and clear the logs."""
    found = []
    for log in folder.glob("opened-by-*"):
        found.append({match[0] for line in log.read_text().splitlines() if (match := FILE.search(line))})
        log.unlink()
    return [mine for mine in found if mine]


def without_driver(found: list[set[str]], commit: int) -> list[set[str]]:
    """Leave out the driver, which reads all files of the last checkpoint once to verify them, and no others."""
    (driver,) = [mine for mine in found if len({path.split("/")[1] for path in mine}) > 1]
    assert all(f"c{commit:010}/" in path for path in driver)
    return [mine for mine in found if mine is not driver]


def assert_own_stage_only(found: list[set[str]]) -> None:
    """Check that each process has opened files of its own stage only."""
    stages = [{path.split("/")[1] for path in mine} for mine in found]
    assert all(len(mine) == 1 for mine in stages), found
    assert set().union(*stages) == {"stage-0000", "stage-0001"}


def test_a_resumed_run_equals_an_uninterrupted_one_bit_for_bit(cluster: Cluster, tmp_path: Path) -> None:
    """If the newest checkpoint is damaged, the run resumes from the one before. The codec has a state, too."""
    bench = cluster.bench
    settings = [*SETTINGS, "layout.stages=2", "layout.replicas=1", "train.steps=16", "codec.name=transform"]
    store, eight = tmp_path / "watched", tmp_path / "eight" / "watched"
    saving = [f"checkpoint.url={store}", "checkpoint.interval=4", "checkpoint.keep_last=20"]
    saving += ["emulate.tokens_per_s=500"]  # a checkpoint is skipped while the one before it is being written
    whole = bench.run("simulate", [*settings, *saving], "sixteen-whole", HANGS_S)
    assert whole["totals"]["outcome"] == "finished"
    assert good(store) == [f"t0000-c{commit:010}" for commit in (16, 12, 8, 4)]
    assert_own_stage_only(without_driver(opened(tmp_path), 16))
    for commit in (4, 8):
        shutil.copytree(store / f"t0000-c{commit:010}", eight / f"t0000-c{commit:010}")
    again = [*settings, f"checkpoint.resume={eight}"]
    damage(next((eight / "t0000-c0000000008" / "stage-0001").glob("*.distcp")))
    before = bench.run("simulate", again, "sixteen-before", HANGS_S)
    assert_own_stage_only(opened(eight.parent))
    assert before["totals"]["outcome"] == "finished", before["totals"]["failure"]
    assert losses(before) == losses(after(whole, 4))
    assert sorted(before["steps"][-1]["hashes"].values()) == sorted(whole["steps"][-1]["hashes"].values())
    reasons = {fields.get("checkpoint"): fields.get("reason") for fields in event_fields(before, "checkpoint")}
    assert ".distcp" in str(reasons["t0000-c0000000008"])
    assert bench.count_orphans() == 0


def damage(path: Path) -> None:
    """Flip one bit in a file."""
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


LAYOUTS = [
    [
        "layout.stages=2",
        "layout.replicas=2",
        "local.zero_stage=0",
        "local.overrides=[{who: stage-0/1, zero_stage: 3, data_parallel: 2}, "
        "{who: stage-1/0, zero_stage: 2, tensor_parallel: 2}]",
    ],
    ["layout.stages=4", "layout.replicas=1", "local.zero_stage=2"],
    ["layout.stages=2", "layout.replicas=1", "local.zero_stage=3", "local.data_parallel=2"],
][: by_effort(quick=2, usual=2, long=3)]
"""Each run resumes the previous one, with other numbers of stages, replicas and devices, and another ZeRO stage. In the
first one, replicas of one stage are unlike."""


def test_a_run_can_resume_with_another_layout(cluster: Cluster, tmp_path: Path) -> None:
    """With momentum, so that the optimizer's state matters."""
    bench = cluster.bench
    store = tmp_path / "watched"
    settings = [*SETTINGS, "optimizer.momentum=0.9", f"checkpoint.url={store}"]
    ends = [4 * (number + 1) for number in range(len(LAYOUTS))]
    whole = cluster.reference(*settings, f"train.steps={ends[-1]}", run_id="wander-whole")
    for number, (begin, end) in enumerate(pairwise([0, *ends])):
        resume = [f"checkpoint.resume={store}"] if number else []
        held = holders(store, bench.folder / "wander-0") if number == 1 else []
        opened(tmp_path)
        layout = [*LAYOUTS[number], f"train.steps={end}"]
        report = bench.run("simulate", [*settings, *layout, *resume], f"wander-{number}", HANGS_S)
        assert report["totals"]["outcome"] == "finished", report["totals"]["failure"]
        assert [step["step"] for step in report["steps"]] == list(range(begin, end))
        assert relative_error(report, {"steps": whole["steps"][begin:end]}) < 1e-5, LAYOUTS[number]
        assert relative_error(report, {"steps": whole["steps"][begin:end]}, "grad_norm") < 1e-5, LAYOUTS[number]
        if number == 1:
            newest = f"c{begin:010}/"  # not the one that the run writes
            read = [{path for path in mine if newest in path and path.endswith(".distcp")} for mine in opened(tmp_path)]
            read = [mine for mine in read if mine]  # the driver reads only what the run writes
            assert sorted(map(sorted, read)) == sorted(map(sorted, held)), "exactly the files of the stage"
    assert len(good(store)) == len(LAYOUTS)
    assert bench.count_orphans() == 0


def holders(store: Path, run: Path) -> list[set[str]]:
    """Return, for each of four stages, the data files of the newest checkpoint that hold its tensors."""
    from orchestrator.config.loading import load
    from sharding.engine.engine import StageEngine
    from sharding.engine.spec import EngineSpec
    from sharding.plan.partition import partition

    model = json.loads((run / "report.json").read_text())["config"]["model"]
    config = load(None, [*SETTINGS, f"model.vocab_size={model['vocab_size']}"])
    manifest, _ = newest_good(Store.open(str(store)))
    indexes: list[PartIndex] = [
        load_index(Store.open(str(store)), manifest.id, stage.stage, receipt)
        for stage in manifest.stages
        for receipt in stage.parts
    ]
    found = []
    for stage in partition(config.model, 4):
        engine = StageEngine(
            EngineSpec(
                model=config.model,
                stage=stage,
                optimizer=config.optimizer,
                train=TrainConfig(seed=0, steps=1, num_microbatches=1),
            )
        )
        names = {one.name for one in engine.state_inventory()}
        found.append(
            {
                f"{manifest.id.stage(index.stage)}/{index.file_name(e.file)}"
                for index in indexes
                for e in index.entries
                if e.slice.name in names
            }
        )
    return found
