"""The study of codecs: what it compares, and how it computes its figures."""

from __future__ import annotations

import dataclasses
import math
from pathlib import Path
from xml.etree import ElementTree

import pytest

from benchmarks.codecs import study
from benchmarks.codecs.contenders import CODECS, CONTROLS
from benchmarks.codecs.page import END_MARK, split_page, start_mark, write_page
from benchmarks.codecs.picture import BOTTOM, TOP, draw_results
from benchmarks.codecs.results import NOT_REACHED, codec_results, figures, print_tables, rows
from benchmarks.codecs.training import Progress, StudySize, Training, UnfinishedError, train_with
from benchmarks.result_cache import ResultCache
from checkpoint.storage.file_lock import FileLock
from orchestrator.environment.output.console import PlainConsole
from sharding.model.stage import whole_model
from tests.effort import by_effort

TINY = StudySize("tiny-1.5m", steps=4, seeds=1, sequences=2, seq_len=64, validations=1)
ROOT = Path(__file__).parents[2]


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["transform-16x", *sorted(CONTROLS)[: by_effort(quick=1, usual=1, long=None)]])
def test_a_model_learns_with_every_kind_of_codec(codec: str) -> None:
    training = train_with(codec, CODECS[codec], TINY, 0, threads=1)
    (_, first), *_, (tokens, last) = training.losses
    assert tokens == TINY.tokens and last < first


@pytest.mark.slow
def test_an_interrupted_training_continues_with_the_same_losses(tmp_path: Path) -> None:
    whole = train_with("a", CODECS["transform-16x"], TINY, 0, threads=1)
    state, steps = tmp_path / "state", 0
    while True:
        try:
            again = train_with("a", CODECS["transform-16x"], TINY, 0, threads=1, progress=Progress(state, 0.0))
            break
        except UnfinishedError:
            steps += 1
    assert steps == TINY.steps and again.losses == whole.losses and not state.exists()


@pytest.mark.slow
@pytest.mark.parametrize(("width", "preset"), [(128, "tiny-1.5m"), (256, "small-6m")])
def test_each_codec_sends_as_few_bytes_as_its_name_says(width: int, preset: str) -> None:
    size = StudySize(preset, steps=488, seeds=1)
    model = size.model(vocab_size=256)
    for name, insert in CODECS.items():
        ratio = float(name.rpartition("-")[2].removesuffix("x")) if name.endswith("x") else 0.0
        sent = sum(insert(whole_model(model, 0), model, size).bytes_per_token())
        assert 4 * width / sent >= ratio, name


def training(codec: str, seed: int, losses: list[float], size: float = 512.0) -> Training:
    """Return a training with validations after 0, 100, 200 ... tokens."""
    return Training(codec, seed, size, size, [(100 * number, loss) for number, loss in enumerate(losses)], 1.0, "text")


def test_losses_are_compared_with_dense_at_the_same_seed() -> None:
    found = codec_results(
        [
            training("dense", 0, [5.0, 3.0, 2.5, 2.25, 2.0]),
            training("dense", 1, [5.0, 3.0, 2.5, 2.5, 4.0]),
            training("mine-16x", 0, [5.0, 3.0, 2.75, 2.5, 2.2], size=32.0),
            training("mine-16x", 1, [5.0, 3.0, 2.5, 2.5, 4.0], size=32.0),
            training("other", 2, [1.0, 1.0]),
        ],
        hidden_size=256,
    )
    dense, mine = found
    assert (dense.codec, dense.ratio, dense.excess) == ("dense", 1.0, 0.0)
    assert mine.ratio == 16 and mine.excess == pytest.approx(0.05) and mine.spread == pytest.approx(0.1 / math.sqrt(2))


def test_the_tokens_to_a_loss_are_interpolated() -> None:
    """After three quarters of its tokens, `dense` has a loss of 2.25, which `slow` has after 383 tokens."""
    trainings = [
        training("dense", 0, [5.0, 3.0, 2.5, 2.25, 2.0], size=1.0),
        training("slow", 0, [5.0, 4.0, 3.0, 2.5, 2.2], size=1.0),
        training("never", 0, [5.0, 4.0, 3.0, 2.5, 2.4], size=1.0),
    ]
    found = {result.codec: result.tokens_to_loss for result in codec_results(trainings, 256)}
    assert found == pytest.approx({"dense": 1.0, "slow": (300 + 100 * 0.25 / 0.3) / 300, "never": NOT_REACHED})


def test_a_codec_that_compresses_more_counts_for_lower_ratios_and_controls_never_do() -> None:
    trainings = [
        training("dense", 0, [4.0, 2.0]),
        training("a", 0, [4.0, 2.2], size=100.0),
        training("b", 0, [4.0, 2.1], size=20.0),
        training("subspace-16x", 0, [4.0, 2.04], size=20.0),
        training("dense-with-ids", 0, [4.0, 1.9]),
    ]
    assert figures(codec_results(trainings, 256)) == pytest.approx(
        {
            "best_loss_excess_at_4x": 0.05,
            "best_loss_excess_at_16x": 0.05,
            "tokens_to_loss_ratio_at_16x": 100 * 1.5 / 1.9 / 75,
            "subspace_loss_excess_at_16x": 0.02,
            "dense_with_ids_loss_excess": -0.05,
        }
    )


def test_a_finished_training_is_read_from_its_file(tmp_path: Path) -> None:
    written = training("dense", 3, [2.0, 1.5])
    written.write(tmp_path / "one.json")
    assert Training.read(tmp_path / "one.json") == written
    assert [path.name for path in tmp_path.iterdir()] == ["one.json"]


def test_results_replace_those_that_a_page_had_of_the_same_study(tmp_path: Path) -> None:
    page = tmp_path / "codecs.md"
    other = f"{start_mark('other')}\nkept\n{END_MARK}\n"
    page.write_text(f"{other}{start_mark('this')}\nold\n{END_MARK}\nafter\n")
    results = codec_results([training("dense", 0, [4.0, 2.0]), training("mine", 0, [4.0, 2.2], size=32.0)], 256)
    for _ in range(2):
        write_page(page, "this", "a model", rows(results, {}), results)
    text = page.read_text()
    assert text.startswith(other) and text.endswith("\nafter\n") and "old" not in text
    assert text.count("| mine | 1 | 32.0 | 32.0 | 16.0x | 2.2000 | 10.00% |") == 1
    assert (tmp_path / "images" / "codecs-this.svg").exists()


def test_a_page_without_a_place_for_the_results_is_refused_before_the_first_training(tmp_path: Path) -> None:
    page = tmp_path / "codecs.md"
    page.write_text("no marks")
    with pytest.raises(SystemExit, match=f"add the lines {start_mark(TINY.name)} and"):
        study.compare(TINY, [], tmp_path, threads=1, page=page)
    assert list(tmp_path.iterdir()) == [page] and page.read_text() == "no marks"


def test_the_picture_shows_codecs_that_are_better_than_dense_and_keeps_their_names_apart() -> None:
    losses = {"dense": 2.0, "better": 1.8, "worse": 2.2, "as bad": 2.2}
    results = codec_results([training(name, 0, [4.0, 3.0, loss]) for name, loss in losses.items()], 256)
    assert [excess for _, excess in results[1].curve] == pytest.approx([0.0, -0.1])
    picture = ElementTree.fromstring(draw_results(results))
    heights = [float(one.attrib["cy"]) for one in picture.findall("{*}circle")]
    assert len(heights) == 3 and all(TOP < height < BOTTOM for height in heights)
    labels = {one.text: float(one.attrib["y"]) for one in picture.findall("{*}text")}
    assert abs(labels["worse"] - labels["as bad"]) >= 12


def test_every_cell_can_be_read_in_a_terminal_of_80_columns() -> None:
    losses = {"dense": (2.0, 2.0), "subspace-quantized-16x": (2.2, 2.5)}
    trainings = [training(name, seed, [4.0, both[seed]]) for name, both in losses.items() for seed in range(2)]
    cells, console = rows(codec_results(trainings, 256), {}), PlainConsole(width=80)
    with console.capture() as printed:
        print_tables(console, "a model", cells)
    assert all(cell in printed.get() for row in cells for cell in row), printed.get()


def test_the_page_shows_the_stored_trainings() -> None:
    trainings = map(Training.read, sorted((ROOT / "benchmarks" / "data" / study.FULL.name).glob("*.json")))
    _, documented, _ = split_page(ROOT / "benchmarks" / "studies" / "slow_links.md", study.FULL.name)
    results = codec_results(trainings, 256)
    assert len(results) > 1
    for row in rows(results, {}):
        assert f"| {' | '.join(row[:8])} |" in documented, (
            "run scripts/bench codecs --stored --docs benchmarks/studies/slow_links.md"
        )


@pytest.mark.slow
def test_a_study_leaves_a_training_to_the_process_that_has_begun_it_and_mixes_no_corpora(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(study, "_say_needs", lambda *_: None)
    monkeypatch.setattr(study, "keep_heap", lambda: None)
    monkeypatch.setattr(study, "measure_coding", lambda codec: None)
    folder = tmp_path / "tiny-1.5m-4-steps"
    folder.mkdir()
    dense = ResultCache(folder).path("dense-0", study._settings(TINY))
    lock = ResultCache(folder).path("int8-0", study._settings(TINY), ".lock")
    other_process = FileLock(lock)
    assert other_process.acquire()
    study.compare(TINY, ["int8"], tmp_path, threads=1)
    assert sorted(folder.iterdir()) == [dense, lock]
    other_process.release()
    dataclasses.replace(Training.read(dense), data="other").write(dense)
    with pytest.raises(SystemExit, match="standard library of another Python"):
        study.compare(TINY, ["int8"], tmp_path, threads=1)
