"""A source that takes the model gives its rows while the run trains."""

from __future__ import annotations

import itertools
import random
import runpy
import traceback
from pathlib import Path

import pytest

import tessera
import tessera.nn
from orchestrator.live_source import feeder
from tessera import RunError, StopRun, registry
from tessera.testing import reference, simulate
from tests.api import plain_grpo
from tests.api.plain_grpo import CONFIG, PLAIN, ROWS, counting, plain_losses, record, rounds_in

__all__ = ["record"]
pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("size", "fault"), [(1, "kill stage-0/1 at step 6 backward"), (4, "kill leader at step 8 decided")]
)
def test_grpo_has_the_losses_of_a_plain_loop_through_a_kill(record, size, fault):
    result = simulate(CONFIG, {"train.microbatch_size": size, "train.num_microbatches": ROWS // size}, faults=[fault])
    assert len(result.losses) == 20
    assert result.losses == pytest.approx(plain_losses(record), abs=1e-5)


def test_a_run_that_goes_back_trains_on_the_same_rows_and_a_newcomer_gets_them(record):
    settings = {"layout.replicas": 1, "layout.stages": 2, "train.steps": 12, "train.local_snapshot_interval": 3}
    numbers = []
    faults = ["kill stage-1/0 at step 6", "join at step 7"]
    result = simulate(CONFIG, settings, faults=faults, callbacks=lambda step: numbers.append(step.number))
    assert numbers.count(4) == 2
    assert [given["step"] for given in rounds_in(record)] == [0, 4, 8]
    assert result.losses == pytest.approx(plain_losses(record), abs=1e-5)


def test_a_run_that_goes_back_beyond_the_kept_rows_fails_and_says_so(monkeypatch):
    monkeypatch.setattr(feeder, "KEPT_BYTES", 0)
    for module in ("orchestrator.live_source.feeder", "actors.live_source.participant"):  # or the other stage has them
        monkeypatch.setattr(f"{module}.STEPS_AHEAD", 1)
    settings = {"layout.replicas": 1, "train.local_snapshot_interval": 3}
    with pytest.raises(RunError, match="gone back to step 4, whose rows the driver no longer has"):
        simulate(CONFIG, settings, faults=["kill stage-1/0 at step 6"])


def test_an_error_of_the_source_leaves_a_checkpoint_and_a_resume_goes_on_with_the_next_round(record):
    recorded = registry._parts["source", "recorded"]

    @tessera.register("source", "recorded")
    def failing(model):
        yield next(recorded(model))
        raise KeyError("oops")

    settings = {"checkpoint.url": "store", "checkpoint.resume": "store", "train.steps": 8, "layout.replicas": 1}
    losses = []
    with pytest.raises(KeyError, match="oops") as raised:
        simulate(CONFIG, settings, callbacks=lambda step: losses.append(step.loss))
    assert "in failing" in "".join(traceback.format_exception(raised.value))
    assert "in failing" in next(Path().rglob("report.html")).read_text()
    tessera.register("source", "recorded", recorded)
    losses += simulate(CONFIG, settings).losses
    assert losses == pytest.approx(plain_losses(record), abs=1e-5)


def test_the_end_of_the_source_finishes_the_run_and_rows_that_fill_no_step_are_trained_too():
    asked = []

    @tessera.register("source", "own")
    def own(model):
        for rows in (counting(ROWS + 3), [], counting(1)):
            asked.append(model.step)
            yield rows

    result = simulate(CONFIG, PLAIN)
    assert (result.outcome, len(result.losses), asked) == ("finished", 3, [0, 2, 2])
    assert result.losses == pytest.approx(reference(CONFIG, PLAIN).losses, abs=1e-5)
    assert tessera.load_model(result, commit=3)


def test_an_endless_source_of_single_rows_needs_no_weights_and_is_closed_at_a_stop(monkeypatch):
    monkeypatch.setattr(feeder.Feeder, "_weights", None)
    taken = []

    @tessera.register("source", "own")
    def own(model):
        try:
            for number in itertools.count():
                yield f"{number}+1={number + 1}"
        finally:
            taken.append(number + 1)

    def stop(step):
        if step.number == 3:
            raise StopRun

    result = simulate(CONFIG, PLAIN, callbacks=stop)
    assert (result.outcome, taken) == ("stopped", [3 * ROWS])


def test_the_reward_of_the_example_rises_but_not_with_shuffled_rewards():
    example = runpy.run_path(str(plain_grpo.EXAMPLE))

    @tessera.register("source", "shuffled")
    def shuffled(model):
        for rows in example["rollouts"](model):
            advantages = random.Random(model.step).sample([row["advantage"] for row in rows], len(rows))
            yield [row | {"advantage": advantage} for row, advantage in zip(rows, advantages, strict=True)]

    def rewards(source):
        steps = reference(example["CONFIG"], {"data.source": source}).steps
        return [step.metrics["reward"] for step in steps]

    learned = rewards("part:rollouts")
    assert learned[0] < 0.1 and min(learned[-6:]) > 0.6  # above the 0.5 of any digits
    assert max(rewards("part:shuffled")) < 0.15


@pytest.mark.parametrize("implementation", ["auto", "transformers"])
def test_adapters_of_a_pretrained_model_sample_with_what_they_have_learned(record, tmp_path, implementation):
    tessera.register("source", "own", lambda: (f"{number}+1={number + 1}" for number in range(2000)))
    base = tessera.export(simulate(CONFIG, PLAIN | {"train.steps": 2, "train.validate_every": 0}), tmp_path / "base")
    model = {"pretrained": str(base), "lora_rank": 2, "implementation": implementation}
    config = CONFIG | {"model": model, "codec": {"name": "dense", "dtype": "bf16"}}  # it is checked before step 1

    @tessera.register("loss", "grpo")
    def drift(logprobs, old_logprobs):
        tessera.nn.report("drift", (logprobs - old_logprobs).abs().mean())
        return -logprobs

    result = simulate(config, {"train.steps": 5, "layout.replicas": 1, "optimizer.lr": 0.05})
    drifts = [step.metrics["drift"] for step in result.steps]
    assert max(drifts[0], drifts[4]) < drifts[3] / 10


def test_a_run_on_texts_goes_on_with_a_live_source(record):
    tessera.register("source", "own", lambda: (f"{number}+1={number + 1}" for number in range(2000)))
    store = {"checkpoint.url": "store", "checkpoint.resume": "store", "layout.replicas": 1}
    simulate(CONFIG, PLAIN | store | {"train.steps": 2})
    result = simulate(CONFIG, store | {"train.steps": 6})
    assert [given["step"] for given in rounds_in(record)] == [2]
    assert [step.number for step in result.steps] == [3, 4, 5, 6]


def test_participants_that_wait_in_vain_for_a_driver_stop_with_a_checkpoint(monkeypatch):
    tessera.register("source", "own", lambda model: itertools.repeat(counting(ROWS)))
    poll = feeder.Feeder.poll
    monkeypatch.setattr(feeder.Feeder, "poll", lambda self: None if 1 in self._kept else poll(self))
    monkeypatch.setattr("actors.live_source.participant.DRIVER_GRACE_S", 5.0)
    with pytest.raises(KeyboardInterrupt):  # as for any stop that no callback has asked for
        simulate(CONFIG, PLAIN | {"data.round_timeout_s": 30, "checkpoint.url": "store"})
    assert tessera.load_model("store", commit=2)
