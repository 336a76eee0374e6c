"""Two local ranks: the engine equals plain torch, and states can be moved to and from one rank.

torch allows one process group per process, so each rank is a process. They are started once for all tests here.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.sharding.support.moves import ONE, donate, read, write
from tests.sharding.support.ranks import run_ranks
from tests.sharding.support.two_ranks_worker import CROSSED, MOVED

pytestmark = [pytest.mark.usefixtures("one_rank"), pytest.mark.slow]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder for states."""
    return tmp_path_factory.mktemp("states")


@pytest.fixture(scope="module")
def alone(folder: Path, one_rank: None) -> list[dict[str, Any]]:
    """Results of continued training with one rank in bf16, by ZeRO stage. Its states are in the folder."""
    return [write(zero, "bf16", "adamw", ONE, folder / "one-bf16") for zero in MOVED]


@pytest.fixture(scope="module")
def donated(folder: Path, one_rank: None) -> str:
    """Hash of the state after an update with one rank. State and gradient before it are in the folder."""
    return donate(folder / "donated")


@pytest.fixture(scope="module")
def both(folder: Path, alone: list[dict[str, Any]], donated: str) -> list[dict[str, Any]]:
    """Results of both ranks."""
    return run_ranks("tests.sharding.support.two_ranks_worker", 2, [str(folder / "meeting"), str(folder)])


@pytest.mark.parametrize("zero", [0, 1, 2, 3])
def test_two_ranks_equal_plain_torch_and_each_other(zero: int, both: list[dict[str, Any]]) -> None:
    for rank in both:
        found = rank["trained"][zero]
        assert found["parameters"] < 1e-5
        assert found["hashes"] == both[0]["trained"][zero]["hashes"]
        assert found["part"] == pytest.approx(0.5, rel=0.01)


@pytest.mark.parametrize("zero", MOVED)
def test_the_clip_factor_is_applied_once_on_both_ranks(zero: int, both: list[dict[str, Any]]) -> None:
    for rank in both:  # three norms of four elements: 1 - 0.1 * 0.5 * 2
        assert rank["updated"][MOVED.index(zero)] == pytest.approx([0.9] * 12)


@pytest.mark.parametrize("what", ["written adamw", "written sgd", "two to two", "one to two"])
def test_both_ranks_report_the_same_results(what: str, both: list[dict[str, Any]]) -> None:
    assert both[0][what] == both[1][what]


@pytest.mark.parametrize("zero", MOVED)
def test_a_state_is_restored_bit_for_bit_on_the_same_layout(zero: int, both: list[dict[str, Any]]) -> None:
    assert both[0]["two to two"][MOVED.index(zero)] == both[0]["written adamw"][MOVED.index(zero)]


@pytest.mark.parametrize(("case", "source"), list(enumerate(source for source, _ in CROSSED)))
def test_two_ranks_resume_the_state_of_one(
    case: int, source: int, alone: list[dict[str, Any]], both: list[dict[str, Any]]
) -> None:
    found, origin = both[0]["one to two"][case], alone[MOVED.index(source)]
    assert found["before"] == origin["before"], "the parameters differ"
    assert found["losses"] == pytest.approx(origin["losses"], rel=2e-2)


@pytest.mark.parametrize(("source", "zero"), CROSSED)
def test_one_rank_resumes_the_state_of_two(source: int, zero: int, folder: Path, both: list[dict[str, Any]]) -> None:
    found, origin = (
        read(source, zero, "fp32", "sgd", ONE, folder / "two-sgd"),
        both[0]["written sgd"][MOVED.index(source)],
    )
    assert found["before"] == origin["before"], "the parameters differ"
    assert found["losses"] == pytest.approx(origin["losses"], rel=1e-5)


@pytest.mark.parametrize("zero", MOVED)
def test_two_ranks_take_the_state_and_the_average_of_one_and_get_equal_bits(
    zero: int, donated: str, both: list[dict[str, Any]]
) -> None:
    assert [rank["received"][MOVED.index(zero)] for rank in both] == [donated, ""]


@pytest.mark.parametrize("case", [0, 1], ids=["zero-3", "tensor-parallel"])
def test_local_steps_of_two_ranks_equal_the_reference(case: int, both: list[dict[str, Any]]) -> None:
    found = both[0]["local steps"][case]
    assert found["error"] < 1e-5
    assert [len(hashes) for hashes in found["hashes"]] == [1, 1]
    assert found["hashes"] == both[1]["local steps"][case]["hashes"]


@pytest.mark.parametrize("case", [0, 1, 2], ids=["zero-1", "zero-3", "tensor-parallel"])
def test_custom_optimizers_get_whole_matrices_from_two_ranks_and_resume_exactly(case, both) -> None:
    found = both[0]["custom"][case]
    assert found["error"] < 1e-5
    assert [len(hashes) for hashes in found["hashes"]] == [1, 1]
    assert found["hashes"] == found["resumed"] == both[1]["custom"][case]["hashes"]


def test_two_ranks_tune_on_pairs_and_distil_as_one_does(both: list[dict[str, Any]]) -> None:
    assert both[0]["pairs"] == pytest.approx([0] * 6, abs=1e-5)
