"""The forward and backward passes of a stage with experts, in Tessera's engine and in transformers' own model.

Both sides have the same weights and tokens, and sum the gradients of all parameters over two microbatches. The stage is
a whole model with a small vocabulary, so nearly all of its work is in the layers. Neither side balances its experts.
"""

from __future__ import annotations

import argparse
import gc
import math
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import torch
import transformers
from rich.console import Console
from rich.progress import track
from torch import Tensor
from transformers.integrations.moe import ALL_EXPERTS_FUNCTIONS

from benchmarks.families.equality import SETTINGS
from orchestrator.config.loading import load
from sharding.accelerators import accelerator
from sharding.engine.accumulator import sum_of_squares
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.plan.partition import whole_stage
from sharding.sections import Sections
from sharding.zero.heap import keep_heap

VOCABULARY = 512
MICROBATCHES = 2
FEWEST_TOKENS = 8
PAIRS_IN_A_REPEAT = 3
"""Single pairs of steps differ by a third on a shared machine."""
TOLERANCES = {torch.float32: 1e-4, torch.bfloat16: 2e-2}
"""How far the loss and the norms of the gradients of both sides may be apart, relative to their size."""


@dataclass(frozen=True)
class Size:
    """The layers of a stage, and its microbatch, which is one sequence."""

    family: str
    width: int
    experts: int
    chosen: int
    expert_width: int
    tokens: int
    layers: int = 2

    def config(self) -> Any:
        """Return transformers' config."""
        own = {"moe_intermediate_size": self.expert_width} if self.family == "qwen3_moe" else {}
        heads = max(4, self.width // 128)
        return transformers.AutoConfig.for_model(
            self.family,
            vocab_size=VOCABULARY,
            hidden_size=self.width,
            intermediate_size=self.expert_width,
            num_hidden_layers=self.layers,
            num_attention_heads=heads,
            num_key_value_heads=heads // 4,
            num_local_experts=self.experts,
            num_experts_per_tok=self.chosen,
            **own,
        )


MAIN = ("8_experts", "128_experts")
SIZES = {
    "cpu": {
        "8_experts": Size("mixtral", 512, 8, 2, 1792, tokens=512),
        "128_experts": Size("qwen3_moe", 512, 128, 8, 192, tokens=512),
        "8_narrow": Size("mixtral", 96, 8, 2, 336, tokens=256),
        "128_narrow": Size("qwen3_moe", 128, 128, 8, 48, tokens=256),
        "32_wide": Size("qwen3_moe", 1024, 32, 4, 512, tokens=256, layers=1),
        "128_long": Size("qwen3_moe", 256, 128, 8, 96, tokens=2048, layers=1),
    },
    "cuda": {
        "8_experts": Size("mixtral", 4096, 8, 2, 14336, tokens=4096, layers=1),
        "128_experts": Size("qwen3_moe", 2048, 128, 8, 768, tokens=4096),
        "128_long": Size("qwen3_moe", 2048, 128, 8, 768, tokens=16384),
    },
}
"""A GPU has the widths of Mixtral 8x7B and of Qwen3-30B-A3B. On a CPU, the two main sizes have their proportions."""


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the time of transformers' fastest implementation over Tessera's, as medians of alternating steps."""
    keep_heap()
    figures = {}
    for name, size in track(SIZES[options.device].items(), "speed", console=Console(stderr=True)):
        ratios = speed_ratios(size, folder / name, options.device, PAIRS_IN_A_REPEAT * options.repeats)
        figures[f"moe_speed_{name}"] = median(ratios)
        figures[f"moe_speed_{name}_spread"] = max(ratios) - min(ratios)
        gc.collect()
    return {"moe_speed_over_transformers": min(figures[f"moe_speed_{name}"] for name in MAIN)} | figures


def speed_ratios(size: Size, folder: Path, device: str, repeats: int) -> list[float]:
    """Return the ratio of each pair of steps. Raises SystemExit if the two sides do not compute the same."""
    dtype = torch.float32 if device == "cpu" else torch.bfloat16
    torch.manual_seed(0)
    with torch.device(device):
        model = transformers.AutoModelForCausalLM.from_config(size.config(), dtype=dtype)
    transformers.logging.disable_progress_bar()
    model.save_pretrained(folder / "model")
    engine = _engine(folder / "model", size, device)
    samples = torch.randint(VOCABULARY, (MICROBATCHES, 1, size.tokens + 1))
    ours = partial(_engine_step, engine, samples)
    theirs = partial(_plain_step, model, samples)

    times = dict(_implementations(model, samples))
    fastest = min(times, key=times.__getitem__)
    model.set_experts_implementation(fastest)
    found = [ours(), *_norms(_engine_gradients(engine))]
    wanted = [theirs(), *_norms((name, one.grad) for name, one in model.named_parameters())]
    if not torch.allclose(torch.tensor(found), torch.tensor(wanted), rtol=TOLERANCES[dtype]):
        raise SystemExit(f"{folder.name}: the loss and the gradients' norms are {found}, but {wanted} in transformers.")

    pairs = [(_seconds(theirs, device), _seconds(ours, device)) for _ in range(repeats)]
    plain_s, own_s = map(median, zip(*pairs, strict=True))
    sys.stderr.write(f"{folder.name}: {own_s * 1e3:,.1f} ms, and {plain_s * 1e3:,.1f} ms with {fastest}\n")
    return [plain / own for plain, own in pairs]


def _engine(source: Path, size: Size, device: str) -> StageEngine:
    settings = ["layout.stages=1", f"train.seq_len={size.tokens}", "train.microbatch_size=1", "model.expert_balance=0"]
    settings += [f"local.device={device}", f"local.dtype={'fp32' if device == 'cpu' else 'bf16'}"]
    settings += ["local.activation_checkpointing=false", "local.zero_stage=1"]
    config = load(None, [f"model.pretrained={source}", *SETTINGS, *settings])
    return StageEngine(EngineSpec(**Sections.taken_from(config), stage=whole_stage(config.model)))


def _engine_step(engine: StageEngine, samples: Tensor) -> float:
    engine.discard()
    total = 0.0
    for index, sample in enumerate(samples.numpy()):
        total += engine.loss((0, index), sample[:, :-1], sample[:, 1:], 1.0).loss
        engine.finish_weight_gradients((0, index))
    return total


def _engine_gradients(engine: StageEngine) -> Iterator[tuple[str, Tensor]]:
    shapes = engine.inventory()
    flat = torch.from_numpy(engine.export_gradient())
    return zip(shapes, flat.split_with_sizes([math.prod(shape) for shape in shapes.values()]), strict=True)


def _norms(gradients: Iterable[tuple[str, Tensor]]) -> tuple[float, float]:
    """Return the norm of the experts' gradients, and that of all others, in which it would be lost."""
    squares = {True: 0.0, False: 0.0}
    for name, gradient in gradients:
        squares[".experts." in name] += sum_of_squares(gradient.float().flatten())
    return math.sqrt(squares[True]), math.sqrt(squares[False])


def _plain_step(model: Any, samples: Tensor) -> float:
    model.zero_grad()
    total = 0.0
    for sample in samples.to(model.device):
        logits = model(input_ids=sample[:, :-1], use_cache=False).logits
        loss = torch.nn.functional.cross_entropy(logits[0].float(), sample[0, 1:])
        loss.backward()  # type: ignore[no-untyped-call]
        total += float(loss.detach())
    return total


def _implementations(model: Any, samples: Tensor) -> Iterator[tuple[str, float]]:
    """Yield the seconds of a step with each of transformers' implementations that could be the fastest.

    `batched_mm` copies an expert for each token, which would fill the memory. So each gets ever more tokens, and drops
    out as soon as a part of the step takes longer than the whole of another.
    """
    device = model.device.type
    tokens = samples.shape[-1] - 1
    best = float("inf")
    for name in dict.fromkeys(["grouped_mm", "eager", *ALL_EXPERTS_FUNCTIONS]):
        length = min(tokens, FEWEST_TOKENS)
        try:
            model.set_experts_implementation(name)
            _plain_step(model, samples[:1, :, :2])  # loads its kernels
            while (seconds := _seconds(partial(_plain_step, model, samples[..., : length + 1]), device)) < 2 * best:
                if length == tokens:
                    best = min(best, seconds)
                    yield name, seconds
                    break
                length = min(tokens, 4 * length)
            outcome = f"{seconds * 1e3:,.1f} ms for {length} of {tokens} tokens"
        except (ImportError, RuntimeError, ValueError) as error:
            outcome = f"does not run ({str(error).splitlines()[0]:.70})"
        sys.stderr.write(f"  {name}: {outcome}\n")


def _seconds(work: Callable[[], object], device: str) -> float:
    """Return the processor time on a CPU, and the elapsed time on a GPU."""
    clock = time.process_time if device == "cpu" else time.perf_counter
    accelerator(device).synchronize()
    began = clock()
    work()
    accelerator(device).synchronize()
    return clock() - began
