"""The same preference tuning by TRL's DPOTrainer, which reads the rows itself and has its own reference."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path
from typing import Any

import datasets
import torch
import transformers
import trl

from benchmarks.finetune.peer import their_model, trainable
from orchestrator.config.run_config import RunConfig
from orchestrator.data.samples.source import OpenTokens
from sharding.plan.pairs import trained_pair


def trl_steps(config: RunConfig) -> list[dict[str, float]]:
    """Return the loss, the margin and the accuracy of each step of a resolved config with a constant learning rate.

    TRL gets from Tessera only the order of the rows and the adapters' initial values.
    """
    model = config.model
    train = config.train
    optimizer = config.optimizer
    assert (optimizer.schedule, optimizer.warmup_steps) == ("constant", 0)
    rows = [json.loads(line) for line in Path(config.data.source).read_text().splitlines()]
    source: Any = OpenTokens(config.data, train)()
    order = [source.row_of(trained_pair(train, position)) for position in range(train.steps * train.pairs_per_step)]
    datasets.disable_progress_bars()
    with tempfile.TemporaryDirectory() as folder:
        settings = trl.DPOConfig(
            output_dir=folder,
            beta=train.dpo_beta,
            max_length=train.seq_len + 1,
            max_steps=train.steps,
            per_device_train_batch_size=train.microbatch_size // 2,
            gradient_accumulation_steps=train.num_microbatches,
            learning_rate=optimizer.lr,
            lr_scheduler_type="constant",
            adam_beta1=optimizer.beta1,
            adam_beta2=optimizer.beta2,
            adam_epsilon=optimizer.eps,
            weight_decay=optimizer.weight_decay,
            max_grad_norm=optimizer.max_grad_norm,
            use_cpu=True,
            bf16=False,
            logging_steps=1,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
        )
        trainer: Any = trl.DPOTrainer(
            trainable(model, train.seed),
            None if model.lora_rank else their_model(model.pretrained),
            settings,
            train_dataset=datasets.Dataset.from_list([rows[number] for number in order]),
            processing_class=transformers.AutoTokenizer.from_pretrained(model.pretrained),
        )
        trainer._get_train_sampler = torch.utils.data.SequentialSampler
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.train()
    names = {"loss": "loss", "margin": "rewards/margins", "accuracy": "rewards/accuracies"}
    logged = (one for one in trainer.state.log_history if "loss" in one)
    return [{ours: one[theirs] for ours, theirs in names.items()} for one in logged]
