"""A custom optimizer keeps its groups' rates and its state, wherever it has them, or its user is told."""

from __future__ import annotations

import random
import re
import time
from collections import defaultdict, deque
from functools import partial

import numpy as np
import pytest
import torch

import tessera
import tessera.testing
from orchestrator.config.loading import load
from orchestrator.planning.trial.stacked_optimizer import SeparateOptimizers
from orchestrator.planning.trial.training import ExactModel
from orchestrator.run.preparation.start_notes import method_notes, settings_that_methods_ignore
from sharding.custom_optimizer.optimizer import CustomOptimizer
from sharding.custom_optimizer.whole_updates import WholeUpdates
from tessera import registry
from tessera.own_parts import with_parts
from tests.api.plain_training import LR, ROUNDS, TINY, plain_training, run_and_resume, write_text

pytestmark = pytest.mark.slow
OWN = "optimizer.name=own"
OUTER = [*ROUNDS[:3], "averaging.outer_optimizer=own"]


@pytest.fixture(autouse=True)
def folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(registry, "_parts", {})
    write_text(tmp_path)


def use(part, kind="optimizer"):
    # torch wraps the step of a class when it is first used, which would change the hash in the middle of a test.
    part([{"params": [torch.zeros(1)], "hidden": False, "lr": 1.0}], lr=1.0)
    tessera.register(kind, "own", lambda groups, lr: part(groups, lr=lr))


def described(*settings):
    with registry.in_this_process():
        return with_parts(load(None, [*TINY, "model.vocab_size=257", *settings]))


def told(*settings):
    config = described(*settings)
    with registry.in_this_process():
        return [*method_notes(config), *(note.line for note in settings_that_methods_ignore(config))]


class Descent(torch.optim.Optimizer):
    """Moves each weight along what `direction` returns."""

    def __init__(self, groups, lr):
        super().__init__(groups, {"lr": lr})
        self.begin()

    def begin(self):
        pass

    def count(self):
        pass

    def direction(self, weight):
        return weight.grad

    @torch.no_grad()
    def step(self):
        self.count()
        for group in self.param_groups:
            for weight in group["params"]:
                weight -= group["lr"] * self.direction(weight)


def descent(**members):
    return type("Own", (Descent,), members)


# Rates


def faster_matrices(groups, lr, factor=20):
    for group in groups:
        if group["hidden"]:
            group["lr"] = factor * lr
    return torch.optim.SGD(groups, lr=lr)


def one_group(groups, lr):
    return torch.optim.SGD([weight for group in groups for weight in group["params"]], lr=lr)


@pytest.mark.parametrize(("factor", "settings"), [(20, []), (0, []), (20, ROUNDS)])
def test_the_schedule_scales_the_rate_with_which_a_group_was_built(factor, settings):
    use(partial(faster_matrices, factor=factor))
    plain = plain_training(partial(faster_matrices, factor=factor))
    assert plain.losses != pytest.approx(plain_training(partial(faster_matrices, factor=1)).losses, rel=1e-4)
    whole, resumed = run_and_resume([*settings, OWN])
    assert whole.losses == pytest.approx(plain.losses, rel=1e-6)
    assert tessera.testing.reference(None, [*TINY, *settings, OWN]).losses == pytest.approx(plain.losses, rel=1e-6)
    assert resumed.losses == whole.losses[4:]


def stated_ratio(groups, lr):
    return Descent([{**group, "lr_ratio": 20} for group in groups], lr)


def added_group(groups, lr):
    """torch refuses to mix groups with and without names."""
    return Descent([*groups, {"params": [], "lr": 5 * lr}], lr)


@pytest.mark.parametrize(
    ("part", "settings", "factors"),
    [
        (lambda groups, lr: Descent([{**group, "lr": 2 * group["lr"]} for group in groups], lr), [], [20, 2]),
        (lambda groups, lr: Descent([{**group, "lr": lr} for group in groups], lr), [], [1, 1]),
        (lambda groups, lr: Descent([{**group, "lr": LR / 2} for group in groups], lr), [], [0.5, 0.5]),
        (faster_matrices, ["optimizer.lr=0"], [10, 20]),
        (faster_matrices, ["optimizer.lr=0.5"], [10, 20]),
        (stated_ratio, [], [20, 20]),
        (added_group, [], [10, 1]),
    ],
)
def test_rates_hold_in_a_restored_optimizer_and_in_a_trial(part, settings, factors):
    use(part)
    config = described(OWN, "optimizer.embedding_lr_ratio=10", *settings).optimizer
    shapes = {"embedding.weight": (2, 2), "layers.0.up.weight": (2, 2)}
    stacks = {name: torch.nn.Parameter(torch.zeros(1, *shape)) for name, shape in shapes.items()}
    for stack in stacks.values():
        stack.grad = -torch.ones_like(stack)
    with registry.in_this_process():
        first, restored = (WholeUpdates(CustomOptimizer.inner(config), shapes, equal_bits=True) for _ in range(2))
        first.step(lambda _: torch.zeros(2, 2), lambda _: -torch.ones(2, 2), 0.25)
        for name in shapes:
            restored.load(name, first.state(name))
        restored.step(lambda _: torch.zeros(2, 2), lambda _: -torch.ones(2, 2), 1.0)
        SeparateOptimizers(stacks, config).step(1.0)
    assert [float(restored.updated(name).mean()) for name in shapes] == pytest.approx(factors)
    assert [stack.mean().item() for stack in stacks.values()] == pytest.approx(factors)


class Deaf(Descent):
    def step(self):
        for group in self.param_groups:
            for weight in group["params"]:
                weight.data -= self.defaults["lr"] * weight.grad


def halve_rate(self):
    self.param_groups[0]["lr"] /= 2


@pytest.mark.parametrize(
    ("part", "settings", "sentence"),
    [
        (one_group, ["optimizer.embedding_lr_ratio=10"], "optimizer.embedding_lr_ratio=10 has no effect.*'own'"),
        (Descent, ["optimizer.weight_decay=0.01"], "optimizer.weight_decay=0.01 has no effect"),
        (one_group, ["optimizer.decay_embeddings=false"], "optimizer.decay_embeddings=false has no effect"),
        (Descent, ["optimizer.beta2=0.99"], "optimizer.beta2=0.99 has no effect"),
        (Deaf, [], "'own' does not use the `lr` of its groups"),
        (descent(count=halve_rate), [], "'own' changes the `lr` of a group in its step"),
    ],
)
def test_a_setting_that_cannot_take_effect_gets_one_line(part, settings, sentence):
    use(part)
    (line,) = told(OWN, *settings)
    assert re.search(sentence, line)


def test_settings_that_take_effect_get_none():
    use(faster_matrices)
    settings = ["optimizer.embedding_lr_ratio=10", "optimizer.weight_decay=1e-9", "optimizer.decay_embeddings=false"]
    assert told(OWN, *settings) == []


def test_a_run_prints_those_lines_at_its_start(capsys):
    use(
        lambda groups, lr: descent(train=lambda self: 0, eval=lambda self: 0)(
            [{"params": g["params"]} for g in groups], lr
        )
    )
    settings = [*TINY, *ROUNDS, OWN, "optimizer.embedding_lr_ratio=10", "train.steps=2"]
    tessera.testing.simulate(None, settings, progress=True)
    printed = " ".join(capsys.readouterr().out.split())
    assert "optimizer.embedding_lr_ratio=10 has no effect" in printed
    assert printed.count("'own' stays in train(), and its eval() is never called") == 1


def test_each_group_has_the_names_of_its_parameters():
    seen = set()

    def looking(groups, lr):
        for group in groups:
            seen.update(
                zip(group.get("param_names", ()), (tuple(weight.shape) for weight in group["params"]), strict=False)
            )
        return Descent(groups, lr)

    for kind, settings in (("optimizer", [OWN]), ("outer_optimizer", OUTER)):
        seen.clear()
        use(looking, kind)
        described(*settings)
        assert ("layers.0.attention.k.weight", (16, 32)) in seen


# State


class CountsInAttribute(Descent):
    t = 0

    def count(self):
        self.t += 1

    def direction(self, weight):
        return weight.grad / self.t


class CountsBesideWeights(Descent):
    def count(self):
        self.state["k"] = self.state.get("k", torch.zeros(1, dtype=torch.long)) + 1

    def direction(self, weight):
        return weight.grad / self.state["k"]


class CountsForLater(CountsInAttribute):
    """No trial of a few steps shows that its count matters."""

    def direction(self, weight):
        return weight.grad * (1 + (self.t > 40))


class Decays(Descent):
    factor = 1.0

    def count(self):
        self.factor *= 0.9

    def direction(self, weight):
        return weight.grad * self.factor


class KeepsDicts(Descent):
    def begin(self):
        self.by_weight = {}
        self.by_id = defaultdict(int)

    def direction(self, weight):
        self.by_weight[weight] = self.by_weight.get(weight, 0) * 0.5 + weight.grad
        self.by_id[id(weight)] += 1
        return self.by_weight[weight] / self.by_id[id(weight)]


class KeepsCollections(Descent):
    def direction(self, weight):
        state = self.state[weight]
        state.setdefault("last", deque(maxlen=2)).append(weight.grad.clone())
        seen = state.setdefault("seen", set())
        seen.add(min(len(seen), 9))
        return sum(state["last"]) / len(seen)

    def state_size(self):
        """Not Tessera's hook, although it has its name."""


class Wraps(torch.optim.Optimizer):
    def __init__(self, groups, lr):
        super().__init__(groups, {"lr": lr})
        self.inner = [CountsInAttribute(self.param_groups, lr), torch.optim.RMSprop(self.param_groups, foreach=False)]

    def step(self):
        for optimizer in self.inner:
            optimizer.step()


class Draws(Descent):
    def begin(self):
        self.generators = (torch.Generator().manual_seed(1), np.random.default_rng(1), random.Random(1))

    def direction(self, weight):
        of_torch, of_numpy, of_python = self.generators
        own = torch.rand((), generator=of_torch) + of_numpy.random() + of_python.random()
        return weight.grad * (own + torch.rand(()) + random.random())


class SetsItselfUp(Descent):
    """Restoring only its flag would skip the setup."""

    is_ready = False

    def count(self):
        if not self.is_ready:
            self.scale = lambda gradient: 2 * gradient
            self.is_ready = True

    def direction(self, weight):
        return self.scale(weight.grad)


KEEPERS = [CountsInAttribute, CountsBesideWeights, CountsForLater, Decays, KeepsDicts, KeepsCollections, Wraps]


@pytest.mark.parametrize(
    ("part", "settings"),
    [
        *((part, [OWN]) for part in KEEPERS),
        *((part, [OWN, *ROUNDS]) for part in (*KEEPERS, Draws, SetsItselfUp)),
        *((part, OUTER) for part in (CountsInAttribute, KeepsDicts)),
    ],
)
def test_a_restored_optimizer_takes_the_same_steps_also_with_other_parameters_beside(part, settings):
    is_outer = settings is OUTER
    use(part, "outer_optimizer" if is_outer else "optimizer")
    config = described(*settings)
    shapes = {f"layers.{number}.ffn.up.weight": (64, 32) for number in range(3)}
    kept = dict(list(shapes.items())[: 3 if part is Draws else 1])  # random numbers depend on the order

    def step(updates):
        updates.step(lambda _: torch.ones(64, 32), lambda _: torch.full((64, 32), 0.5), 0.1)

    with registry.in_this_process():
        custom = CustomOptimizer.outer(config.averaging) if is_outer else CustomOptimizer.inner(config.optimizer)
        equal_bits = is_outer or not config.averaging.has_local_steps
        first = WholeUpdates(custom, shapes, equal_bits=equal_bits)
        restored = WholeUpdates(custom, kept, equal_bits=equal_bits)
        for _ in range(45):
            step(first)
        for name in kept:
            restored.load(name, first.state(name))
        step(first)
        step(restored)
        for name in kept:
            assert torch.equal(restored.updated(name), first.updated(name))
            assert torch.equal(restored.state(name), first.state(name))


@pytest.mark.parametrize(("part", "settings"), [(CountsInAttribute, ROUNDS), (Wraps, [])])
def test_a_run_with_such_state_resumes_exactly(part, settings):
    use(part)
    whole, resumed = run_and_resume([*settings, OWN])
    assert whole.losses == pytest.approx(plain_training(part).losses, rel=1e-5)
    assert resumed.losses == whole.losses[4:]


@pytest.mark.parametrize("part", [CountsBesideWeights, KeepsCollections, Wraps])
def test_an_interrupted_trial_goes_on_with_it(part, tmp_path):
    use(part)
    config = described(OWN)

    def stepped(model):
        for weight in model._whole.parameters():
            weight.grad = torch.ones_like(weight)
        model.update(LR)
        return torch.cat([weight.flatten() for weight in model._whole.parameters()])

    with registry.in_this_process():
        first, continued = (ExactModel(config, "cpu") for _ in range(2))
    for _ in range(3):
        stepped(first)
    torch.save(first.state_dict(), tmp_path / "state")
    continued.load_state_dict(torch.load(tmp_path / "state", weights_only=True))
    assert torch.equal(stepped(continued), stepped(first))


class KeepsList(Descent):
    def begin(self):
        self.weights = [weight for group in self.param_groups for weight in group["params"]]
        self.momenta = [torch.zeros_like(weight) for weight in self.weights]

    def direction(self, weight):
        return self.momenta[[id(other) for other in self.weights].index(id(weight))].mul_(0.9).add_(weight.grad)


class KeepsTensorsInGroups(Descent):
    def count(self):
        for group in self.param_groups:
            group["last"] = [weight.grad.clone() for weight in group["params"]]


class CountsInIterator(Descent):
    def begin(self):
        self.next_count = iter(range(1, 1000)).__next__

    def direction(self, weight):
        return weight.grad / self.next_count()


@pytest.mark.parametrize(
    ("part", "cause"),
    [(KeepsList, r"self\.momenta"), (KeepsTensorsInGroups, r"group\['last'\]"), (CountsInIterator, "something")],
)
@pytest.mark.parametrize("settings", [[OWN], [OWN, *ROUNDS], OUTER], ids=["exact", "local", "outer"])
def test_state_that_cannot_be_saved_is_refused_by_name(part, cause, settings):
    use(part, "outer_optimizer" if settings is OUTER else "optimizer")
    with pytest.raises(
        ValueError, match=rf"'own' takes other steps once it is restored.*{cause}.*self\.state\[weight\]"
    ):
        described(*settings)


def test_a_run_that_has_begun_with_such_an_optimizer_goes_on_with_a_warning():
    use(KeepsList)
    (line,) = told(OWN, *ROUNDS, "checkpoint.resume=saved")
    assert "self.momenta cannot be saved" in line


def test_what_the_steps_do_not_depend_on_stays_out_of_a_state_that_replicas_share():
    use(descent(count=lambda self: setattr(self, "stepped_at", time.perf_counter())))
    assert "saved_attributes" not in described(OWN).optimizer.description
    (line,) = told(OWN)
    assert "changes self.stepped_at, which checkpoints do not have" in line
