"""What `open_3b.yaml` asks of its machines: `scripts/bench open --only real-size`.

Peaks are measured at two widths (`narrow_stage.py`), extended along a line to the real one, and compared with what the
product states at all three. The daily writes are the plan's, corrected by the measured sizes of the files.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from actors.open_run.holder import holder_memory
from actors.open_run.home_fit import home_memory, open_stages_by_size
from actors.open_run.shard_hooks import is_holder
from actors.shards.memory_fit import member_memory
from actors.steps.averaging.formats import rounded_bytes
from benchmarks.open import host_average, rehearsal
from benchmarks.open.journey import busy_s
from benchmarks.open.narrow_stage import REAL_WIDTH, narrow_spec
from benchmarks.open.open_run import OpenRun
from benchmarks.open.predicted import SHIPPED
from benchmarks.testbed.netlab.lab import ROOT, unavailable
from orchestrator.config.loading import load
from orchestrator.planning.disk_use import founder_disk, home_disk, state_bytes
from orchestrator.planning.layouts.placement import stages_of
from orchestrator.run.participants.specs import participant_spec
from sharding.codecs.gradient_layout import gradient_layout
from sharding.plan.partition import trained_parameters

WIDTHS = {"home": (144, 288), "holder": (288, 576)}
"""A processor is slow in the mock card's bf16."""
RELEASE = "db24329c"
PAIRS = 3
Figures = dict[str, float]


def _measured(*arguments: object, root: Path = ROOT) -> Figures:
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(root)}
    printed = subprocess.check_output([sys.executable, "-P", *map(str, arguments)], env=environment, text=True)
    found: Figures = json.loads(printed.splitlines()[-1])
    return found


def at_real_size(role: str, stage: int) -> Figures:
    """Return a stage's figures at the real width, and as `excess` the most by which a peak passes its stated figure."""
    small, large = (_measured("-m", "benchmarks.open.narrow_stage", role, stage, width) for width in WIDTHS[role])
    specs = [narrow_spec(role, stage, width) for width in (*WIDTHS[role], REAL_WIDTH)]
    further = trained_parameters(specs[-1].model, specs[-1].stage) - large["parameters"]
    reach = further / (large["parameters"] - small["parameters"])
    real = {name: large[name] + reach * (large[name] - small[name]) for name in large}
    excess = 0.0
    for spec, peaks in zip(specs, (small, large, real), strict=True):
        stated = holder_memory(spec, spec.stage) if is_holder(spec) else member_memory(spec, spec.stage, on_gpu=True)
        places = {"main": stated.machine.total, "card": stated.gpu.total - stated.gpu.imports}  # a mock has no context
        for place in filter(places.get, places):
            excess = max(excess, peaks[place] / places[place] - 1)
            sys.stderr.write(
                f"{role} of stage {stage}, width {spec.model.hidden_size}, {place}: {peaks[place] / 1e9:.3f} GB "
                f"of {places[place] / 1e9:.3f}\n"
            )
    return real | {"excess": excess, "stated": stated.machine.total}


def memory_and_disks() -> Figures:
    """The first stage has the embedding, and the second is the largest of the others that are open."""
    holder = at_real_size("holder", 1)
    homes = [at_real_size("home", stage) for stage in (0, 1)]
    run = participant_spec(load(SHIPPED), "", 1, 0)
    opened = [stage for group in open_stages_by_size(run) for stage in group]
    needs = [home_memory(run, stage) for stage in opened[: -(-len(opened) // 2)]]
    plan = OpenRun.shipped().plan()
    round_bytes = rounded_bytes(gradient_layout(run.model, run.stage, run.codec), run.averaging.bits)
    larger = max(holder["state_bytes"] / state_bytes(plan, run.stage), holder["round_bytes"] / round_bytes) / 1e9
    founders = {stage: larger * founder_disk(plan, stage).daily_writes for stage in stages_of(plan.best.layout.layers)}
    return {
        "memory_underestimate": max(found["excess"] for found in (holder, *homes)),
        "home_card_gb": max(needed.gpu.total for needed in needs) / 1e9,
        "home_memory_gb": max(needed.machine.total for needed in needs) / 1e9,
        "holder_bytes_per_parameter": holder["without_dispute"] / holder["parameters"],
        "holder_bytes_per_parameter_in_dispute": holder["main"] / holder["parameters"],
        "holder_reserved_bytes_per_parameter": holder["stated"] / holder["parameters"],
        "home_disk_gb_per_day": larger * max(home_disk(plan, stage).daily_writes for stage in opened),
        "founder_disk_gb_per_day": max(founders.values()),
        "holder_disk_gb_per_day": max(founders[stage] for stage in opened),
        **{
            f"{name}_ns": 1e9 * holder[name] / holder["parameters"] for name in ("build", "outer_step", "write", "load")
        },
    }


def host_times() -> Figures:
    """Time a home's average, in turns with the release before. That needs the repository's history."""
    script = (host_average.__file__, load(SHIPPED).averaging.bits)
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.run(["git", "archive", RELEASE], cwd=ROOT, capture_output=True, check=False).stdout
        if not archive:
            return {f"{name}_ns": 1e9 * seconds for name, seconds in _measured(*script).items()}
        subprocess.run(["tar", "x", "-C", folder], input=archive, check=True)
        pairs = [(_measured(*script), _measured(*script, root=Path(folder))) for _ in range(PAIRS)]
    found = {f"{name}_ns": 1e9 * median(now[name] for now, _ in pairs) for name in pairs[0][0]}
    return found | {"host_average_ratio": median(now["average"] / before["average"] for now, before in pairs)}


def figures() -> Figures:
    """Return all figures."""
    if why := unavailable():
        raise SystemExit(f"The rehearsal {why}.")
    began = busy_s()
    found = memory_and_disks() | host_times()
    with tempfile.TemporaryDirectory(prefix="tessera-rehearsal-") as folder:
        found |= rehearsal.play(Path(folder))
    return found | {"real_size_core_minutes": (busy_s() - began) / 60}
