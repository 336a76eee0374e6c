"""A run with the real engine and real data is steered in virtual time, and compared with a plain torch loop."""

import json
import random
from dataclasses import replace

import numpy as np
import pytest
import torch

from actors.steps.consensus.change_order import ChangeOrder
from checkpoint.catalog import newest_good
from checkpoint.storage.store import Store
from orchestrator.config.loading import load
from orchestrator.data.samples.microbatches import FirstSample
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.samples.steered import identity
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.participants.specs import participant_spec
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.run.reference.training import Steered, run_reference
from orchestrator.testing.real_engine import real_engine
from orchestrator.testing.stub_crypto import StubCrypto
from sharding.model.stage import whole_model
from tests.integration.helpers import finish
from tests.sharding.support.engines import one_rank
from tests.worlds.runtime.numpy_model import RUN
from tests.worlds.runtime.world import RuntimeWorld

__all__ = ["one_rank"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]

SETTINGS = [
    *("model.hidden_size=16", "model.num_layers=2", "model.num_heads=2", "model.intermediate_size=32"),
    *("layout.stages=2", "layout.replicas=2", "layout.max_model_share=1", "codec.name=dense", f"run_id={RUN}"),
    *("train.seq_len=16", "train.microbatch_size=2", "train.num_microbatches=4", "train.validate_every=0"),
    *("optimizer.lr=0.01", "optimizer.warmup_steps=2", "optimizer.schedule=constant", "optimizer.weight_decay=0"),
    *("train.steps=40", "train.local_snapshot_interval=0", "data.holdout=0.01"),
]


class SteeredWorld(RuntimeWorld):
    def __init__(self, config, opener=None):
        opener = opener or OpenTokens(config.data, config.train)
        spec = replace(participant_spec(config, "", None, 0), tokens=opener)
        super().__init__(0, [2, 2], spec, compute_s=0.1, engine=real_engine, tokens=opener)

    @property
    def decision(self):
        return self.invariants.decisions[max(self.invariants.decisions)]

    def steer(self, after_step, values):
        """Return the step that the voters have chosen."""
        self.until(lambda: after_step in self.invariants.steps, 600)
        order = ChangeOrder(len(self.decision.changes), json.dumps(values))
        signature = StubCrypto(self._secrets, "").sign(order.text(RUN, self.spec.config_hash))
        home = self.named("s0r0")
        home.inside(home.runtime.change_settings, replace(order, signature=signature))
        self.until(lambda: len(self.decision.changes) > order.number, 600)
        return self.decision.changes[-1].step

    @property
    def losses(self):
        return [record.loss for _, record in sorted(self.invariants.steps.items()) if record.loss is not None]


def text_file(folder, name, words):
    rng = random.Random(name)
    (folder / name).write_text(" ".join(rng.choice(words) for _ in range(6000)))
    return str(folder / name)


@pytest.fixture
def sources(tmp_path):
    return text_file(tmp_path, "a.txt", ["red", "green", "blue"]), text_file(tmp_path, "b.txt", ["one", "two", "ten"])


def torch_losses(config, steps, clips_from=float("inf")):
    """Train on each step's rows with its learning rate."""
    model = whole_model(config.model, config.train.seed)
    optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95), weight_decay=0)
    losses = []
    for step, (rate, rows) in enumerate(steps):
        ids = torch.from_numpy(np.array(rows)).long()
        loss = torch.nn.functional.cross_entropy(model(ids[:, :-1]).flatten(0, 1), ids[:, 1:].flatten())
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0 if step < clips_from else 0.05)
        optimizer.param_groups[0]["lr"] = rate
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    return losses


def test_a_steered_run_equals_a_torch_loop_and_the_reference_and_resumes_with_its_changes(sources, tmp_path):
    saving = [f"checkpoint.url={tmp_path / 'store'}", "checkpoint.interval=1000"]
    config = resolve_config(load(None, [*SETTINGS, f"data.source={sources[0]}", *saving]))
    opener = OpenTokens(config.data, config.train)
    first, second = opener(), opener.added_source({"source": sources[1]})
    a, b = ({"source": name, "fingerprint": identity(one)} for name, one in zip(sources, (first, second), strict=True))
    with SteeredWorld(config) as world:
        larger = world.steer(1, {"optimizer.lr": 0.005, "train.num_microbatches": 6, "optimizer.max_grad_norm": 0.05})
        mixed = world.steer(larger + 1, {"data.mix": [a | {"weight": 1}, b | {"weight": 3}]})
        only_b = world.steer(mixed + 1, {"data.mix": [b | {"weight": 1}]})
        ending = {"optimizer.schedule": "wsd", "optimizer.decay_start": "+0", "train.steps": "+5"}
        decay = world.steer(only_b + 1, {"data.mix": [a | {"weight": 1}, b | {"weight": 1}], **ending})
        finish(world)
        losses, decision = world.losses, world.decision
    assert not decision.rollbacks

    steps = []
    used = [0, 0]
    for step in range(decay + 5):
        rate = 0.01 * min(1, (step + 1) / 2) if step < larger else 0.005 * (1 - 0.9 * max(0, step + 1 - decay) / 5)
        counts = [(8, 0), (12, 0), (3, 9), (0, 12), (6, 6)][sum(step >= one for one in (larger, mixed, only_b, decay))]
        rows = []
        for place, source in enumerate((first, second)):
            rows += [source.train_sample(used[place] + row) for row in range(counts[place])]
            used[place] += counts[place]
        steps.append((rate, rows))
    assert losses == pytest.approx(torch_losses(config, steps, larger), rel=1e-5)

    followed = []
    steered = Steered(config.steering.after(decision.changes), opener)
    run_reference(config.model, config.optimizer, config.train, first, followed.append, threads=1, steered=steered)
    assert losses == pytest.approx([one.loss for one in followed[:-1]], rel=1e-5)

    assert newest_good(Store.open(config.checkpoint.url))[0].id.commit == decay + 5
    resuming = [f"checkpoint.resume={config.checkpoint.url}", f"checkpoint.resume_commit={decay + 1}"]
    again = [*SETTINGS, f"data.source={sources[0]}", *resuming]
    resumed = resolve_checkpoint(resolve_config(load(None, again)))
    assert resumed.total_steps == decay + 5
    assert resumed.steering.learning_rate(decay + 2) == pytest.approx(steps[decay + 2][0])
    later = OpenTokens(config.data, config.train, FirstSample(decay + 1, resumed.checkpoint.first_sample))
    tokens = later.steered(later(), resumed.steering)
    rows = np.concatenate([tokens.microbatch(decay + 2, index) for index in range(6)])
    assert sorted(map(tuple, rows)) == sorted(map(tuple, steps[decay + 2][1]))

    edited = resolve_checkpoint(resolve_config(load(None, [*again, "optimizer.lr=0.02"])))
    assert (edited.steering.newest.optimizer.lr, edited.steering.newest.train.num_microbatches) == (0.02, 6)


class WithGarbage(OpenTokens):
    """The samples of step 22 are random bytes."""

    def __call__(self):
        tokens = super().__call__()
        clean = tokens.train_sample

        def sample(number):
            return np.random.default_rng(number).integers(128, 256, 17) if number // 8 == 22 else clean(number)

        tokens.train_sample = sample
        return tokens


def test_a_planted_batch_of_garbage_is_skipped_without_a_person(sources, tmp_path):
    saving = [f"checkpoint.url={tmp_path / 'store'}", "checkpoint.interval=15", "train.max_spike_rollbacks=1"]
    config = resolve_config(load(None, [*SETTINGS, f"data.source={sources[0]}", *saving, "train.steps=26"]))
    with SteeredWorld(config, WithGarbage(config.data, config.train)) as world:
        finish(world)
        assert world.decision.rollbacks == ((22, 15),)
        losses = world.losses
    clean = OpenTokens(config.data, config.train)()
    batches = [*range(15), *range(23, 34)]
    rows = [[clean.train_sample(8 * batch + row) for row in range(8)] for batch in batches]
    rates = [0.01 * min(1, (step + 1) / 2) for step in range(26)]
    assert losses == pytest.approx(torch_losses(config, zip(rates, rows, strict=True)), rel=1e-5)
