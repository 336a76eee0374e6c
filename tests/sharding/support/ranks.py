"""Runs a worker module once for every local rank."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any, NoReturn

ROOT = Path(__file__).resolve().parents[3]
START = "import gc, runpy, sys; gc.disable(); from sharding.engine.process_group import import_deepspeed; "
START += "import_deepspeed('cpu'); gc.freeze(); gc.set_threshold(50_000, 20, 20); gc.enable(); "
START += "runpy.run_module(sys.argv.pop(1), run_name='__main__', alter_sys=True)"
"""As `python -m`, but no garbage collection searches the objects of torch and DeepSpeed."""


def run_ranks(module: str, world_size: int, arguments: list[str]) -> list[dict[str, Any]]:
    """Start `module RANK WORLD_SIZE ARGUMENTS` for all ranks; return the JSON in the last line of each output."""
    ranks = [
        subprocess.Popen(
            [sys.executable, "-c", START, module, str(rank), str(world_size), *arguments],
            cwd=ROOT,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for rank in range(world_size)
    ]
    results = []
    for process in ranks:
        output, errors = process.communicate()
        assert process.returncode == 0, errors[-3000:]
        results.append(json.loads(output.strip().splitlines()[-1]))
    return results


def end_rank(result: dict[str, Any]) -> NoReturn:
    """Print the result of this rank, wait for the other ranks, and end the process immediately.

    Threads of torch can abort the interpreter when it exits normally ("terminate called without an active
    exception"), which has nothing to do with the tests.
    """
    import torch.distributed

    sys.stdout.write("\n" + json.dumps(result) + "\n")
    sys.stdout.flush()
    if torch.distributed.is_initialized():
        torch.distributed.barrier()
    os._exit(0)
