"""The benchmarks of a participant's devices, without measuring anything."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from benchmarks.__main__ import main
from benchmarks.devices.equal_bits import unequal_share
from benchmarks.devices.rank_process import Ranks
from benchmarks.devices.rank_settings import RankSettings
from benchmarks.local.devices import PIPELINE


def test_an_element_is_unequal_if_any_bit_differs_in_any_file(tmp_path: Path) -> None:
    values = np.array([0.0, 1.0, 2.0, 3.0, 4.0], np.float32)
    files = []
    for number, changes in enumerate(({}, {0: -0.0}, {0: 1.0, 3: np.nextafter(np.float32(3), np.float32(4))})):
        changed = values.copy()
        for place, value in changes.items():
            changed[place] = value
        files.append(str(tmp_path / f"{number}.npy"))
        np.save(files[-1], changed)
    assert unequal_share(files[:1]) == 0
    assert unequal_share(files) == pytest.approx(0.4)


def test_a_machine_without_a_gpu_gets_one_sentence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    monkeypatch.setattr("benchmarks.devices.gpu_stage.find_driver", lambda: None)
    with pytest.raises(SystemExit, match=r"^This machine has no NVIDIA GPU; [^.]*\.$"):
        main(["gpu"])


@pytest.mark.slow
def test_the_proof_for_a_card_runs_on_a_pretended_one(capfd):
    assert main(["gpu", "--only", "proof", "--tiny"]) == 0
    assert "has the CPU's bits in all updates; two ranks were started" in capfd.readouterr().err


def test_unknown_figures_are_refused(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["local", "--only", "speed"])
    assert "invalid choice: 'speed'" in capsys.readouterr().err


@pytest.mark.slow
def test_the_benchmark_calls_a_shard_as_a_run_does() -> None:
    """Calls of Ray actors have no types that could be checked."""
    with Ranks("shard_overhead", RankSettings(PIPELINE, stages=3, batch=1, tokens=8)) as ranks:
        assert list(ranks.round()[0]) == ["ratio"]
