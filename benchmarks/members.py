"""scripts/bench members: a club trains a new model without its host, serves it, and goes on with another host."""

from __future__ import annotations

import argparse
import json
import random
import re
import shutil
import sysconfig
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from benchmarks.testbed.netlab.club import GUIDE, Club, Friend, club, from_guide, say
from benchmarks.testbed.netlab.lab import unavailable
from benchmarks.testbed.netlab.nat import PORT_RESTRICTED, SYMMETRIC, forward_port
from checkpoint.storage.bundles import TEXTS

HOMES = {"Olga": PORT_RESTRICTED, "Ada": PORT_RESTRICTED, "Bo": PORT_RESTRICTED, "Cy": SYMMETRIC, "Di": PORT_RESTRICTED}
"""Each person, and her router. The first four are the founders."""
UP_MBPS = 20.0
SMALL = (
    "model.preset=tiny-1.5m",
    "data.tokenizer=bytes",
    "train.seq_len=64",
    "train.num_microbatches=4",
    "train.validate_every=16",
    "train.validation_microbatches=2",
    "optimizer.warmup_steps=8",
    "averaging.interval=4",
    "checkpoint.interval=16",
)
"""They shrink the shipped config to what two cores can run five times."""
STEPS = 96
SECOND_STEPS = 48
HOST_STEPS = 16
AGREED = "The trustees have agreed."
PORT = 7470
MEMBERS_GUIDE = GUIDE.with_name("members.md")
CONFIG = "my-runs/new_model_club.yaml"


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench members`."""
    command.add_argument("--output", metavar="FOLDER", help="keep the machines' files and terminals in this new folder")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures."""
    if why := unavailable(nat=True):
        raise SystemExit(f"This benchmark {why}.")
    with (
        tempfile.TemporaryDirectory(prefix="tessera-bench-") as temp,
        club(Path(given.output or temp).absolute(), list(HOMES), UP_MBPS, routers=list(HOMES.values())) as friends,
    ):
        return story(friends, STEPS, SECOND_STEPS)


def story(friends: Club, steps: int, second_steps: int, settings: Sequence[str] = ()) -> dict[str, float]:
    """Return the figures of five friends with a relay, whose machines are still off."""
    settings = [*SMALL, *settings]
    figures = without_host(friends, [*settings, f"train.steps={steps}"])
    olga, ada, *_ = friends.friends
    say("the host's disk is wiped, and Ada takes her role")
    shutil.rmtree(olga.folder / ".local")
    take_over(friends, ada, settings)
    return figures | _with_newcomer(friends, second_steps)


def _with_newcomer(friends: Club, second_steps: int) -> dict[str, float]:
    _, ada, bo, _, di = friends.friends
    say("Ada admits Di, who becomes a trustee in Olga's place")
    friends.invite(di)
    friends.wait(lambda: "The API is ready" in di.said(), "Di's stage")
    _amend(friends, di, "trustee join")
    _amend(friends, bo, "trustee remove Olga")
    before = friends.export(di, further=[bo])
    say("Di contributes a file, and the next version learns it")
    file = _recipes(di.folder / "recipes.txt")
    _contribute(friends, di, file)
    friends.train_on("--continue", f"train.steps={second_steps}")
    friends.await_trained(2)
    say("the new trustees export it")
    after = friends.export(di, further=[bo])
    versions = json.loads(di.run("versions", "--json"))
    report = friends.report("club-v2")
    contributors = json.loads(di.run("shares", "club", "--json"))["contributors"]
    own = ada.folder / "own.txt"
    return {
        "successor_trains": float(versions[-1]["answers"] and len(report["steps"]) == second_steps),
        "contributed_loss_ratio": _loss(after, file) / _loss(before, file),
        "other_loss_ratio": _loss(after, own) / _loss(before, own),
        "largest_model_share": report["max_group_share"],
        "people_in_shares": len(contributors),
    }


def without_host(
    friends: Club, settings: Sequence[str], host_steps: int = HOST_STEPS, *, reboots: bool = True
) -> dict[str, float]:
    """Let four friends begin a training. After some steps, the host switches her machine off."""
    olga, *guests, _ = friends.friends
    say("four friends train a new model")
    _library_text(olga.folder / "text.txt", 0, 400_000)
    friends.begin("--expect", "4", "data.source=text.txt", *settings, config=CONFIG)
    for one in guests:
        friends.invite(one, "--lan")
    friends.train_until(host_steps)
    friends.wait(lambda: all(any(one.site_folder.glob("shared.tokens/[0-9a-f]*")) for one in guests), "the tokens")
    say("the host switches her machine off")
    olga.shut_down()
    last = friends.steps()[-1]["step"]
    friends.await_version(1)
    alone = {one["step"] for one in guests[0].steps(f"joined/{guests[0].name}/club") if one["step"] > last + 1}
    if reboots:
        _reboot(friends, guests)
    replies = [one.post("/completions", {"prompt": "def ", "temperature": 0, "max_tokens": 8}) for one in guests]
    texts = {reply["choices"][0]["text"] for reply in replies}
    return {"steps_without_host": len(alone), "serves_without_host": float(len(texts) == 1 and all(texts))}


def with_new_port(friends: Club, settings: Sequence[str], steps: int) -> dict[str, float]:
    """Four friends have one open port, the host's. It goes for good, and Ada takes over with a port of her own."""
    olga, ada, bo, cy = friends.friends
    say("four friends train a new model, and the host accepts a file of Bo's")
    _library_text(olga.folder / "text.txt", 0, 100_000)
    friends.begin("--expect", "4", "data.source=text.txt", *settings, f"train.steps={steps}", config=CONFIG)
    for one in (ada, bo, cy):
        friends.invite(one)
    friends.await_version(1)
    _contribute(friends, bo, _recipes(bo.folder / "recipes.txt"))
    friends.wait(lambda: bo.has_said("Olga has accepted recipes.txt"), "the verdict")
    friends.wait(lambda: any(ada.site_folder.glob(f"*/{TEXTS}/*/*")), "the file at Ada")
    say("the host's machine is gone, and Ada forwards a port")
    olga.cut_power()
    shutil.rmtree(olga.folder / ".local")
    forward_port(ada.site, PORT)
    _library_text(ada.folder / "own.txt", 400_000, 420_000)
    for one in (bo, cy):
        one.shut_down()
        one.command = [*one.command, "--address", f"{ada.site.address}:{PORT}"]
        one.switch_on()
    friends.host = ada
    ada.command = [ada.site.address if "example" in one else one for one in from_guide("host", MEMBERS_GUIDE)]
    _await_next_run(friends, friends.train_on)
    say("Ada trains the next version")
    ada.command.remove("--take-over")
    friends.train_on("--continue", "data.source=own.txt")
    friends.await_trained(2)
    last = json.loads(cy.run("versions", "--json"))[-1]
    return {
        "trains_at_new_port": float(last["answers"] and last["number"] == 2 and last["steps"] == steps),
        "inherited_files": sum(one["name"] == "recipes.txt" for one in last["sources"]),
    }


def _contribute(friends: Club, owner: Friend, file: Path) -> None:
    """Let a member offer a file, and the host accept it."""
    host = friends.host
    code = re.findall(r"Its code is (\S+)\.", owner.run("contribute", str(file)))[0]
    offers = f"{owner.name} offers"
    friends.wait(lambda: host.has_said(offers) and "Only" not in host.run("contribute"), "the file at the host")
    host.run("contribute", "--accept", code)


def _reboot(friends: Club, guests: Sequence[Friend]) -> None:
    say("the power fails everywhere")
    assert friends.relay is not None
    for one in (*guests, friends.relay):
        one.cut_power()
    ready = [one.said().count("The API is ready") for one in guests]
    for one in (*reversed(guests), friends.relay):
        one.switch_on()
    friends.wait(
        lambda: all(x.said().count("The API is ready") > n for x, n in zip(guests, ready, strict=True)), "APIs"
    )


def take_over(friends: Club, successor: Friend, settings: Sequence[str]) -> None:
    """Let a guest become the host, and wait until everybody serves in her first run."""
    assert friends.relay is not None
    successor.run(*from_guide("init"))
    _library_text(successor.folder / "own.txt", 400_000, 420_000)
    friends.host = successor
    successor.command = ["host", "--config", CONFIG, "data.source=own.txt", *settings]
    _await_next_run(friends, lambda: friends.train_on("--take-over", "--relay", friends.relay_address))


def _amend(friends: Club, proposer: Friend, command: str) -> None:
    agreed = {one: one.said().count(AGREED) for one in friends.friends if one.process}
    proposer.run(*command.split())
    friends.wait(lambda: all(one.said().count(AGREED) > count for one, count in agreed.items()), "the agreement")


def _await_next_run(friends: Club, cause: Callable[[], object]) -> None:
    """A new host begins another run that serves the model."""
    present = [one for one in friends.friends if one.process]
    starts = [one.said().count("This machine serves") for one in present]
    cause()
    pairs = list(zip(present, starts, strict=True))
    friends.wait(lambda: all(one.said().count("This machine serves") > count for one, count in pairs), "the next run")
    friends.await_version(1)


def _library_text(path: Path, start: int, stop: int) -> None:
    """Write a part of Python's own source code."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-f]*.py"))
    path.write_text("".join(one.read_text(errors="replace") for one in files)[start:stop])


def _recipes(path: Path) -> Path:
    """Write a made-up text that has little in common with source code."""
    choose = random.Random(0).choice
    verbs = "Chop", "Boil", "Roast", "Peel", "Grate", "Steam"
    foods = "two onions", "the plums", "a parsnip", "four carrots", "some kale", "the walnuts"
    ends = "until soft.", "and add salt.", "over a low fire.", "with butter.", "for ten minutes."
    path.write_text("".join(f"{choose(verbs)} {choose(foods)} {choose(ends)}\n" for _ in range(800)))
    return path


def _loss(model: Path, file: Path) -> float:
    """Return the loss that transformers gets from an exported model, on the beginning of a file."""
    import torch
    import transformers

    ids = transformers.AutoTokenizer.from_pretrained(model)(file.read_text()[:8192], return_tensors="pt").input_ids
    rows = ids[0, : ids.shape[1] // 64 * 64].reshape(-1, 64)
    with torch.no_grad():
        return float(transformers.AutoModelForCausalLM.from_pretrained(model, dtype="float32")(rows, labels=rows).loss)
