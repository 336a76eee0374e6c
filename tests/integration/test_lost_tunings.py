"""A fine-tuning on a Ray cluster loses a stage, and the product's engines go back in place. In virtual time."""

from __future__ import annotations

import json
import math
from dataclasses import replace
from pathlib import Path

import pytest

from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.saved_tokenizer import save_tokenizer
from orchestrator.testing.real_engine import real_engine
from tests.integration import tuning
from tests.integration.nodes_world import HeadLink
from tests.sharding.support.engines import one_rank  # noqa: F401 (a fixture)
from tests.worlds.runtime.world import RuntimeWorld

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]


class Cluster(RuntimeWorld):
    """Its participants always reach Ray's head. It has no driver."""

    def __init__(self, spec):
        self._head = HeadLink({}, lambda: True)
        super().__init__(0, [1, 1, 1], spec, compute_s=1.0, engine=real_engine, tokens=spec.tokens)

    def _add(self, *arguments, **changes):
        home = super()._add(*arguments, **changes)
        home.head = self._head
        return home

    def train_until(self, condition):
        while not condition():
            assert self.now < 300
            for home in self.homes.values():
                if home.up and home.runtime is not None:
                    home.runtime.renew_lease(math.inf)
            self.run(0.25)


@pytest.mark.parametrize("adapter", [(), tuning.LORA], ids=["full", "lora"])
@pytest.mark.parametrize(("interval", "commit"), [(2, 2), (100, 0)], ids=["checkpoint", "start"])
def test_the_losses_are_those_of_an_undisturbed_run(tmp_path, monkeypatch, adapter, interval, commit):
    monkeypatch.chdir(tmp_path)
    tuning.write_base(num_hidden_layers=3)
    rows = [{"prompt": f"What is {number}?", "completion": f"It is {number**3}."} for number in range(100, 120)]
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    saving = ("checkpoint.url=saved", f"checkpoint.interval={interval}", "train.local_snapshot_interval=0")
    config = tuning.resolved("layout.stages=3", "train.steps=5", "optimizer.ema=0.5", *saving, *adapter)
    save_tokenizer(Store.open(config.checkpoint.url), config)
    spec = replace(tuning.spec_of(config), is_supervised=True)
    with Cluster(spec) as world:
        first, lost, last = world.homes.values()
        decisions = world.invariants.decisions
        world.train_until(lambda: first.participant is not None and first.participant.step == 3)
        shards = [first.shards, last.shards]
        world.crash(lost)
        world.arrive("newcomer")
        world.train_until(lambda: any(decision.finished for decision in decisions.values()))
        assert decisions[max(decisions)].rollbacks == ((3, commit),)
        assert [first.shards, last.shards] == shards
        trained = tuning.records(world)
    expected = tuning.in_one_process(config)
    assert [step.loss for step in trained[:5]] == pytest.approx([step.loss for step in expected[:5]], abs=1e-5)
    assert trained[-1].validation_loss == pytest.approx(expected[-1].validation_loss, abs=1e-5)
