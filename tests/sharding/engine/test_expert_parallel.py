"""Ranks that divide a mixture's experts train like one rank. `expert_worker` has the cases."""

from __future__ import annotations

import subprocess
import sys

import pytest
import torch

from sharding.plan.named_sums import step_metrics
from tests.sharding.support.expert_worker import CASES
from tests.sharding.support.ranks import ROOT

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    """What one rank and what several have found, for each case."""
    folder = tmp_path_factory.mktemp("experts")
    command = [sys.executable, "-m", "tests.sharding.support.expert_worker", str(folder)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-6000:]
    files = ("alone.pt", "split.pt")
    return {name: [torch.load(folder / name / file, weights_only=False) for file in files] for name in CASES}


def bits_of(state):
    return {name: values.numpy().tobytes() for name, values in state.items()}


def is_close(found, wanted, tolerance):
    return (found - wanted).abs().max() <= tolerance * wanted.abs().max()


@pytest.mark.parametrize("name", CASES)
def test_hashes_gradients_losses_and_states_are_those_of_one_rank(name, results):
    alone, split = results[name]
    tolerance = CASES[name].tolerance
    assert split["hashes"] == alone["hashes"]
    assert is_close(split["gradients"][0], alone["gradients"][0], tolerance)
    assert split["losses"] == pytest.approx(alone["losses"], rel=tolerance)
    if "validation" in alone:  # only a single stage has these
        assert split["validation"] == pytest.approx(alone["validation"], rel=tolerance)
        assert split["answer"] == alone["answer"]
    assert list(split["state"]) == list(alone["state"])
    for tensor, wanted in alone["state"].items():
        if tensor.startswith("optimizer.custom"):  # it is packed with a text, and shows in the weights
            continue
        # The outer momentum is a difference of weights, so it has their rounding errors.
        scale = alone["state"][tensor.replace("optimizer.outer_momentum.", "model.")].abs().max()
        assert (split["state"][tensor] - wanted).abs().max() <= tolerance * scale, tensor


@pytest.mark.parametrize("name", CASES)
def test_ranks_save_their_parts_and_resume_from_the_state_of_one_rank(name, results):
    alone, split = results[name]
    for found, wanted in ((split["saved"], split["state"]), (split["resumed"], alone["state"])):
        assert bits_of(found) == bits_of(wanted)


@pytest.mark.parametrize("name", CASES)
def test_loads_and_auxiliary_losses_count_as_on_one_rank(name, results):
    for alone, split in zip(*(found["sums"] for found in results[name]), strict=True):
        assert [stage.loads for stage in split] == [stage.loads for stage in alone]
        assert dict(step_metrics(split)) == pytest.approx(dict(step_metrics(alone)), rel=CASES[name].tolerance)


@pytest.mark.parametrize("name", CASES)
def test_a_repeated_step_has_the_same_bits(name, results):
    _, split = results[name]
    assert torch.equal(*split["gradients"])


def test_each_expert_is_on_exactly_one_rank(results):
    for name, experts in {"seven experts": [4, 3], "more ranks than experts": [1, 1, 0, 1]}.items():
        alone, split = results[name]
        assert split["held"] == [alone["held"][0] * count // sum(experts) for count in experts]
