"""Network partitions, and kills of random processes, in real runs that are checked against the reference."""

from __future__ import annotations

import argparse
import contextlib
import random
import sys
import threading
import time
from typing import Any

import psutil

from benchmarks.testbed.cluster import SMALL_MODEL, bench_cluster
from benchmarks.testbed.verify import find_problems, relative_error

FAST = ["optimizer.lr=0.03", "emulate.tokens_per_s=300", "train.num_microbatches=9"]
"""About 1.5 s per step."""
PARTITION_S = 30
PARTITION_AT_S = 15


def partitions(given: argparse.Namespace) -> dict[str, float]:
    """Partition nine participants into 5 and 4, and into 3, 3 and 3, for 30 s each."""
    settings = [*SMALL_MODEL, *FAST, "train.steps=60", *given.set]
    minority = "stage-0/0+stage-1/0+stage-2/0+stage-2/1"
    thirds = ["+".join(f"stage-{stage}/{part}" for stage in range(3)) for part in range(2)]
    with bench_cluster() as bench:
        reference = bench.run("reference", settings, "plain")
        halves = bench.run("simulate", [*settings, _partition([minority])], "halves")
        bench.count_orphans()
        three = bench.run("simulate", [*settings, _partition(thirds)], "thirds")
    begin, heal = _times(halves)
    victims = {event["participant"] for event in halves["events"] if event["kind"] == "fault"}
    back = [s["time"] for s in halves["steps"] if s["time"] > heal and victims <= set(s["hashes"])]
    _, together = _times(three)
    resumed = [step["time"] for step in three["steps"] if step["time"] > together]
    return {
        "majority_commits_in_cut": sum(begin < step["time"] < heal for step in halves["steps"]),
        "minority_commits_in_cut": float(_minority_commits(halves, victims, begin + 15, heal)),
        "minority_back_s": min(back) - heal if back else float("inf"),
        "halves_loss_error": relative_error(halves, reference),
        "halves_problems": len(find_problems(halves, reference, 60, 9)),
        "thirds_commits_in_cut": sum(_times(three)[0] + 2 < step["time"] < together for step in three["steps"]),
        "thirds_resumed_s": min(resumed) - together if resumed else float("inf"),
        "thirds_loss_error": relative_error(three, reference),
        "thirds_problems": len(find_problems(three, reference, 60, 9)),
    }


def _partition(groups: list[str]) -> str:
    return f"faults=[{', '.join(f'partition {group} {PARTITION_S}s at second {PARTITION_AT_S}' for group in groups)}]"


def _times(report: dict[str, Any]) -> tuple[float, float]:
    """Return when the partition began and when it ended."""
    begin = min(event["time"] for event in report["events"] if event["kind"] == "fault")
    return begin, begin + PARTITION_S


def _minority_commits(report: dict[str, Any], victims: set[str], begin: float, end: float) -> int:
    """Return the steps that members of the minority took part in while they were separated."""
    return sum(begin < step["time"] < end and bool(victims & set(step["hashes"])) for step in report["steps"])


def kills(given: argparse.Namespace) -> dict[str, float]:
    """Send SIGKILL to random processes of the run, including its driver, every 5 to 15 s for `--kills` minutes."""
    rng = random.Random(given.seed)
    steps = int(given.kills * 60 / 1.5)
    settings = [*SMALL_MODEL, *FAST, f"train.steps={steps}", *given.set]
    with bench_cluster() as bench:
        reference = bench.run("reference", settings, "plain")
        run = bench.start("simulate", settings, "killed")
        reader = threading.Thread(target=run.communicate, daemon=True)
        reader.start()
        journal = bench.folder / "killed" / "metrics.jsonl"
        while run.poll() is None and not (journal.exists() and journal.read_text().count("\n") > 3):
            time.sleep(0.5)
        count = 0
        end = time.monotonic() + 60 * given.kills
        while time.monotonic() < end and bench.actors():
            time.sleep(rng.uniform(5, 15))
            count += _kill_any(
                [*bench.actors(), psutil.Process(run.pid)] if run.poll() is None else bench.actors(), rng
            )
        driver_killed = run.poll() is not None and run.returncode < 0
        report = bench.wait_for_report("killed", 60 * given.kills + 300)
        orphans = bench.count_orphans()
        run.kill()
    wrong = find_problems(report, reference, steps, 9)
    for text in wrong[:10]:
        sys.stdout.write(f"{text}\n")
    return {
        "outside_kills": count,
        "driver_killed": float(driver_killed),
        "steps": len(report["steps"]),
        "max_relative_loss_error": relative_error(report, reference),
        "problems": len(wrong),
        "orphan_processes": orphans,
    }


def _kill_any(found: list[psutil.Process], rng: random.Random) -> int:
    if not found:
        return 0
    with contextlib.suppress(psutil.Error):
        rng.choice(found).kill()
        return 1
    return 0
