"""What codecs cost a pretrained model in 4 stages: loss and gradients of its frozen weights, and a fine-tuning.

One process passes the tensors through the product's codecs and calibration, as `tessera reference` does. Results are
kept in the cache, so that an interrupted measurement continues.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import fmean, stdev

import torch
from rich.progress import track
from torch import Tensor

from benchmarks.finetune.peer import their_model
from benchmarks.finetune.text import CODE, MODEL, write_prose
from benchmarks.result_cache import ResultCache
from checkpoint.commit import commit, finalize_stage
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId, PartPlace
from checkpoint.format.slices import TensorSlice
from checkpoint.part_writer import WriteSizes
from checkpoint.storage.store import Store
from checkpoint.write_part import write_part
from orchestrator.artifacts.export.export import export_model
from orchestrator.artifacts.export.saved_model import open_saved_model
from orchestrator.artifacts.saved.saved_tokenizer import save_tokenizer
from orchestrator.config.loading import as_yaml, load
from orchestrator.config.run_config import RunConfig
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.run.reference.training import train_whole_model
from sharding.codecs.boundary import build_boundaries
from sharding.codecs.preparation import calibration_length
from sharding.codecs.whole_model import Crossings
from sharding.model.interface import StageModule
from sharding.model.loss import mean_cross_entropy
from sharding.model.stage import build_stage, whole_model
from sharding.plan.codec_steps import Coding
from sharding.plan.partition import partition

STAGES = 4
COMMON = [
    f"model.pretrained={MODEL}",
    f"layout.stages={STAGES}",
    "data.holdout=0.25",
    "train.seq_len=256",
    "train.microbatch_size=1",
    "train.num_microbatches=2",
    "train.validation_microbatches=24",
    "train.validate_every=0",
]
TUNING = [
    "model.lora_rank=8",
    "model.lora_alpha=8",
    "model.lora_targets=all-linear",
    "optimizer.lr=1e-3",
    "train.steps=24",
]
CODECS = {
    "dense": ["codec.name=dense"],
    "int8": ["codec.name=quantized"],
    "4x": ["codec.name=transform", "codec.ratio=4"],
    "8x": ["codec.name=transform", "codec.ratio=8"],
}

# So many gradients are compared, each of so many sequences.
GRADIENTS = 2
SEQUENCES = 4


def frozen(cache: ResultCache) -> dict[str, float]:
    """Return the excess of the held-out loss, and the cosine of the first stage's gradient, with standard errors."""
    figures: dict[str, float] = {}
    for text in ("prose", "code"):
        exact_losses, exact_gradients = _frozen(cache, text, "dense")
        for codec in ("int8", "4x", "8x"):
            losses, gradients = _frozen(cache, text, codec)
            pairs = zip(gradients, exact_gradients, strict=True)
            cosines = [float(torch.cosine_similarity(one.double(), exact.double(), 0)) for one, exact in pairs]
            figures |= _excess(f"loss_excess_at_{codec}_{text}", losses, exact_losses)
            figures |= _mean(f"gradient_cosine_at_{codec}_{text}", cosines)
    worse = {
        f"{name}_at_{codec}": choose(figures[f"{name}_at_{codec}_{text}"] for text in ("prose", "code"))
        for name, choose in (("loss_excess", max), ("gradient_cosine", min))
        for codec in ("4x", "8x")
    }
    return worse | figures


def finetuned(cache: ResultCache) -> dict[str, float]:
    """Return the excess of the exported model's held-out loss on prose, after a fine-tuning through each codec."""
    before = _kept(cache, "before", lambda: _their_losses(MODEL, _config(cache.folder, "prose", "dense")))
    exact = _finetuned(cache, "dense")
    figures = {"loss_before_finetuning": fmean(before), "finetuned_loss": fmean(exact)}
    for codec in ("4x", "8x"):
        figures |= _excess(f"finetuned_loss_excess_at_{codec}", _finetuned(cache, codec), exact)
    return figures


def _frozen(cache: ResultCache, text: str, codec: str) -> tuple[list[float], list[Tensor]]:
    """Return the loss of each held-out sequence, and gradients of all weights of the first stage."""

    def measure() -> tuple[list[float], list[Tensor]]:
        config = _config(cache.folder, text, codec)
        whole = _model(cache, text, config).requires_grad_(False)
        losses = []
        gradients = []
        first = [whole.get_parameter(name).requires_grad_() for name in _names(config, 0)]
        for number, ids in enumerate(track(_held_out(config), f"{text}, {codec}")):
            with torch.set_grad_enabled(number < GRADIENTS * SEQUENCES):
                losses.append(_loss(whole, ids))
            if number < GRADIENTS * SEQUENCES and (number + 1) % SEQUENCES == 0:
                gradients.append(torch.cat([one.grad.flatten().bfloat16() for one in first if one.grad is not None]))
                whole.zero_grad()
        return losses, gradients

    return _kept(cache, f"{text}-{codec}", measure)


def _finetuned(cache: ResultCache, codec: str) -> list[float]:
    """Return the loss of each held-out sequence after fine-tuning, export and loading by transformers."""

    def measure() -> list[float]:
        config = _config(cache.folder, "prose", codec, *TUNING)
        work = cache.folder / f"run-{codec}"
        whole = _model(cache, "prose", config)
        steps = iter(track(range(config.train.steps + 1), f"tuning, {codec}"))
        tokens = OpenTokens(config.data, config.train)()
        train_whole_model(whole, config.optimizer, config.train, tokens, lambda _: None, lambda _: _advance(steps))
        shutil.rmtree(work, ignore_errors=True)
        _save(whole, config, str(work / "checkpoints"))
        export_model(open_saved_model(str(work / "checkpoints")), work / "model")
        losses = _their_losses(str(work / "model"), config)
        shutil.rmtree(work)
        return losses

    return _kept(cache, f"finetuned-{codec}", measure)


def _advance(steps: Iterator[int]) -> None:
    next(steps)


def _config(folder: Path, text: str, codec: str, *more: str) -> RunConfig:
    source = CODE if text == "code" else write_prose(folder)
    return resolve_data(load(None, [*COMMON, f"data.source={source}", *CODECS[codec], *more]))


def _model(cache: ResultCache, text: str, config: RunConfig) -> StageModule:
    """Return the model with the codecs at its boundaries, calibrated with the first samples as in a run."""
    whole = whole_model(config.model, 0)
    train = config.train
    crossings = Crossings(whole, partition(config.model, STAGES), build_boundaries(config.codec, config.model, STAGES))

    def calibrate() -> list[Tensor]:
        tokens = OpenTokens(config.data, train)()
        trained = [one for one in whole.parameters() if one.requires_grad]
        for one in trained[1:]:  # one gradient suffices to pass all boundaries
            one.requires_grad_(False)
        for step in track(range(calibration_length(config.codec, config.model, train)), f"{text}, calibration"):
            for index in range(train.num_microbatches):
                ids = torch.from_numpy(tokens.microbatch(step, index)).long()
                crossings.expect(ids[:, 1:], Coding.CALIBRATION)
                _loss(whole, ids)
        for one in trained:
            one.requires_grad_().grad = None
        crossings.finish_calibration()
        crossings.expect(torch.empty(0))
        return [one.state for one in crossings.calibrations]

    if crossings.calibrations:
        for one, state in zip(crossings.calibrations, _kept(cache, f"{text}-calibration", calibrate), strict=True):
            one.load(state)
    return whole


def _loss(whole: StageModule, ids: Tensor) -> float:
    """Return the loss of samples, and add their gradient if torch records one."""
    loss = mean_cross_entropy(whole(ids[:, :-1]), ids[:, 1:])
    if loss.requires_grad:
        torch.autograd.backward(loss)
    return loss.item()


def _held_out(config: RunConfig) -> list[Tensor]:
    tokens = OpenTokens(config.data, config.train)()
    count = config.train.validation_microbatches
    assert tokens.description.validation_windows >= count
    return [torch.from_numpy(tokens.validation(index)).long() for index in range(count)]


@torch.no_grad()
def _their_losses(source: str, config: RunConfig) -> list[float]:
    model = their_model(source)
    return [float(model(ids, labels=ids).loss) for ids in track(_held_out(config), "transformers")]


def _names(config: RunConfig, stage: int) -> list[str]:
    """Return the parameters that a stage trains."""
    held = build_stage(config.model, partition(config.model, STAGES)[stage], 0, "meta")
    return [name for name, one in held.named_parameters() if one.requires_grad]


def _save(whole: StageModule, config: RunConfig, url: str) -> None:
    """Write the checkpoint that the stages of a run would write, without the optimizer's state."""
    store = Store.open(url)
    id = CheckpointId(0, config.train.steps)
    receipts = []
    for stage in range(STAGES):
        state = {f"model.{name}": whole.get_parameter(name).detach() for name in _names(config, stage)}
        slices = [TensorSlice(name, "float32", (*one.shape,), (0, 0), (*one.shape,)) for name, one in state.items()]
        place = PartPlace(id, stage, 0, 1, "bench")
        sizes = WriteSizes(1 << 24, 1 << 22, 1 << 16, 1)
        part = write_part(store, place, slices, list(zip(slices, state.values(), strict=True)), sizes)
        receipts.append(finalize_stage(store, id, stage, [part], slices))
    save_tokenizer(store, config)
    commit(store, Manifest(id, "bench", 0, tuple(receipts), as_yaml(config, for_sharing=True)))


def _kept[T](cache: ResultCache, name: str, measure: Callable[[], T]) -> T:
    """Return a result with tensors. This file has all its settings, so the hash of the code covers them."""
    path = cache.find(name, (), ".pt")
    if path is None:
        path = cache.path(name, (), ".pt")
        cache.store(path, lambda file: torch.save(measure(), file))
    kept: T = torch.load(path)
    return kept


def _excess(name: str, losses: list[float], exact: list[float]) -> dict[str, float]:
    return _mean(name, [(one - other) / fmean(exact) for one, other in zip(losses, exact, strict=True)])


def _mean(name: str, values: list[float]) -> dict[str, float]:
    return {name: fmean(values), f"{name}_error": stdev(values) / math.sqrt(len(values))}
