"""The commands that act on a run while it trains. The run's own processes do not count."""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

from benchmarks.commands.inputs import TINY_RUN
from benchmarks.commands.terminal import terminal

RUN = "running"
SETTINGS = (
    *(f"run_id={RUN}", "train.steps=100000", "layout.replicas=3", "layout.rebalance=false", "mesh.listen=127.0.0.1"),
    *("emulate.allow=true", "emulate.tokens_per_s=100", "ray.cpus_per_shard=0.1"),
    *("consensus.check_share=1", "faults=[lie stage-0/2 flip at step 1]"),  # so that somebody can be pardoned
)


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the times."""
    with terminal(folder, "operating", options) as shell:

        def status() -> Any:
            printed = shell.user.run("status", RUN, "--json")
            return json.loads(printed[printed.index("{") :])

        shell.user.command = ["simulate", *TINY_RUN, *SETTINGS]
        shell.user.switch_on()
        shell.people.train_until(3, RUN)
        shell.people.wait(lambda: status()["convicted"], "the conviction")
        shell.repeat(["status", RUN])
        shell.repeat(["remove-voters", RUN])
        shell.repeat(["renew", RUN])
        shell.once("delegate", RUN, "lab", "--out", "lab")
        shell.once("ticket", RUN, "--name", "Ada")
        shell.once("revoke", RUN, "Ada")
        known = status()
        shell.once("pardon", RUN, known["convicted"][0])
        shell.once("set", RUN, "optimizer.lr=0.05", "--yes")
        shell.once("leave", RUN, next(one["name"] for one in known["participants"] if one["stage"] == 1))
        shell.once("stop", RUN)
    return shell.figures
