"""`scripts/bench experts` compares equal work and equal active parameters, and reports the worst layer."""

from __future__ import annotations

from xml.etree.ElementTree import fromstring

import pytest

from benchmarks.experts import balance, speed
from sharding.generic.library import empty_model
from tests.sharding.support.engines import one_rank  # noqa: F401 (a fixture)

TINY = speed.Size("qwen3_moe", 32, 8, 2, 16, tokens=8, layers=1)


@pytest.mark.slow
@pytest.mark.usefixtures("one_rank")
def test_speeds_are_compared_only_if_both_sides_have_the_same_gradient(tmp_path, monkeypatch, capsys):
    assert len(speed.speed_ratios(TINY, tmp_path / "same", "cpu", repeats=2)) == 2
    tried = capsys.readouterr().err
    assert all(f"{name}: " in tried for name in ("eager", *speed.ALL_EXPERTS_FUNCTIONS))
    monkeypatch.setattr("sharding.parallel.weight_gradients.WeightGradients._record_group", lambda *_: None)
    with pytest.raises(SystemExit, match="gradients' norms"):
        speed.speed_ratios(TINY, tmp_path / "less", "cpu", repeats=1)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["auxiliary_loss", "bias"])
def test_a_dense_control_has_the_active_parameters_of_its_mixture_but_for_the_routers(method):
    def active(arm):
        parameters = empty_model(balance.ARMS[arm].config).named_parameters()
        counted = [one for name, one in parameters if not name.endswith(".gate.weight")]
        return sum(one[: balance.CHOSEN].numel() if one.ndim == 3 else one.numel() for one in counted)

    assert active(method) == active(f"{method}_dense")


def test_the_load_is_that_of_the_worst_layer_at_the_end_and_every_mixture_is_drawn():
    loads = [[8.0] * 40 + [1.0, 1.4] * 5, [1.0] * 40 + [1.3] * 10]
    mixture = balance.Training(loads, [(0, 7.0), (25, 5.0), (50, 4.0)])
    dense = balance.Training([], [(0, 7.0), (25, 6.0), (50, 5.0)])
    trainings = {name: dense if name.endswith("dense") else mixture for name in balance.ARMS}
    figures = balance.figures_of(trainings)
    assert figures["load_bias"] == pytest.approx(1.3)
    assert figures["moe_loss_over_dense"] == pytest.approx(0.8)
    mixtures = {arm.label for name, arm in balance.ARMS.items() if trainings[name] is mixture}
    assert mixtures <= set(fromstring(balance.draw(trainings)).itertext())
