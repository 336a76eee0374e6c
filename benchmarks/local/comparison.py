"""Both sides of a case of `equality.py`: the process with the plain loop, and the ranks with Tessera's engine."""

from __future__ import annotations

import os
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from safetensors.torch import load_file
from torch import Tensor

from benchmarks.local import cases, plain_loop
from benchmarks.local.cases import Case, Training
from benchmarks.local.engine_rank import EngineRank
from benchmarks.local.plain_loop import Curve
from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from sharding.config import ModelConfig
from sharding.pretrained.stage_tensors import stored_place

PLAIN_RECIPE = (
    *("optimizer.name=adamw", "optimizer.schedule=constant", "optimizer.warmup_steps=0", f"optimizer.lr={cases.LR}"),
    *(f"optimizer.beta1={cases.BETAS[0]}", f"optimizer.beta2={cases.BETAS[1]}", f"optimizer.eps={cases.EPS}"),
    *(f"optimizer.weight_decay={cases.WEIGHT_DECAY}", f"optimizer.max_grad_norm={cases.MAX_GRAD_NORM}"),
    *("model.implementation=transformers", "model.dropout=false", "data.tokenizer=bytes", "codec.name=dense"),
    *("local.dtype=fp32", "local.threads=1", "local.compile=false", "local.activation_checkpointing=false"),
)
"""The settings with which a run computes what `plain_loop.train` does."""
WHOLE_MODEL = ("layout.stages=1", "layout.replicas=1", "layout.max_model_share=1")


class Reference:
    """Writes the models, trains each of them once with the plain loop, and compares."""

    def __init__(self, folder: Path) -> None:
        torch.set_num_threads(1)
        transformers.logging.set_verbosity_error()
        self._folder = folder
        self._folders: dict[Training, Path] = {}
        self._curves: dict[Training, Curve] = {}

    def config(self, case: Case, device: str) -> RunConfig:
        """Return the run config of a case. Raises ConfigError."""
        training = case.training
        if training not in self._folders:
            self._folders[training] = self._folder / f"{training.family}-{len(self._folders)}"
            plain_loop.write_start(training, self._folders[training])
        folder = self._folders[training]
        settings = [f"model.pretrained={folder / 'model'}", f"local.device={device}", f"train.steps={cases.STEPS}"]
        settings += [f"train.seq_len={training.tokens}", f"train.microbatch_size={training.rows}"]
        settings.append(f"train.num_microbatches={cases.MICROBATCHES}")
        if training.mask_documents:
            settings += ["model.mask_documents=true", f"model.separator_id={cases.SEPARATOR}"]
        if training.lora_rank:
            settings.append(f"model.adapter={folder / 'adapter'}")
        elif "experts" in (folder / "model" / "config.json").read_text():
            settings.append(f"model.expert_balance={cases.BALANCE}")
        return load(None, [*PLAIN_RECIPE, *WHOLE_MODEL, *settings, *case.settings.split()])

    def errors(self, training: Training, model: ModelConfig, ranks: list[dict[str, Any]]) -> dict[str, Any]:
        """Return the largest differences between the plain loop and any rank's result of `TrainedRank.train`."""
        folder = self._folders[training]
        if training not in self._curves:
            plain = plain_loop.load_start(training, folder)
            separator = cases.SEPARATOR if training.mask_documents else None
            self._curves[training] = plain_loop.train(plain, plain_loop.random_samples(training), separator)
            plain.save_pretrained(folder / "trained")
        curve = self._curves[training]
        wanted = _weights_in(folder / "trained")
        start = _weights_in(folder / ("adapter" if training.lora_rank else "model"))
        weight_errors = [pair for rank in ranks for pair in _weight_errors(model, rank["weights"], wanted)]
        weight_error, worst = max(weight_errors)
        return {
            "loss": _largest(np.array([rank["losses"] for rank in ranks]) - curve.losses),
            "weight": weight_error,
            "norm": _largest(np.array([rank["norms"] for rank in ranks]) / curve.norms - 1),
            "worst": worst,
            "moved": max(_largest(wanted[name] - start[name]) for name in wanted),
        }


def _weights_in(folder: Path) -> dict[str, Tensor]:
    (file,) = folder.glob("*.safetensors")
    return dict(load_file(file))


def _largest(differences: Any) -> float:
    return float(torch.as_tensor(differences).abs().nan_to_num(torch.inf).max())


def _weight_errors(model: ModelConfig, found: dict[str, Any], wanted: dict[str, Tensor]) -> list[tuple[float, str]]:
    """Return the largest difference in each tensor of transformers' file. It is infinite for one that we lack."""
    errors = []
    missing = set(wanted)
    for name, values in found.items():
        place = stored_place(model, name, values.shape)
        missing.discard(place.name)
        theirs = wanted[place.name] if place.expert is None else wanted[place.name][place.expert]
        ours = torch.from_numpy(values)
        if place.terms:
            ours = ours.view(place.terms, *place.shape).sum(0)
        errors.append((_largest((ours.T if place.transposed else ours) - theirs), name))
    return errors + [(torch.inf, name) for name in missing]


class TrainedRank:
    """One rank of a case."""

    def __init__(self, config: RunConfig, rank: int, rendezvous: str) -> None:
        if config.local.device == "cuda":
            # NCCL refuses two ranks on one GPU of one host. As hosts of their own, they talk over loopback.
            if torch.cuda.device_count() < config.local.world_size:
                os.environ["NCCL_HOSTID"] = f"rank-{os.getpid()}"
            os.environ["NVIDIA_TF32_OVERRIDE"] = "0"
        self._rank = EngineRank(config, rank, rendezvous)

    def train(self, training: Training) -> dict[str, Any]:
        """Return the values of a `Curve`, and the final weights."""
        losses, norms = zip(*map(self._rank.step, plain_loop.random_samples(training)), strict=True)
        weights = {name: values.detach().cpu().numpy().copy() for name, values in self._rank.engine.full_parameters()}
        return asdict(Curve(list(losses), list(norms))) | {"weights": weights}
