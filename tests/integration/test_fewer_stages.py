"""A run with too few nodes goes on in fewer stages and returns, in virtual time. Each loss is the reference's."""

from __future__ import annotations

import pytest

from tests.integration.nodes_world import Happening, NodesWorld

pytestmark = pytest.mark.slow

LOSS = Happening(20, "kill", (1,))


def three_stages(folder, steps, fewest_stages=2):
    world = NodesWorld(1, folder, 3, 1, steps=steps, compute_s=1.0)
    world.fewest_stages = fewest_stages
    return world


def test_a_run_goes_on_in_two_stages_and_returns_without_losing_a_step(tmp_path):
    outcome = three_stages(tmp_path, steps=40).play([LOSS, Happening(150, "add")])
    assert (outcome.stages, outcome.members) == ([3, 2, 3], [0, 1, 2])
    assert outcome.restarts[-1] == ("Nodes have come", 0)


def test_a_run_finishes_in_two_stages_if_no_node_comes(tmp_path):
    outcome = three_stages(tmp_path, steps=10).play([LOSS])
    assert (outcome.stages, outcome.members) == ([3, 2], [0, 1])


@pytest.mark.parametrize(("fewest_stages", "node_at"), [(2, 25), (3, 300)])
def test_a_run_keeps_its_stages_if_a_node_comes_soon_or_the_model_needs_them(tmp_path, fewest_stages, node_at):
    outcome = three_stages(tmp_path, 10, fewest_stages).play([LOSS, Happening(node_at, "add")])
    assert set(outcome.stages) == {3}
