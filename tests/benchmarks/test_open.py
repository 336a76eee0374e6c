"""The parts of `scripts/bench open`, and the stacked replicas of `scripts/bench averaging --replicas`, made small."""

from __future__ import annotations

import pytest
import torch

from actors.steps.consensus.details import DetailsReader
from benchmarks.averaging.many_replicas import CHOSEN, HOMES, study_config
from benchmarks.averaging.stacked import Candidate, StackedReplicas
from benchmarks.finetune.text import write_prose
from benchmarks.open.long_round import LongRound
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.reference.local_steps import ReplicatedModel
from orchestrator.run.reference.routes import RoundRoutes
from orchestrator.run.reference.training import train_steps
from sharding.plan.lr_schedule import learning_rate

pytestmark = pytest.mark.slow
SMALL = ["layout.replicas=3", "averaging.interval=3", "averaging.growth=0", "train.steps=6", "train.validate_every=0"]
SMALL += ["train.num_microbatches=3", "train.microbatch_size=2", "train.seq_len=8", "optimizer.warmup_steps=2"]


def stacked(config, candidate=Candidate.NONE):
    tokens = OpenTokens(config.data, config.train)()
    model = StackedReplicas(config, candidate)
    for steps in config.rounds.starting_at(0):
        for step in steps:
            rows = torch.cat([torch.from_numpy(tokens.microbatch(step, index)) for index in range(3)]).long()
            model.inner_step(rows, step, learning_rate(config.optimizer, step, config.train.steps))
        model.end_round(steps)
    return torch.cat([one.flatten() for one in model.common.values()])


@pytest.mark.parametrize("settings", [CHOSEN, HOMES], ids=["muon", "adamw"])
def test_stacked_replicas_learn_what_the_reference_of_a_run_does(settings, tmp_path):
    config = study_config([*settings, *SMALL], write_prose(tmp_path))
    rounds = [RoundRoutes(first, [[("0",), ("1",), ("2",)]] * 3) for first in (0, 3)]
    reference = ReplicatedModel(config, rounds)
    initial = torch.cat([one.flatten() for one in reference.weights().values()])
    tokens = OpenTokens(config.data, config.train)()
    train_steps(reference, config.optimizer, config.train, tokens, lambda step: None, config.codec_steps)
    learned = torch.cat([one.flatten() for one in reference.weights().values()])
    assert (stacked(config) - learned).norm() < 0.01 * (learned - initial).norm()
    for candidate in set(Candidate) - {Candidate.NONE}:
        assert (stacked(config, candidate) - learned).norm() > 0.01 * (learned - initial).norm()


def test_the_record_of_a_round_with_losses_counts_each_microbatch_once_in_less_than_a_bitmap_for_each_member():
    members, microbatches, steps = 100, 128, 16
    record = DetailsReader().read(LongRound(members, 2, microbatches, steps).run().thin.details).record
    assert len(record.work) == 90
    for stage in range(2):
        counted = sorted(index for name, own in record.work.items() if record.stages[name] == stage for index in own)
        assert counted == list(range(microbatches * steps))
    assert len(record.local_steps.packed.data) < members * microbatches * steps / 8 / 10


def test_the_shared_repeats_of_a_long_round_change_their_replica_rarely():
    led = LongRound(100, 2, 128, 64)
    record = DetailsReader().read(led.run().thin.details).record
    former = {index for peer in led._lost_after for index in led._reports.counted.formerly[peer]}
    later = [index for index in former if index // 128 % 4]
    holders = led._reports.counted.holders
    assert record.commit == 64 and sum(holders(index) != holders(index - 128) for index in later) < len(later) / 2
