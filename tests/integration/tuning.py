"""Fine-tunings of a tiny model, from the settings to the checkpoint, by whole participants in virtual time."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.saved_tokenizer import save_tokenizer
from orchestrator.config.loading import load
from orchestrator.config.paths import with_absolute_paths
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.participants.specs import participant_spec
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.run.reference.training import run_reference
from orchestrator.testing.real_engine import real_engine
from tests.orchestrator.data.chat.models import model_folder
from tests.sharding.pretrained.models import save_model
from tests.worlds.runtime.world import RuntimeWorld

SETTINGS = (
    *("run_id=tuning", "model.pretrained=base", "data.source=rows.jsonl", "data.holdout=0.2", "codec.name=dense"),
    *("layout.stages=2", "layout.replicas=1", "layout.max_model_share=1", "train.seq_len=96", "train.steps=4"),
    *("train.num_microbatches=2", "train.microbatch_size=4", "train.validation_microbatches=2"),
    *("train.validate_every=2", "optimizer.lr=0.002", "optimizer.schedule=constant", "optimizer.warmup_steps=0"),
)
LORA = ("model.lora_rank=4", "model.lora_targets=all-linear")


def write_base(family="llama 3", **sizes):
    """Write a model with a chat template into the folder `base`."""
    save_model(model_folder(Path("base")), family, **sizes)


def resolved(*settings, events=None):
    report = ([] if events is None else events).append
    return resolve_checkpoint(
        resolve_data(with_absolute_paths(load(None, [*SETTINGS, *settings])), None, report), report
    )


def spec_of(config):
    return replace(participant_spec(config, "", None, 0), folder="")


def world_of(config):
    if config.checkpoint.url:
        save_tokenizer(Store.open(config.checkpoint.url), config)
    spec = spec_of(config)
    layout = [config.layout.replicas] * config.layout.stages
    return RuntimeWorld(0, layout, spec, compute_s=1.0, engine=real_engine, tokens=spec.tokens)


def records(world):
    """Finish the run, and return its steps with the closing one."""
    world.until(lambda: any(one.finished for one in world.invariants.decisions.values()), 5000, "the end of the run")
    decided = (one.record for one in world.invariants.decisions.values() if one.record)
    return list({step.step: step for record in decided for step in record.single_steps()}.values())


def trained(config):
    with world_of(config) as world:
        return records(world)


def in_one_process(config):
    steps, given = [], {"threads": 1, "stages": config.layout.stages, "codec": config.codec}
    run_reference(config.model, config.optimizer, config.train, spec_of(config).tokens(), steps.append, **given)
    return steps


def losses(steps):
    return [loss for one in steps for loss in (one.validation_loss, one.loss) if loss is not None]
