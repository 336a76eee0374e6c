"""The same fine-tuning by transformers, peft and torch's AdamW, in one process: the outside reference.

python -m benchmarks.finetune.peer section.key=value ...    prints the steps as JSON
"""

from __future__ import annotations

import dataclasses
import json
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
import transformers
from peft import LoraConfig, get_peft_model
from torch import Tensor

from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.preparation.resolve import resolve_config
from sharding.config import ModelConfig, OptimizerConfig
from sharding.model.initial_values import initial_value
from sharding.model.stage import whole_model
from sharding.parallel.frozen import bitsandbytes_operators
from sharding.plan.lr_schedule import learning_rate
from sharding.plan.presets import ALL_LINEAR
from sharding.pretrained.names import hub_name, is_adapter

IGNORED = -100
"""The label that transformers does not count."""
THREADS = 2
Batch = tuple[Tensor, Tensor]
"""Token ids [B, T], and the label that follows each."""


def their_model(source: str, four_bits: dict[str, Any] | None = None) -> Any:
    """Return a model as transformers loads it, in fp32, or quantised with these settings of bitsandbytes."""
    transformers.logging.disable_progress_bar()
    if four_bits is None:
        return transformers.AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32)
    bitsandbytes_operators()  # so that its import fetches nothing
    given = {
        "quantization_config": transformers.BitsAndBytesConfig(load_in_4bit=True, **four_bits),
        "device_map": "cpu",
    }
    # On some processors, a pass in evaluation mode repacks the weights, and they have no input gradient afterwards.
    return transformers.AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32, **given).train()


def trainable(model: ModelConfig, seed: int) -> Any:
    """Return transformers' model as Tessera trains it: untied, or with peft's adapters, which begin as ours."""
    theirs = their_model(model.pretrained, {"bnb_4bit_quant_type": "nf4"} if model.frozen == "nf4" else None)
    if not model.lora_rank:
        theirs.lm_head.weight = torch.nn.Parameter(theirs.lm_head.weight.detach().clone())
        return theirs
    targets = ALL_LINEAR if ALL_LINEAR in model.lora_targets else model.lora_targets
    theirs = get_peft_model(theirs, LoraConfig(r=model.lora_rank, lora_alpha=model.lora_alpha, target_modules=targets))
    adapters = {name.replace(".default", ""): one for name, one in theirs.named_parameters() if one.requires_grad}
    for name, one in whole_model(dataclasses.replace(model, pretrained=""), seed, "meta").named_parameters():
        if is_adapter(name):
            adapters.pop(hub_name(name)).data.copy_(initial_value(model, seed, name, one.shape))
    assert not adapters, "peft has other adapters"
    return theirs


def train(theirs: Any, optimizer: OptimizerConfig, steps: Sequence[Sequence[Batch]]) -> Iterator[float]:
    """Train on the microbatches of each step as transformers' Trainer does; yield the loss of each step."""
    trained = [one for one in theirs.parameters() if one.requires_grad]
    groups = [
        {"params": [one for one in trained if one.ndim > 1], "weight_decay": optimizer.weight_decay},
        {"params": [one for one in trained if one.ndim == 1], "weight_decay": 0.0},
    ]
    updates = torch.optim.AdamW(groups, betas=(optimizer.beta1, optimizer.beta2), eps=optimizer.eps, fused=True)
    for step, batches in enumerate(steps):
        counted = sum(int((labels != IGNORED).sum()) for _, labels in batches)
        total = 0.0
        for ids, labels in batches:
            given = {"labels": labels, "shift_labels": labels.contiguous(), "num_items_in_batch": counted}
            loss = theirs(input_ids=ids, use_cache=False, **given).loss
            loss.backward()
            total += loss.item()
        torch.nn.utils.clip_grad_norm_(trained, optimizer.max_grad_norm or torch.inf)
        for group in updates.param_groups:
            group["lr"] = learning_rate(optimizer, step, len(steps))
        updates.step()
        updates.zero_grad()
        yield total


def batch_of(sample: Any) -> Batch:
    """Return a sample [B, T + 1], in which `~id` is a token that does not count, as transformers takes it."""
    marked = torch.from_numpy(sample).long()
    return marked.where(marked >= 0, ~marked)[:, :-1], marked.where(marked >= 0, IGNORED)[:, 1:]


def losses_of(config: RunConfig) -> Iterable[float]:
    """Return the losses of a resolved config's training, on its samples. Each step is trained when it is asked for."""
    tokens = OpenTokens(config.data, config.train)()
    microbatches = range(config.train.num_microbatches)
    steps = [[batch_of(tokens.microbatch(step, index)) for index in microbatches] for step in range(config.train.steps)]
    theirs = trainable(config.model, config.train.seed)
    if config.local.dtype == "bf16":  # as Trainer's `bf16=True` with a model that is loaded in that type
        for frozen in (one for one in theirs.parameters() if not one.requires_grad):
            frozen.data = frozen.data.bfloat16()
        theirs.forward = torch.autocast("cpu", torch.bfloat16)(theirs.forward)
    return train(theirs, config.optimizer, steps)


def main() -> None:
    """Train with the settings of the command line; print the loss of each step, and the time at which it ended."""
    torch.set_num_threads(THREADS)
    steps = [
        {"loss": loss, "time": time.perf_counter()} for loss in losses_of(resolve_config(load(None, sys.argv[1:])))
    ]
    sys.stdout.write(json.dumps({"steps": steps}) + "\n")


if __name__ == "__main__":
    main()
