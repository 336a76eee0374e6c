"""Auxiliary losses, reported values and a custom loss train as plain torch does, and count once under faults."""

from __future__ import annotations

import json

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import tessera
import tessera.nn
from orchestrator.config.loading import load
from orchestrator.data.samples.source import OpenTokens
from orchestrator.planning.trial.arms import check_can_try
from orchestrator.run.participants.run_settings import shared_settings_of
from orchestrator.run.preparation.resolve import resolve_config
from sharding.model.stage import whole_model
from tessera import ConfigError, registry
from tessera.own_parts import prepared
from tessera.testing import reference, simulate
from tests.api.plain_training import write_text

STEPS = 6
MICROBATCHES = 4
LAYERS = 3
LR = 0.02
RUN = [
    *("model.hidden_size=16", f"model.num_layers={LAYERS}", "model.num_heads=2", "model.num_kv_heads=1"),
    *("model.intermediate_size=16", "model.block=damped", "layout.stages=2", "layout.replicas=2", "codec.name=dense"),
    "layout.max_model_share=1",
    *(f"train.steps={STEPS}", "train.seq_len=8", f"train.num_microbatches={MICROBATCHES}", "train.microbatch_size=2"),
    *("train.validation_microbatches=1", "data.source=text.txt", "data.tokenizer=bytes", "data.cache=cache"),
    *("optimizer.name=sgd", f"optimizer.lr={LR}", "optimizer.warmup_steps=0", "optimizer.schedule=constant"),
    *("optimizer.weight_decay=0", "optimizer.max_grad_norm=0", "train.loss=smoothed", "train.loss_options={by: 0.2}"),
]


class Damped(tessera.nn.LlamaBlock):
    def forward(self, x):
        y = super().forward(x)
        self.seen = 3 * y.square().mean(), y.abs().mean()
        tessera.nn.add_loss("energy", self.seen[0])
        tessera.nn.report("size", self.seen[1])
        return y


def smoothed(logits, labels, by):
    tessera.nn.report("accuracy", (logits.argmax(1) == labels).float().mean())
    return cross_entropy(logits, labels, label_smoothing=by)


@pytest.fixture(autouse=True)
def _own_folder_and_parts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(registry, "_parts", {})
    write_text(tmp_path)
    tessera.register("block", "damped", Damped)
    tessera.register("loss", "smoothed", smoothed)


def plain_steps():
    """Return the loss and the metrics of each step of a loop in which nothing collects, so the calls do nothing."""
    with registry.in_this_process():
        config = resolve_config(prepared(load(None, RUN)))
        model = whole_model(config.model, config.train.seed)
    tokens = OpenTokens(config.data, config.train)()
    optimizer = torch.optim.SGD(model.parameters(), LR)
    blocks = [module for module in model.modules() if isinstance(module, Damped)]
    steps = []
    for step in range(STEPS):
        figures = []
        for index in range(MICROBATCHES):
            ids = torch.from_numpy(tokens.microbatch(step, index)).long()
            logits = model(ids[:, :-1]).flatten(0, 1)
            labels = ids[:, 1:].flatten()
            loss = cross_entropy(logits, labels, label_smoothing=0.2)
            energy = sum(block.seen[0] for block in blocks)
            size = sum(block.seen[1] for block in blocks) / LAYERS
            ((loss + energy) / MICROBATCHES).backward()
            figures.append([loss.item(), energy.item(), size.item(), (logits.argmax(1) == labels).float().mean()])
        optimizer.step()
        optimizer.zero_grad()
        steps.append(
            dict(zip(("loss", "energy", "size", "accuracy"), torch.tensor(figures).mean(0).tolist(), strict=True))
        )
    return steps


def figures_of(result):
    return [{"loss": step.loss, **step.metrics} for step in result.steps]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("faults", "settings"),
    [
        ("kill stage-1/0 at step 2", []),
        ("kill stage-0/1 at step 3", ["local.activation_checkpointing=true", "consensus.check_share=1"]),
        ("join at step 1", ["local.kept_microbatches=1", "train.schedule=zero-bubble"]),
    ],
)
def test_a_run_with_faults_equals_a_plain_loop(faults, settings):
    events = []
    watcher = tessera.Callback()
    watcher.on_event = events.append
    result = simulate(None, [*RUN, *settings], faults=faults, callbacks=[watcher])
    assert figures_of(result) == [pytest.approx(step, rel=1e-4) for step in plain_steps()]
    assert not [event for event in events if "check" in event.kind and event.severity in ("warning", "error")]
    stored = json.loads((result.folder / "report.json").read_text())
    assert [step["metrics"] for step in stored["steps"]] == [step.metrics for step in result.steps]
    assert 'aria-label="energy over steps"' in (result.folder / "report.html").read_text()


@pytest.mark.slow
def test_the_reference_and_a_loss_in_chunks_equal_the_plain_loop(monkeypatch):
    expected = [pytest.approx(step, rel=1e-4) for step in plain_steps()]
    assert figures_of(reference(None, RUN)) == expected
    monkeypatch.setattr("sharding.plan.loss_chunks.FEW_LOGITS", 0)
    monkeypatch.setattr("sharding.plan.loss_chunks.chunk_tokens", lambda *_: 5)
    assert figures_of(simulate(None, RUN)) == expected


@pytest.mark.slow
def test_the_steps_of_a_round_have_its_means():
    rounds = [*RUN, "averaging.interval=3", "averaging.growth=0", "averaging.bits=32"]
    result = simulate(None, rounds)
    followed = reference(None, rounds, routes=result)
    assert result.losses == pytest.approx(followed.losses, rel=1e-4)
    for step in range(STEPS):
        assert result.steps[step].metrics == pytest.approx(followed.steps[step // 3 * 3 + 2].metrics, rel=1e-4)


class Misnamed(nn.Linear):
    def __init__(self, model):
        super().__init__(model.hidden_size, model.hidden_size)

    def forward(self, x):
        tessera.nn.report("size", x.abs().mean(0))
        return super().forward(x)


def with_added_loss(logits, labels, by):
    tessera.nn.add_loss("extra", logits.mean())
    return cross_entropy(logits, labels)


@pytest.mark.parametrize(
    ("kind", "part", "sentence"),
    [
        ("loss", lambda logits, labels, by: cross_entropy(logits, labels, reduction="sum"), "or their mean, since"),
        ("loss", lambda logits, labels, by: logits, r"but returns the shape \[6, "),
        ("loss", lambda logits, labels, by: cross_entropy(logits, labels).detach(), "has a gradient"),
        ("loss", lambda logits, labels, by: cross_entropy(nn.functional.dropout(logits), labels), "random numbers"),
        ("loss", lambda logits, labels: cross_entropy(logits, labels), "unexpected keyword argument 'by'"),
        ("loss", with_added_loss, "add it to the result"),
        ("block", Misnamed, "'size' must be one number"),
    ],
)
def test_what_cannot_work_is_refused_before_the_run(kind, part, sentence):
    name = {"loss": "smoothed", "block": "damped"}[kind]
    tessera.register(kind, name, part)
    with pytest.raises(ConfigError, match=f"The {kind} '{name}' .*{sentence}"):
        simulate(None, RUN)


def test_a_ticket_has_the_name_the_hash_and_the_options_of_a_loss():
    config = load(None, ["train.loss=smoothed", "train.loss_options={by: 0.2}"])
    with registry.in_this_process():
        config = prepared(config)
    shared = shared_settings_of(config)
    assert (shared["train.loss"], shared["train.loss_options"]) == ("smoothed", {"by": 0.2})
    assert [tuple(part) for part in config.custom_parts] == [("loss", "smoothed", shared["train.loss_hash"])]
    with pytest.raises(ValueError, match="A trial compares cross-entropies"):
        check_can_try(config)
