"""Runs the same training in participants with different local ranks, one participant after the other.

python -m tests.sharding.support.tensor_parallel_worker FOLDER

Each rank is a process. Modules are imported before the processes are forked, because that takes longer than the tests.
"""

from __future__ import annotations

import gc
import json
import multiprocessing
import os
import sys
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from sharding.engine.process_group import import_deepspeed
from sharding.local_config import LocalConfig
from tests.effort import by_effort
from tests.sharding.support.moves import ONE, Place, donate, join, receive, twenty_steps, with_kept_gradient, write


@dataclass(frozen=True)
class Layout:
    """The local ranks of a participant."""

    name: str
    tensor_shares: tuple[float, ...]
    data_parallel: int
    cases: tuple[tuple[int, str, str], ...]
    """ZeRO stages, types of the model, and optimizers."""
    sequence_parallel: bool = False

    def ranks(self, folder: Path) -> list[Place]:
        """Return the place of each rank."""
        shares = list(self.tensor_shares)
        local = LocalConfig(
            data_parallel=self.data_parallel,
            tensor_parallel=len(shares),
            tensor_shares=shares,
            sequence_parallel=self.sequence_parallel,
            device="cpu",
        )
        return [Place(rank, local, str(folder / f"{self.name} meeting")) for rank in range(local.world_size)]


ZERO_STAGES = by_effort(quick=(2,), usual=(2,), long=(0, 1, 2, 3))
"""Of four ranks with SGD. test_two_ranks.py has all of them in every run."""
LAYOUTS = (
    Layout("two", (1.0, 1.0), 1, ((1, "fp32", "sgd"), (0, "bf16", "sgd"), (0, "fp32", "muon"))),
    Layout("three unequal", (1.0, 2.0, 1.0), 1, ((0, "fp32", "sgd"), (1, "fp32", "muon")), sequence_parallel=True),
    Layout("two by two", (1.0, 1.0), 2, (*((zero, "fp32", "sgd") for zero in ZERO_STAGES), (3, "fp32", "muon"))),
)
TWENTY_STEPS = by_effort(quick=LAYOUTS[:1], usual=LAYOUTS[:1], long=LAYOUTS)
ALONE = (("fp32", "sgd"), ("bf16", "sgd"), ("fp32", "muon"))
"""What one rank trains, for comparison."""
UPDATED = {"sgd": "adamw", "muon": "muon"}
"""The optimizer with which a received state is updated, in the cases of each optimizer."""


def run_alone(folder: Path) -> None:
    """Train with one rank. Save a state and a gradient, and the hash of the updated state."""
    trained = {" ".join(case): write(0, *case, ONE, folder / f"one {' '.join(case)}") for case in ALONE}
    updated = {optimizer: donate(folder / optimizer, optimizer) for optimizer in UPDATED.values()}
    (folder / "one.json").write_text(json.dumps({"trained": trained, "updated": updated, "long": twenty_steps(0, ONE)}))


def run_rank(layout: Layout, place: Place, folder: Path) -> None:
    """Train with several ranks, and update the state that `run_alone` saved by its gradient."""
    found = []
    for zero, dtype, optimizer in layout.cases:
        trained = write(zero, dtype, optimizer, place, folder / f"{layout.name} {dtype} {optimizer}")
        other = UPDATED[optimizer]
        updated = receive(zero, place, folder / other, other)
        found.append(
            {"trained": trained, "updated": updated, "kept": with_kept_gradient(zero, dtype, optimizer, place)}
        )
    if layout in TWENTY_STEPS:
        found[0]["long"] = twenty_steps(by_effort(quick=1, usual=1, long=layout.cases[-1][0]), place)
    (folder / f"{layout.name} {place.rank}.json").write_text(json.dumps(found))
    torch.distributed.barrier()


def run_joiner(folder: Path) -> None:
    """Continue with one rank from the state of each layout."""
    found: dict[str, list[dict[str, Any]]] = {layout.name: [] for layout in LAYOUTS}
    for layout in LAYOUTS:
        for zero, dtype, optimizer in layout.cases:
            state = folder / f"{layout.name} {dtype} {optimizer}" / f"{zero}.state"
            found[layout.name].append(join(state, dtype, optimizer))
    (folder / "joined.json").write_text(json.dumps(found))


def finish(work: Callable[..., None], *arguments: Any) -> None:
    """Do the work, and end the process immediately; `end_rank` says why."""
    try:
        work(*arguments)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def main(folder: Path) -> None:
    """Run all layouts. Raises RuntimeError if a rank fails."""
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1")
    import_deepspeed("cpu")
    torch.set_num_threads(1)
    gc.freeze()  # DeepSpeed collects garbage for each engine, which would copy all pages of a fork
    gc.set_threshold(50_000, 20, 20)
    fork = multiprocessing.get_context("fork")
    starts = [[fork.Process(target=finish, args=(run_alone, folder))]]
    starts += [
        [fork.Process(target=finish, args=(run_rank, layout, place, folder)) for place in layout.ranks(folder)]
        for layout in LAYOUTS
    ]
    starts.append([fork.Process(target=finish, args=(run_joiner, folder))])
    for processes in starts:
        for process in processes:
            process.start()
        for process in processes:
            process.join()
        if any(process.exitcode for process in processes):
            raise RuntimeError("a rank failed")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
