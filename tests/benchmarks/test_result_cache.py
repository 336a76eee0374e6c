"""No study passes a stored result off as a measurement. The commands are real, and their trainings are fakes."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from benchmarks import result_cache
from benchmarks.averaging import command as averaging
from benchmarks.averaging import picture, trainings
from benchmarks.averaging import study as averaging_study
from benchmarks.codecs import command as codecs
from benchmarks.codecs import study as codec_study
from benchmarks.codecs.training import Training
from benchmarks.finetune import boundaries, gain_kept
from benchmarks.finetune import command as finetune
from benchmarks.quality import command as quality
from benchmarks.quality import results as quality_results
from benchmarks.quality import study as quality_study
from benchmarks.quality.arms import Arm
from benchmarks.result_cache import ResultCache, code_digest


class Codec:
    """The source of a codec in a checkout of its own. It has one number, by which the fakes raise their loss."""

    def __init__(self, root: Path) -> None:
        self._path = root / "sharding" / "codecs" / "transform.py"
        self._path.parent.mkdir(parents=True)
        self.edit(0.01)

    def edit(self, excess: float) -> None:
        """Change the line, as between two commands."""
        self._path.write_text(f"{excess}\n")
        code_digest.cache_clear()

    def loss(self, *, is_control: bool) -> float:
        return 1.0 if is_control else 1.0 + float(self._path.read_text())


@pytest.fixture
def codec(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Codec]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(result_cache, "ROOT", tmp_path / "checkout")
    monkeypatch.setattr("torch.set_num_threads", lambda count: None)
    yield Codec(tmp_path / "checkout")
    code_digest.cache_clear()


def bench(command: ModuleType, *arguments: str) -> dict[str, float]:
    parser = argparse.ArgumentParser()
    command.options(parser)
    return command.run(parser.parse_args(arguments))


def fake_codecs(codec: Codec, monkeypatch: pytest.MonkeyPatch) -> Callable[[], dict[str, float]]:
    def train(name: str, insert, size, seed: int, *_) -> Training:
        losses = [(0, 5.0), (100, codec.loss(is_control=name == "dense"))]
        return Training(name, seed, *[512.0 if name == "dense" else 32.0] * 2, losses, 1.0, "text")

    monkeypatch.setattr(codec_study, "train_with", train)
    monkeypatch.setattr(codec_study, "open_corpus", lambda *_: SimpleNamespace(fingerprint="text"))
    for name in ("keep_heap", "measure_coding"):
        monkeypatch.setattr(codec_study, name, lambda *_: None)
    return lambda: bench(codecs)


def fake_quality(codec: Codec, monkeypatch: pytest.MonkeyPatch) -> Callable[[], dict[str, float]]:
    def train(arm: Arm, size, seed: int, *_) -> Training:
        losses = [(0, 5.0), (512, codec.loss(is_control=arm.name == "exact"))]
        return Training(arm.name, seed, 1.0, 1.0, losses, 1.0, "text")

    monkeypatch.setattr(quality_study, "train_arm", train)
    monkeypatch.setattr("sharding.zero.heap.keep_heap", lambda: None)
    monkeypatch.setattr(Arm, "settings", lambda arm, size, seed: [f"train.seed={seed}"])
    monkeypatch.setattr(quality_results.Results, "_timed", lambda self, arm, seed: self._losses(arm, seed))
    return lambda: bench(quality)


def fake_averaging(codec: Codec, monkeypatch: pytest.MonkeyPatch) -> Callable[[], dict[str, float]]:
    usual = averaging.load(None, [])

    def config(task, folder, seed: int, replicas: int, *_):
        return replace(usual, train=replace(usual.train, seed=seed), layout=replace(usual.layout, replicas=replicas))

    def train(task, config, advance) -> trainings.Training:
        return trainings.Training(codec.loss(is_control=config.layout.replicas == 1), [(0, 5.0), (1, 1.0)], 1.0)

    monkeypatch.setattr(averaging_study, "task_config", config)
    monkeypatch.setattr(trainings, "_train", train)
    monkeypatch.setattr(picture, "draw_study", lambda results: "")
    return lambda: bench(averaging, "--only", "finetuning")


@pytest.mark.parametrize(
    ("fake", "figure"),
    [
        (fake_codecs, "best_loss_excess_at_16x"),
        (fake_quality, "home_loss_excess"),
        (fake_averaging, "loss_excess_finetuning"),
    ],
)
def test_a_study_reuses_its_results_until_a_line_of_a_codec_changes(fake, figure, codec, monkeypatch, capsys) -> None:
    run = fake(codec, monkeypatch)
    first = run()
    count = first["results_measured"]
    assert first[figure] == pytest.approx(0.01) and first["results_reused"] == 0
    assert run() == first | {"results_measured": 0, "results_reused": count}
    assert f"Measured 0 results, and reused {count} " in capsys.readouterr().err
    codec.edit(0.5)
    broken = run()
    assert broken[figure] == pytest.approx(0.5)
    assert (broken["results_measured"], broken["results_reused"]) == (count, 0)


@pytest.mark.parametrize(("excess", "reused"), [(0.01, True), (0.5, False)])
def test_an_interrupted_tuning_continues_only_with_the_same_code(excess, reused, codec, monkeypatch) -> None:
    def interrupt(*_) -> float:
        raise KeyboardInterrupt

    usual = gain_kept.load(None, [])
    monkeypatch.setattr(gain_kept, "load", lambda *_: usual)
    monkeypatch.setattr(gain_kept, "resolve_data", lambda config: config)
    monkeypatch.setattr(gain_kept, "with_tuning_settings", lambda config, replicas: config)
    monkeypatch.setattr(gain_kept, "_tuned_adapter", lambda *_, is_control: {"tuned": None})
    monkeypatch.setattr(gain_kept, "_held_out_loss", lambda _, rows, adapter: codec.loss(is_control=bool(adapter)))
    monkeypatch.setattr(gain_kept, "_their_loss", interrupt)
    with pytest.raises(KeyboardInterrupt):
        bench(finetune, "--only", "gain_kept")
    monkeypatch.setattr(gain_kept, "_their_loss", lambda *_: 1.0)
    codec.edit(excess)
    figures = bench(finetune, "--only", "gain_kept")
    assert figures["dense_gain"] == pytest.approx(excess)
    assert bool(figures["results_reused_gain_kept"]) == reused


def test_kept_tensors_are_measured_again_by_other_code(codec: Codec, tmp_path: Path) -> None:
    assert boundaries._kept(ResultCache(tmp_path), "losses", lambda: [1.0]) == [1.0]
    assert boundaries._kept(ResultCache(tmp_path), "losses", lambda: [2.0]) == [1.0]
    codec.edit(0.5)
    assert boundaries._kept(ResultCache(tmp_path), "losses", lambda: [3.0]) == [3.0]


@pytest.mark.parametrize("asked", [["--stored"], ["--folder", str(result_cache.PUBLISHED), "--minutes", "0"]])
def test_the_published_trainings_are_shown_on_request_and_called_stored(asked, codec, monkeypatch, capsys) -> None:
    fake_codecs(codec, monkeypatch)
    figures = bench(codecs, *asked)
    count = len(list((result_cache.PUBLISHED / codec_study.FULL.name).glob("*.json")))
    assert (figures["results_measured"], figures["results_reused"]) == (0, count)
    assert f"Nothing was trained. Of the {count} stored results" in capsys.readouterr().err


def test_other_settings_have_other_results_and_other_code_is_found_only_on_request(codec, tmp_path, capsys) -> None:
    cache = ResultCache(tmp_path)
    assert [cache.get("loss", [rate], lambda rate=rate: rate) for rate in ("lr=1", "lr=2")] == ["lr=1", "lr=2"]
    codec.edit(0.5)
    assert ResultCache(tmp_path).find("loss", ["lr=1"]) is None
    stored = ResultCache(tmp_path, show_stored=True)
    assert stored.find("loss", ["lr=1"]) == cache.path("loss", ["lr=1"])
    assert stored.find("loss", ["lr=3"]) is None
    stored.report()
    assert "1 are of other code" in capsys.readouterr().err
