"""Takes a stage from its eager kernels to compiled ones, without keeping the run waiting.

With `local.compile=auto`, a process of its own compiles while the shard trains, and fills torch's cache. Meanwhile a
thread of the shard imports torch's compiler, which takes too long for a pass with a deadline. Before each later pass,
the shard loads one kernel from the cache, and compares its results and its speed with those of the eager one.
Whatever goes wrong, the shard goes on with the kernels that it has.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import logging
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import warnings
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, replace

from sharding.accelerators import accelerator
from sharding.limits import available_memory, own_memory
from sharding.model import kernel_trials
from sharding.model.fusions import Fusions
from sharding.model.kernel_trials import DONE, TOLERANCES, KernelShapes, first_line, largest_distance, seconds_of
from sharding.model.kernels import EAGER, Kernels
from sharding.optimizers.fused_update import has_equal_bits

log = logging.getLogger("tessera.shards")

COMPILER_ON_HOST = 2 << 30
COMPILER_ON_CARD = 1 << 30
"""The memory of the compiling process. This is assumed, not measured on a GPU."""
LONGEST_LOAD_S = 15.0
"""A kernel that takes longer to load was not in the cache. Compilation then stops, as passes have deadlines.
The first one has no limit: another version of torch may import more with it than `load_compiler` has."""
COMPILER_MODULES = (
    "torch._dynamo",
    "torch._dynamo.backends.inductor",
    "torch._inductor.compile_fx",
    "torch._inductor.async_compile",
    "torch._inductor.runtime.triton_heuristics",
)
SOURCE_HASHES = (("torch._inductor.codecache", "torch_key"), ("torch._inductor.runtime.triton_compat", "triton_key"))
"""The functions that hash the files of torch and Triton for the keys of the cache. They remember their results."""


class NotCompiledError(Exception):
    """The message says why a shard does not compile."""


def check_compiler(spare_on_host: int, spare_on_card: int) -> None:
    """Raise NotCompiledError unless there is a compiler for the GPU, and these spare bytes are enough to run it."""
    if importlib.util.find_spec("triton") is None:
        raise NotCompiledError("torch has no compiler for this GPU (Triton)")
    if not any(map(shutil.which, (os.environ.get("CC") or "gcc", "clang"))):
        raise NotCompiledError("this machine has no C compiler (gcc or clang)")
    if spare_on_host < COMPILER_ON_HOST or spare_on_card < COMPILER_ON_CARD:
        raise NotCompiledError("the compiler would take memory that the training needs")


def load_compiler() -> None:
    """Import torch's compiler and hash its sources ahead of time. It uses no device, so any thread may call it."""
    # These names are private to torch. If one fails, the first kernel does that work, or reports the error.
    for module in COMPILER_MODULES:
        with contextlib.suppress(Exception):
            importlib.import_module(module)
    for module, function in SOURCE_HASHES:
        with contextlib.suppress(Exception):
            getattr(importlib.import_module(module), function)()


class Compilation:
    """The choice between the eager and the compiled kernels of one shard.

    `compile_beside` serves `local.compile=auto`, and `compile_now` serves `true`, where the shard waits. Both make a
    generator, of which each `advance` runs one short piece: first `_fill_cache`, which only `auto` has, and then
    `_trials`. The outcome is one line for the user, which the shard fetches with `take_notice`.

    Args:
        shapes: of the shard's kernels.
        use: called with the chosen kernels.
        fuse_update: called if the GPU's kernel for the optimizer's update has the right bits.
        taken: files with the kernels of other participants, for the process that compiles beside the shard.
    """

    def __init__(
        self,
        shapes: KernelShapes,
        use: Callable[[Kernels], None],
        fuse_update: Callable[[], None] | None = None,
        taken: Sequence[str] = (),
    ) -> None:
        self._taken = taken
        self._fuse_update = fuse_update
        self._shapes = shapes
        self._use = use
        self._steps: Iterator[None] = iter(())
        self._notice = ""
        self.chosen: tuple[str, ...] = ()
        """The names of the compiled kernels that are in use."""
        self.is_done = True

    def compile_now(self) -> None:
        """Compile in this process, and use all kernels whose results are right."""
        self._begin(self._trials(must_be_faster=False))
        while not self.is_done:
            self.advance()

    def compile_beside(self, host_bytes: int, spare_on_card: int, ranks: int = 1) -> None:
        """Start to compile in another process, if one for each rank fits beside shards that need `host_bytes`."""

        def steps() -> Iterator[None]:
            still_needed = max(0, host_bytes - ranks * own_memory())
            check_compiler((available_memory() - still_needed) // ranks, spare_on_card)
            yield from self._fill_cache()
            yield from self._trials(must_be_faster=True, longest_s=LONGEST_LOAD_S)

        self._begin(steps())
        self.advance()

    def advance(self) -> None:
        """Take the next short step, if there is one. Call it between passes."""
        if self.is_done:
            return
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                next(self._steps)
        except StopIteration:
            self.is_done = True
        except Exception as error:  # compilers raise anything, and the eager kernels remain
            self.is_done = True
            why = str(error) if isinstance(error, NotCompiledError) else f"compiling has failed ({first_line(error)})"
            self._notice = f"it trains without compiled kernels, because {why}"

    def take_notice(self) -> str:
        """Return one line about the outcome, once; an empty text before and after that."""
        notice = self._notice
        self._notice = ""
        return notice

    def _begin(self, steps: Iterator[None]) -> None:
        os.environ.setdefault("TORCHINDUCTOR_COMPILE_THREADS", "1")  # each further one is a process with torch
        self._steps = steps
        self.is_done = False

    def _fill_cache(self) -> Iterator[None]:
        """Start the compiling process, and yield until it has filled the cache.

        That process has a deadline of its own, and ends when this one does.
        """
        index = accelerator(self._shapes.device).selected()
        command = [sys.executable, "-m", kernel_trials.__name__, json.dumps(asdict(self._shapes)), str(index)]
        command += self._taken
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
        with tempfile.TemporaryFile() as output:
            process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=output, stderr=output, env=environment, start_new_session=True
            )
            end_process = weakref.finalize(self, _end, process)
            loading = threading.Thread(target=load_compiler, name="load-compiler", daemon=True)
            loading.start()
            while process.poll() is None:
                yield
            end_process()
            output.seek(0)
            outcome = output.read().decode(errors="replace").strip().rpartition("\n")[2]
        if outcome != DONE:
            raise NotCompiledError(f"compiling has failed ({outcome[:200] or 'its process was ended'})")
        while loading.is_alive():
            yield

    def _trials(self, *, must_be_faster: bool, longest_s: float = float("inf")) -> Iterator[None]:
        """Compare each compiled kernel with the eager one, yielding after each. Then use those that are no slower."""
        fusions = Fusions()
        saved_s = defaultdict[str, float](float)
        for name, sample in self._shapes.samples():
            eager = getattr(EAGER, name)
            compiled = getattr(fusions, name)
            began = time.monotonic()
            distance = largest_distance(eager, compiled, sample)
            if distance > TOLERANCES[self._shapes.dtype]:
                raise NotCompiledError(f"its compiled {name} differs from the eager one by {distance:.1g}")
            is_first = not saved_s
            if not is_first and time.monotonic() - began > longest_s:
                raise NotCompiledError("they take too long to load")
            # Without `must_be_faster`, nothing is timed: every kernel saves 0 s, and so is chosen.
            saved_s[name] += seconds_of(eager, sample) - seconds_of(compiled, sample) if must_be_faster else 0
            del sample  # the next pass needs the memory
            yield
        fusions.may_compile = False
        self.chosen = tuple(name for name, seconds in saved_s.items() if seconds >= 0)
        names = list(self.chosen)
        if self._fuse_update is not None and self._has_exact_update():
            self._fuse_update()
            names.append("AdamW")
        if not names:
            raise NotCompiledError("the eager ones are faster")
        self._use(replace(EAGER, **{name: getattr(fusions, name) for name in self.chosen}))
        self._notice = f"it trains with compiled kernels for {', '.join(names).replace('_', ' ').replace('fp8', 'FP8')}"

    def _has_exact_update(self) -> bool:
        try:
            return has_equal_bits(self._shapes.device, self._shapes.torch_dtype)
        except Exception:  # compilers raise anything, and the other kernels do not depend on this one
            log.exception("The kernel for AdamW cannot be compiled")
            return False


def _end(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    process.communicate()
