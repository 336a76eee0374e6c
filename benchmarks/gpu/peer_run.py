"""Runs a peer in a process of its own, which compiles its kernels on a small model while it waits for the GPU.

As a program, it is that process. Its standard input brings the case, and later its turn.
"""

from __future__ import annotations

import gc
import importlib
import importlib.util
import os
import pickle
import select
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from benchmarks.gpu.cases import Case, Peer, write_tokens
from benchmarks.gpu.timed_run import DEADLINE_S, ContenderError

if TYPE_CHECKING:
    from torch import Tensor

TIMED_STEPS = 3
SMALL_VOCABULARY = 512
SMALL_LAYERS = 2
"""The sizes of the model on which a peer compiles. Its blocks are those of the case."""
PACKAGES = {
    "torchtitan": {"torchtitan": "torchtitan==0.2.2"},
    "transformers": {"transformers": "transformers", "peft": "peft", "liger_kernel": "liger-kernel"},
}
"""The modules that a peer imports on a GPU, with their requirements."""

Step = Callable[[int], None]
"""Takes a step of this many microbatches."""


def missing_packages(peer: Peer, case: Case) -> list[str]:
    """Return the requirements of a peer that are not installed. Liger has no kernels for a CPU."""
    needed = {
        name: text for name, text in PACKAGES[peer.trainer].items() if case.device != "cpu" or "liger" not in name
    }
    if peer.fp8_filter:
        needed["torchao"] = "torchao"
    return [requirement for name, requirement in needed.items() if importlib.util.find_spec(name) is None]


class PeerRun:
    """The process of one peer. `wait_until_ready` and `measure` raise ContenderError."""

    def __init__(self, peer: Peer, case: Case, folder: Path, name: str) -> None:
        self.peer = peer
        self._log = folder / f"{name}.log"
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", __name__], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, bufsize=0
            )
        self._send((peer, case, folder, write_tokens(case, folder)))

    def _send(self, message: object) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(pickle.dumps(message))

    def _answer(self) -> bytes:
        pipe = self._process.stdout
        assert pipe is not None
        if not select.select([pipe], [], [], DEADLINE_S)[0]:
            raise ContenderError(f"{self.peer} has not answered within {DEADLINE_S:.0f} s.")
        if not (line := pipe.readline()):
            last_line = self._log.read_text().strip().rpartition("\n")[2]
            raise ContenderError(f"{self.peer} has failed: {last_line[:300]}")
        return line

    def wait_until_ready(self) -> None:
        """Wait until it has compiled, and has left the GPU."""
        self._answer()

    def measure(self) -> float:
        """Give it the GPU, and return the median seconds of its steps."""
        self._send("go")
        return float(self._answer())

    def close(self) -> None:
        """End the process, which frees the GPU."""
        with self._process:
            self._process.kill()


def microbatches(tokens: Path, rows: int, seq_len: int, vocab_size: int) -> Iterator[Tensor]:
    """Yield ids [rows, seq_len + 1] on the CPU. A smaller vocabulary keeps the separator as its last id."""
    import torch

    ids = np.load(tokens).astype(np.int64)
    ids = np.where(ids == ids.max(), vocab_size - 1, ids % (vocab_size - 1))
    size = rows * (seq_len + 1)
    yield from torch.from_numpy(ids[: len(ids) // size * size]).view(-1, rows, seq_len + 1)


def main() -> None:
    """Compile, say so, wait for the turn, and answer with the time of a step."""
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # the libraries print, too
    peer, case, folder, tokens = pickle.load(sys.stdin.buffer)
    os.environ.setdefault("PYTORCH_ALLOC_CONF", "expandable_segments:True")  # as torchtitan's own script does
    os.environ.update(TORCHINDUCTOR_COMPILE_THREADS="1", HF_HUB_OFFLINE="1")
    import torch

    from sharding.accelerators import accelerator

    device = accelerator(case.device)
    trainer = importlib.import_module(f"benchmarks.gpu.{peer.trainer}_peer")
    torch.manual_seed(0)
    step: Step = trainer.build(peer, case, folder, tokens, is_small=True)
    step(2)
    step(2)
    del step
    gc.collect()
    device.release_cache()
    answers.write("ready\n")
    pickle.load(sys.stdin.buffer)
    step = trainer.build(peer, case, folder, tokens, is_small=False)
    step(2)
    times = []
    for _ in range(TIMED_STEPS):
        device.synchronize()
        began = time.perf_counter()
        step(case.step_rows // peer.rows)
        device.synchronize()
        times.append(time.perf_counter() - began)
    sys.stderr.write(f"Steps of {times} s, and a peak of {device.peak_memory() / 2**30:.1f} GiB\n")
    answers.write(f"{statistics.median(times)}\n")


if __name__ == "__main__":
    main()
