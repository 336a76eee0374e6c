"""What saving and restoring a stage's state cost its busiest rank, beside `torch.distributed.checkpoint`.

Two ranks on the CPU hold the last stage of labs.yaml, narrowed to 109 million parameters, and then to a tenth of that.
`saving_ranks.py` measures. The figures are medians of alternating runs, in seconds of processor time.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
from pathlib import Path

_ROOT = Path(__file__).parents[2]
_WIDTH = 896
_NARROW_WIDTH = 288
"""The parameters grow with the square of the width."""
_CONTROLS = {
    "snapshot": "dcp_save",
    "plain": "dcp_save",
    "sealed": "dcp_save",
    "restore": "dcp_load",
    "sealed_restore": "dcp_load",
}


def _measured(tree: Path, folder: Path, width: int, repeats: int) -> dict[str, list[float]]:
    """Return the figures of each run, with the product of a checkout."""
    script = tree / "benchmarks" / "state" / "saving_ranks.py"
    # The product starts its shards with huge pages.
    variables = {"PYTHONPATH": str(tree), "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}
    folder.mkdir()
    command = [sys.executable, "-P", str(script), str(folder), str(width), str(repeats)]
    subprocess.run(command, check=True, cwd=tree, env=os.environ | variables)
    figures: dict[str, list[float]] = json.loads((folder / "figures.json").read_text())
    return figures


def _figures(runs: dict[str, list[float]]) -> dict[str, float]:
    figures = {}
    for name, control in _CONTROLS.items():
        pairs = zip(runs[name], runs[control], strict=True)
        figures[f"{name}_over_dcp"] = statistics.median(own / other for own, other in pairs)
    (parameters,) = runs["parameters"]
    (rank_bytes,) = runs["rank_bytes"]
    timed = (*_CONTROLS, "stall", "dcp_save", "dcp_load")
    figures |= {f"{name}_s_per_gb": statistics.median(runs[name]) / (rank_bytes / 1e9) for name in timed}
    return figures | {"million_parameters": parameters / 1e6}


def measure(folder: Path, given: argparse.Namespace) -> dict[str, float]:
    """Return the figures. A GB is one of a rank's part, and `stall` is the share of a snapshot that blocks training."""
    figures = _figures(_measured(_ROOT, folder / "full", _WIDTH, given.repeats))
    tenth = _figures(_measured(_ROOT, folder / "tenth", _NARROW_WIDTH, given.repeats))
    for name in ("snapshot", "sealed", "restore"):
        figures[f"{name}_byte_over_tenth"] = figures[f"{name}_s_per_gb"] / tenth[f"{name}_s_per_gb"]
    if given.tree:
        other = _figures(_measured(Path(given.tree).resolve(), folder / "tree", _WIDTH, given.repeats))
        figures |= {f"tree_{name}": value for name, value in other.items() if name != "million_parameters"}
    return figures
