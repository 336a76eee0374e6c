"""Every name of each release from 0.1.0 on can still be imported, and takes the arguments that it took then."""

from __future__ import annotations

import inspect
import lzma
import subprocess
import sys

import pytest
import torch

from sharding.optimizers.reproducible import SGD, AdamW, MomentumSGD, Muon, ReproducibleOptimizer
from tests.releases.conftest import FOLDER, RELEASES
from tests.releases.names import check_calls, why_broken

CHECK = """
import lzma, sys
from tests.releases.names import why_broken
lines = sorted({line.strip() for path in sys.argv[1:] for line in lzma.open(path, "rt")})
print("".join(f"{line}: {why}\\n" for line in lines if (why := why_broken(line))), end="")
"""


@pytest.mark.slow
def test_no_released_name_is_lost_or_takes_other_arguments() -> None:
    """It has a process of its own, because some former modules change torch or warn only at their first import."""
    lists = sorted(FOLDER.glob("*/names.txt.xz"))
    command = [sys.executable, "-W", "ignore", "-c", CHECK, *lists]
    done = subprocess.run(command, cwd=FOLDER.parents[1], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == []


@pytest.mark.parametrize("name", [name for name in RELEASES if name != "0275dc1"])
def test_the_list_of_a_release_also_has_its_undocumented_names(name: str) -> None:
    lines = lzma.decompress((FOLDER / name / "names.txt.xz").read_bytes()).decode().splitlines()
    assert {line.partition(".")[0] for line in lines} >= {"actors", "checkpoint", "orchestrator", "sharding"}
    assert "actors.steps.durability.checkpoint_saver:CheckpointSaver(context)" in lines


@pytest.mark.parametrize(
    "lost", [".gone:", ".reader:gone", ".reader:Reader.gone", ".reader:Reader.names(self, gone=...)"]
)
def test_a_lost_module_name_member_or_argument_is_noticed(lost: str) -> None:
    assert "gone" in why_broken(f"checkpoint{lost}")


@pytest.mark.parametrize(
    "now",
    [
        lambda a, b, *, c=0: "a default is gone",
        lambda a, new=0, b=0, *, c=0: "an argument is inserted",
        lambda x, b=0, *, c=0: "an argument is renamed",
        lambda a, *, b=0, c=0: "an argument needs its name",
        lambda a, b=0, *, new, c=0: "a new argument is needed",
    ],
)
def test_arguments_may_only_be_added_at_the_end_and_with_defaults(now) -> None:
    check_calls("(a, b=..., *, c=...)", inspect.signature(lambda a, b=0, new=0, c=0: None))
    with pytest.raises(TypeError):
        check_calls("(a, b=..., *, c=...)", inspect.signature(now))


@pytest.mark.parametrize(
    ("rule", "state", "factors", "result"),
    [
        (SGD, [], {"lr": 0.5, "decay": 0.25, "_": 0.0}, 8 - 0.5 * (4 + 2)),
        (MomentumSGD, [2.0], {"lr": 0.5, "decay": 0.0, "momentum": 0.5}, 8 - 0.5 * (1 + 4)),
        (
            AdamW,
            [2.0, 2.0],
            {"beta1": 0.5, "beta2": 0.5, "rate": 2.0, "scale": 1.0, "eps": 1.0, "kept": 0.5},
            4 - 2 * 3 / 4,
        ),
        (Muon, [], {"lr": 0.25, "kept": 0.5}, 4 - 1),
    ],
)
def test_an_update_without_spare_gives_its_result_and_keeps_the_gradient(rule, state, factors, result) -> None:
    for by_position, by_name in ((factors.values(), {}), ((), factors)):
        parameter, gradient, *kept = (torch.tensor([one]) for one in (8.0, 4.0, *state))
        with pytest.warns(FutureWarning, match="spare"):
            rule().update(parameter, gradient, *kept, *by_position, **by_name)
        assert (parameter.item(), gradient.item()) == (result, 4.0)


def test_an_own_rule_without_spare_still_gets_tensors() -> None:
    class Sign(SGD):
        def update(self, parameter, gradient, lr, decay, momentum):
            parameter -= gradient.sign() * lr

    parameter = torch.nn.Parameter(torch.ones(2))
    parameter.grad = torch.tensor([3.0, -3.0])
    ReproducibleOptimizer([{"params": [parameter], "rule": Sign(), "weight_decay": 0, "momentum": 0}], 0.5).step()
    assert parameter.tolist() == [0.5, 1.5]
