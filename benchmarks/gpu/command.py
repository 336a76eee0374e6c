"""Times whole runs on one GPU, beside torchtitan and beside transformers with Liger, and says where the time goes.

One trainer has the GPU at a time. All compile before the first turn, so Tessera finds its kernels in torch's cache, as
a user's second run does. The figures `speed_over_...` divide Tessera's tokens per second by those of a peer's fastest
setting, and `speed_share_...` by those of one participant. `fp8_over_bf16_...` compares Tessera's own two types.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import asdict, replace
from pathlib import Path

from benchmarks.devices import gpu_stage
from benchmarks.gpu.cases import CASES, Case, base_folder
from benchmarks.gpu.peer_run import PeerRun, missing_packages
from benchmarks.gpu.timed_run import DEADLINE_S, ContenderError, TimedRun, Timing
from benchmarks.gpu.trace import read_trace

PROOF = "proof"
USUAL = ("1b", "3b", "masks", "config", "mixture", "lora")
SHARED = ("stages", "replicas")
"""These are two participants on the one GPU. Their speed is compared with that of the case `1b`."""
FP8 = "fp8"
FP8_CASES = ("1b_fp8", "wide_fp8", "1b_bf16", "wide_bf16")
"""What `--only fp8` stands for. `wide` has six layers of the 8b preset."""


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parts = f"default: {' '.join(USUAL)}. {PROOF}: whether the GPU's updates have the bits of a CPU's"
    parts += f". {FP8}: {' '.join(FP8_CASES)}"
    parser.add_argument("--only", nargs="+", choices=(*CASES, PROOF, FP8), default=USUAL, metavar="CASE", help=parts)
    parser.add_argument("--tiny", action="store_true", help="tiny models on the CPU, only to try the benchmark")
    parser.add_argument("--no-peers", action="store_true", help="time Tessera alone")
    parser.add_argument("--kernels", type=int, default=8, metavar="N", help="list this many of the costliest kernels")
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="further settings of Tessera's runs")
    parser.add_argument("--folder", type=Path, help="keep logs, reports and traces in this new folder")
    gpu_stage.options(parser)


def run(given: argparse.Namespace) -> dict[str, float]:
    """Run the benchmark."""
    figures = gpu_stage.run(given) if PROOF in given.only else {}
    names = [name for part in given.only if part != PROOF for name in (FP8_CASES if part == FP8 else (part,))]
    cases = {name: CASES[name].tiny() if given.tiny else CASES[name] for name in names}
    if not cases:
        return figures
    if not given.tiny:
        gpu_stage.require_gpu()
    with ExitStack() as stack:
        folder = given.folder or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="gpu-")))
        folder.mkdir(parents=True, exist_ok=True)
        for name, value in _figures(cases, folder.resolve(), given, stack):
            _say(f"  {name}: {value:,.3f}")
            figures[name] = value
    for name in SHARED:
        if {f"tokens_per_s_{name}", "tokens_per_s_1b"} <= figures.keys():
            figures[f"speed_share_{name}"] = figures[f"tokens_per_s_{name}"] / figures["tokens_per_s_1b"]
    for name in ("1b", "wide"):
        in_fp8, in_bf16 = (figures.get(f"tokens_per_s_{name}_{dtype}") for dtype in ("fp8", "bf16"))
        if in_fp8 and in_bf16:
            figures[f"fp8_over_bf16_{name}"] = in_fp8 / in_bf16
    return figures


def _say(text: str) -> None:
    sys.stderr.write(f"{text}\n")


def _figures(
    cases: dict[str, Case], folder: Path, given: argparse.Namespace, stack: ExitStack
) -> Iterator[tuple[str, float]]:
    os.environ.setdefault("TORCHINDUCTOR_CACHE_DIR", str(folder / "compiled"))
    peers = {name: [] if given.no_peers else _start_peers(name, case, folder, stack) for name, case in cases.items()}
    compilers = _start_compilers(list(cases.values()), stack)
    names = list(cases)

    def start(name: str) -> TimedRun:
        return stack.enter_context(closing(TimedRun(cases[name], folder, f"case-{name}", given.set)))

    for case in cases.values():
        if case.has_lora:
            _write_base(case, base_folder(folder))
    following = start(names[0])
    for compiler in compilers:
        compiler.wait(DEADLINE_S)
    ready = {name: [peer for peer in started if _is_ready(peer)] for name, started in peers.items()}
    for number, name in enumerate(names, 1):
        current = following
        if number < len(names):
            following = start(names[number])
        yield from _compare(name, cases[name], current, ready[name], given.kernels)


def _start_peers(name: str, case: Case, folder: Path, stack: ExitStack) -> list[PeerRun]:
    started = []
    for number, peer in enumerate(case.peers):
        if missing := missing_packages(peer, case):
            _say(f"The case {name} runs without {peer}, which needs `pip install {' '.join(missing)}`.")
        else:
            started.append(stack.enter_context(closing(PeerRun(peer, case, folder, f"{name}-peer-{number}"))))
    return started


def _is_ready(run: PeerRun) -> bool:
    try:
        run.wait_until_ready()
    except ContenderError as error:
        _say(str(error))
        run.close()
        return False
    return True


def _start_compilers(cases: list[Case], stack: ExitStack) -> list[subprocess.Popen[bytes]]:
    """Start the program with which a shard fills torch's cache, once for each model."""
    from sharding.model import kernel_trials
    from sharding.parallel.group import ALONE
    from sharding.plan.partition import whole_stage

    compilers = []
    for case in {case.preset: case for case in cases if case.compiles}.values():
        model = replace(case.model, dtype="bf16")
        shapes = kernel_trials.KernelShapes.of(model, whole_stage(model), ALONE, case.rows * case.seq_len, 0.0, "cuda")
        in_fp8 = any(other.dtype == "fp8" and other.preset == case.preset for other in cases)
        shapes = replace(shapes, has_fp8_products=in_fp8)
        command = [sys.executable, "-m", kernel_trials.__name__, json.dumps(asdict(shapes)), "0"]
        environment = os.environ | {"TORCHINDUCTOR_COMPILE_THREADS": "1"}
        process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, env=environment, start_new_session=True
        )
        compilers.append(stack.enter_context(process))  # it ends when its input is closed
    return compilers


def _write_base(case: Case, folder: Path) -> None:
    """Write a pretrained model with random weights. All its matrices begin with the same values, which saves time."""
    import tokenizers
    import torch

    from benchmarks.gpu.transformers_peer import new_model

    model = new_model(case.library_config, torch.bfloat16, "meta").to_empty(device="cpu").requires_grad_(False)
    values = torch.randn(1 << 22, generator=torch.Generator().manual_seed(0)).mul(0.02).bfloat16()
    for parameter in model.parameters():
        if parameter.dim() == 1:
            parameter.fill_(1.0)
            continue
        for piece in torch.split(parameter.view(-1), len(values)):
            piece.copy_(values[: len(piece)])
    model.save_pretrained(folder)
    words = tokenizers.models.WordLevel({f"w{id}": id for id in range(case.model.vocab_size)}, unk_token="w0")
    tokenizers.Tokenizer(words).save(str(folder / "tokenizer.json"))


def _compare(name: str, case: Case, run: TimedRun, peers: list[PeerRun], kernels: int) -> Iterator[tuple[str, float]]:
    """Give the GPU to Tessera, and then to each peer. A trainer that fails costs only its own figures."""
    _say(f"{name}: steps of {case.step_rows} rows of {case.seq_len} tokens")
    speed = None
    with _reporting_failure():
        with closing(run):
            timing = run.measure()
        _describe(timing, kernels)
        speed = case.step_tokens / timing.step_s
        yield f"tokens_per_s_{name}", speed
    fastest: dict[str, float] = {}
    for peer in peers:
        with _reporting_failure(), closing(peer):
            peer_speed = case.step_tokens / peer.measure()
            _say(f"  {peer.peer}: {peer_speed:,.0f} tokens per second")
            fastest[peer.peer.trainer] = max(peer_speed, fastest.get(peer.peer.trainer, 0.0))
    if speed is not None:
        yield from ((f"speed_over_{trainer}_{name}", speed / peer_speed) for trainer, peer_speed in fastest.items())


@contextmanager
def _reporting_failure() -> Iterator[None]:
    try:
        yield
    except ContenderError as error:
        _say(f"  {error}")


def _describe(timing: Timing, kernels: int) -> None:
    _say(f"  {timing.devices}")
    _say(f"  The first step took {timing.first_step_s:.0f} s with the build.")
    _say(f"  The loss went from {timing.losses[0]:.3f} to {timing.losses[-1]:.3f} in {len(timing.losses)} steps.")
    for trace in timing.traces:
        shares, *rows = read_trace(trace).lines(kernels)
        _say(f"  A profiled step{' without compiled kernels' if timing.is_trace_early else ''} took {shares}")
        _say("\n".join(rows))
