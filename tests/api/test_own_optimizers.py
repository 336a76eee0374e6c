"""Custom optimizers as users meet them: refusals at the start, the plan, and whole runs in virtual time."""

from __future__ import annotations

import random
import re
from dataclasses import replace
from functools import partial

import pytest
import torch

import tessera
import tessera.testing
from orchestrator.config.loading import load
from orchestrator.planning.traffic_settings import _for_many, averagings, loss_costs
from sharding.local_config import LocalConfig
from sharding.parts import PartError
from sharding.plan.memory import Duties, Microbatches, estimate_memory
from sharding.plan.optimizer_traits import outer_traits, traits
from sharding.plan.partition import trained_parameters, whole_stage
from tessera import registry
from tessera.own_parts import with_parts
from tests.sharding.pretrained.models import model_config, save_model
from tests.sharding.support.custom_optimizers import all_parts, custom_sections

TINY = [
    *("model.hidden_size=32", "model.num_layers=2", "model.num_heads=2", "model.num_kv_heads=1"),
    *("model.intermediate_size=64", "layout.stages=2", "layout.replicas=2", "layout.max_model_share=1"),
    *("train.steps=8", "train.seq_len=16", "train.num_microbatches=4", "train.microbatch_size=2"),
    *("train.validate_every=0", "optimizer.warmup_steps=2", "codec.name=dense", "data.tokenizer=bytes"),
]
ROUNDS = ["averaging.interval=2", "averaging.growth=0"]
SOAP = [*ROUNDS, "optimizer.name=soap", "optimizer.options={sides: 1, eps: 0.0001}"]
OUTER_ADAM = [*ROUNDS, "averaging.outer_optimizer=outer_adam", "averaging.outer_lr=1"]
RMSPROP = ["optimizer.name=rmsprop", "optimizer.lr=0.001", "optimizer.options={eps: 0.0001}"]


class Keeping(torch.optim.Optimizer):
    """SGD that puts into its state what `kept` returns for a parameter and a step."""

    def __init__(self, params, lr, kept):
        super().__init__(params, {"lr": lr, "steps": 0})
        self._kept = kept

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            group["steps"] += 1
            for weight in group["params"]:
                self.state[weight]["kept"] = self._kept(weight, group["steps"])
                weight -= group["lr"] * weight.grad


class Stating(Keeping):
    def state_size(self, shape, group):
        return 3 * shape.numel()


def late(weight, step):
    return [weight.clone() for _ in range(3 if step > 20 else 1)]


@pytest.fixture(autouse=True)
def parts(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(registry, "_parts", all_parts())


def described(*settings):
    with registry.in_this_process():
        return with_parts(load(None, [*TINY, "model.vocab_size=256", *settings]))


@pytest.mark.parametrize(
    ("settings", "sentence"),
    [
        (
            ["optimizer.name=saop"],
            "must be one of adamw, sgd, muon, averaged, counting, rmsprop, soap. Did you mean soap?",
        ),
        (["optimizer.name=lion"], "lion must be one of adamw, sgd, muon"),
        (["averaging.outer_optimizer=nestrov"], "Did you mean nesterov?"),
        (["optimizer.options={sides: 1}"], "adamw is built in"),
        (["averaging.outer_options={beta1: 0.5}"], "nesterov is built in"),
        ([*ROUNDS, "optimizer.name=soap", "optimizer.options={lr: 0.1}"], "Set optimizer.lr instead"),
        ([*ROUNDS, "optimizer.name=soap", "optimizer.options={side: 1}"], "unexpected keyword argument 'side'"),
        ([*SOAP, "local.offload=disk"], "needs whole matrices"),
        (["optimizer.name=soap"], "`linalg_eigh`.* set averaging.interval to 2 or more"),
    ],
)
@pytest.mark.slow
def test_settings_that_cannot_work_are_refused(settings, sentence):
    with pytest.raises(ValueError, match=sentence):
        described(*settings)


@pytest.mark.parametrize(
    ("part", "sentence"),
    [
        (lambda groups, lr: None, "must be a torch.optim.Optimizer"),
        (partial(Keeping, kept=lambda weight, step: 1 / 0), "fails on made-up gradients: ZeroDivisionError"),
        (partial(Keeping, kept=lambda weight, step: weight.div_(0)), "not finite"),
        (partial(Keeping, kept=lambda weight, step: object()), "only tensors and plain values"),
        (partial(Keeping, kept=late), "state_size"),
        (partial(Keeping, kept=lambda weight, step: weight.tanh()), "uses `tanh`"),
        (partial(Keeping, kept=lambda weight, step: weight.add_(random.random())), "uses `random`"),
    ],
)
@pytest.mark.slow
def test_an_outer_optimizer_that_cannot_work_is_refused(part, sentence):
    tessera.register("outer_optimizer", "own", part)
    with pytest.raises(ValueError, match=sentence):
        described(*ROUNDS, "averaging.outer_optimizer=own")


@pytest.mark.slow
def test_the_state_is_measured_or_stated_and_the_memory_check_counts_it():
    tessera.register("optimizer", "stating", partial(Stating, kept=late))
    config = described("optimizer.name=stating", *OUTER_ADAM)
    assert (traits(config.optimizer).hidden_state, outer_traits(config.averaging).hidden_state) == (3, 2)
    one, two = (traits(described(*SOAP, f"optimizer.options={{sides: {n}}}").optimizer) for n in (1, 2))
    assert 3 < one.hidden_state < 4 < 6 < two.hidden_state
    stage = whole_stage(config.model)
    weights = 4 * trained_parameters(config.model, stage)
    work = Microbatches(2, 16, 1)
    needed = estimate_memory(
        config.model, stage, config.optimizer, LocalConfig(), work, duties=Duties(averaging=config.averaging)
    )
    assert needed.machine.optimizer_state == 3 * weights
    assert needed.machine.averaging == 4 * weights  # the average, the start weights and two outer moments


@pytest.mark.slow
def test_a_plan_calls_them_not_priced_and_replaces_neither():
    config = described(*SOAP, *OUTER_ADAM)
    assert "optimizer.name=soap and averaging.outer_optimizer=outer_adam are not priced" in loss_costs(config, 2, 2)[0]
    assert "not priced" not in " ".join(loss_costs(described(*ROUNDS), 2, 2))
    assert _for_many(config, 100, ()) == config
    assert all(tried.averaging.has_local_steps for tried in averagings(config, 10_000, ()))


@pytest.mark.slow
def test_the_state_of_adapters_is_measured_at_their_own_shapes(tmp_path):
    with registry.in_this_process():
        model = model_config(save_model(tmp_path / "model", "smollm2"), lora_rank=2)
        one, two = (traits(custom_sections("soap", model=model, options={"sides": n})[0]) for n in (1, 2))
    assert 2 < one.hidden_state < 3 < 10 < two.hidden_state


@pytest.mark.parametrize("wrong", [{"hidden_state": "2"}, {"other_state": float("nan")}, {"state_layout": "../x"}])
def test_a_malformed_description_is_refused(wrong):
    description = {"hidden_state": 2, "other_state": 2, "inexact_operation": "", "state_layout": "0123abcd"}
    optimizer = replace(load(None, []).optimizer, name="soap", description=description)
    assert traits(optimizer).is_custom
    with pytest.raises(PartError, match="malformed"):
        traits(replace(optimizer, description=description | wrong))


@pytest.fixture
def tiny(tmp_path):
    words = random.Random(0).choices(["the", "of", "and", "replica", "round", "stage", "step\n"], k=8000)
    (tmp_path / "text.txt").write_text(" ".join(words))
    return [*TINY, f"data.source={tmp_path / 'text.txt'}"]


@pytest.mark.parametrize("method", [SOAP, OUTER_ADAM], ids=["soap", "outer-adam"])
@pytest.mark.slow
def test_rounds_equal_the_reference_through_a_join_and_go_on_after_a_kill(tiny, method):
    settings = [*tiny, *method, "train.steps=12"]
    run = tessera.testing.simulate(None, settings, faults=["join at step 0", "kill stage-1/0 at step 8"])
    alone = tessera.testing.reference(None, settings, routes=run)
    # Unless rounds flow, the records do not tell the reference that a restarted replica has lost its moments.
    assert run.losses[:8] == pytest.approx(alone.losses[:8], rel=1e-5)
    assert run.losses == pytest.approx(alone.losses, rel=0.02)


@pytest.mark.slow
def test_one_of_torchs_after_exact_averages_equals_the_reference_through_a_kill_and_a_join(tiny):
    tessera.register("optimizer", "rmsprop", torch.optim.RMSprop)
    run = tessera.testing.simulate(None, [*tiny, *RMSPROP], faults=["kill stage-1/0 at step 2", "join at step 3"])
    assert run.losses == pytest.approx(tessera.testing.reference(None, [*tiny, *RMSPROP]).losses, rel=1e-5)
    assert run.losses[-1] < run.losses[0] - 0.3


@pytest.mark.parametrize("method", [[*SOAP, *OUTER_ADAM], RMSPROP], ids=["soap-and-outer-adam", "rmsprop-exact"])
@pytest.mark.slow
def test_one_replica_resumes_exactly(tiny, method, tmp_path):
    settings = [*tiny, *method, "layout.replicas=1", "optimizer.schedule=constant"]
    whole = tessera.testing.simulate(None, settings)
    tessera.testing.simulate(None, [*settings, "train.steps=4", f"checkpoint.url={tmp_path / 'saved'}"])
    resumed = tessera.testing.simulate(None, [*settings, f"checkpoint.resume={tmp_path / 'saved'}"])
    assert resumed.losses == whole.losses[4:]


@pytest.mark.slow
def test_a_resume_with_other_methods_says_which_states_are_lost(tiny, tmp_path, capsys):
    settings = [*tiny, *SOAP, "layout.replicas=1", "train.steps=2"]
    tessera.testing.simulate(None, [*settings, f"checkpoint.url={tmp_path / 'saved'}"])
    changed = [*OUTER_ADAM, "optimizer.options={sides: 2}", "train.steps=4", f"checkpoint.resume={tmp_path / 'saved'}"]
    assert len(tessera.testing.simulate(None, [*settings, *changed], progress=True).losses) == 2
    printed = " ".join(capsys.readouterr().out.split())
    assert re.search("averaging.outer_optimizer=.{,80} begins without its averages", printed), printed
    assert re.search("optimizer.options=.{,150} begins without it", printed)


@pytest.mark.slow
def test_flowing_rounds_with_holders_equal_the_reference_through_a_kill_and_resume(tiny, tmp_path):
    settings = [*tiny, *SOAP, *OUTER_ADAM, "averaging.flowing=true", "layout.reserved_stages=[-1]", "layout.holders=2"]
    saved = f"checkpoint.url={tmp_path / 'saved'}"
    run = tessera.testing.simulate(None, [*settings, saved], faults=["kill stage-0/0 at step 3", "join at step 4"])
    assert run.losses == pytest.approx(tessera.testing.reference(None, settings, routes=run).losses, rel=1e-5)
    resumed = tessera.testing.simulate(None, [*settings, "train.steps=12", f"checkpoint.resume={tmp_path / 'saved'}"])
    assert len(resumed.losses) == 4
    assert resumed.losses[0] < run.losses[-2]
