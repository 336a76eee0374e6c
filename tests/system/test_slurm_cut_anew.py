"""Four labs in real Slurms become three, then five, and then lose their host: docs/howto/labs_away.md."""

from __future__ import annotations

import json
import re

import pytest

from orchestrator.club.log.head import stored_head
from tests.system.slurm_jobs import users_environment, wait_for_state
from tests.system.slurm_labs import connected_labs, from_guide, in_background
from tests.system.test_slurm_labs import train_on
from tests.system.test_slurm_majorities import BOX, declare, end_by_consent_of_three, found, list_labs, reference

pytestmark = pytest.mark.system

NAMES = ("north", "east", "south", "west", "hill", "lake")
ONE_RANK = BOX | {"ranks": 1}
OPTIONS = ["--nodelist=node1"]


@pytest.fixture
def world(tmp_path):
    with connected_labs(tmp_path, users_environment(), dict.fromkeys(NAMES, ("node1",))) as world:
        yield world


def agree(trustees, asked):
    """Approve the request that the host's command has printed, and return its code."""
    assert f"It needs {len(trustees)} more of the trustees" in asked
    code = re.search(r"Its code is (\S+)\.", asked)[1]
    for lab in trustees:
        lab.run(*from_guide("tessera trustee approve"), "--request", code)
    return code


def leave_out(leaving, north, trustees):
    leaving.slurm.run("scancel", leaving.job)
    wait_for_state(leaving.slurm, leaving.job, "CANCELLED")
    train_on([north, *trustees])
    list_labs(north, [north, *trustees], ONE_RANK)
    agree(trustees, north.run(*from_guide("tessera host --cut-anew --sites")))
    for lab in (north, *trustees):
        lab.wait_for_line(f"The trustees have agreed. {leaving.name} is no longer a trustee")


def take_in(new, north, trustees):
    list_labs(north, [north, *trustees, *new], ONE_RANK)
    north.run(*from_guide("tessera host --cut-anew --sites"))
    for lab in new:
        declare(lab, north)
    code = agree(trustees[:1], north.run(*from_guide("tessera host --cut-anew hill.declaration")))
    for lab in new:
        north.mail("labs.founding", lab)
        lab.run(*from_guide("tessera join --approve"), "--code", code)
        lab.submit("join", OPTIONS)


def take_over(successor, trustees):
    command = from_guide("tessera host --take-over")
    code = re.search(r"Its code is (\S+)\.", successor.run(*command))[1]
    for lab in trustees:
        lab.run(*from_guide("tessera trustee approve"), "--request", code)
    successor.wait_for_line(rf"The trustees have agreed\..*{successor.name}.* host")
    assert f"{successor.name} is the host of labs" in successor.run(*command)


def leave_out_former_host(leaving, successor, others):
    list_labs(successor, [successor, *others], ONE_RANK)
    assert "lacks the declarations of" in successor.run(*from_guide("tessera host --cut-anew --sites"))
    for lab in others:
        lab.mail(f"{lab.name}.declaration", successor)
    declarations = ("hill.declaration", "south.declaration hill.declaration")
    command = from_guide("tessera host --cut-anew hill.declaration", declarations)
    agree(others[:2], successor.run(*command, "layout.max_model_share=0.9"))
    for lab in (successor, *others):
        wait_for_removal(lab, leaving)


def wait_for_removal(lab, removed):
    """Read the club's log. A job that is restarting for the new host's switch prints no news of that time."""
    folder = lab.home / ".local" / "state" / "tessera" / "joined" / "labs" / lab.name
    lab.wait(lambda: stored_head(folder).state.charter.has_removed("", removed.name), f"the removal of {removed.name}")


@pytest.mark.lengthy
def test_four_labs_become_three_and_then_five_with_one_loss_curve_and_one_ledger(world):
    relay, (north, east, south, west, hill, lake) = world
    key = found(north, [east, south, west], ONE_RANK)
    in_background(relay, "relay", from_guide("tessera relay", ("KEY", key)), relay.folder / "relay.log")
    for lab in (north, east, south, west):
        lab.submit("host" if lab is north else "join", OPTIONS)
    train_on([north, east, south, west])

    leave_out(west, north, [east, south])
    steps_of_west = north.wait_for_line(r"east, north and south go on from step (\d+)")[1]
    west.submit("join", OPTIONS)
    wait_for_state(west.slurm, west.job, "COMPLETED")
    assert "have removed this member" in west.log
    assert "The trustees have removed west" in west.run("tessera", "status")

    take_in([hill, lake], north, [east, south])
    five = [north, east, south, hill, lake]
    train_on(five)
    assert "The present cut has east, hill, lake, north and south." in hill.run("tessera", "status")

    north.slurm.run("scancel", north.job)
    wait_for_state(north.slurm, north.job, "CANCELLED")
    four = [east, south, hill, lake]
    train_on(four)
    take_over(east, [south, hill])
    leave_out_former_host(north, east, [south, hill, lake])
    north.submit("join", OPTIONS)  # it has no ticket, and has yet to hear of the new host
    wait_for_state(north.slurm, north.job, "COMPLETED")
    assert "have removed this member" in north.log
    train_on(four)
    end_by_consent_of_three(hill, [lake, east])
    for lab in four:
        wait_for_state(lab.slurm, lab.job, "COMPLETED")

    last_step = max(east.logged_steps())
    assert east.logged_steps() == sorted(set(east.logged_steps())), "a step was taken again"
    report = json.loads((hill.home / "outputs" / "joined" / "hill" / "labs" / "report.json").read_text())
    losses = [step["loss"] for step in report["steps"] if step["loss"] is not None]
    assert losses == pytest.approx(reference(north, last_step)[0], abs=1e-5)
    verified = hill.run("tessera", "verify", "labs")
    credit = {name: int(count) for name, count in re.findall(r"(\w+) [0-9a-f]{16} [\d, ]+ (\d+) [\d.]+%", verified)}
    assert credit["west"] * last_step == credit["east"] * int(steps_of_west)
    assert credit["hill"] > 0 and credit["lake"] > 0 and credit["west"] < credit["north"] < credit["east"]
