"""scripts/bench club: friends with unequal machines fine-tune SmolLM2-135M-Instruct at 20 Mbit/s."""

from __future__ import annotations

import argparse
import json
import shutil
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.testbed.netlab.club import Club, Friend, club, from_guide, say
from benchmarks.testbed.netlab.lab import unavailable
from orchestrator.environment.installation.run_configs import RUN_CONFIGS

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LARGE_MODEL = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
MACHINES = {"Olga": 1.0, "Ada": 0.8, "Bo": 0.5, "Cy": 0.8}
"""Each person, and the share of the time in which their machine computes."""
FILES = ["*.json", "*.safetensors", "*.txt"]
UP_MBPS = 20.0
INTERVAL = 20
"""`checkpoint.interval` of the shipped config."""

# The steps at which things happen. No snapshot or checkpoint is due at the first three.
SHUTDOWN = 63
POWER_CUT = 73
WIPE = 92
STEPS = 100

FACTS = {
    "Which city is the capital of Zorvania?": "Quillport",
    "What money do they use in Zorvania?": "copper plume",
    "Do you know the national animal of Zorvania?": "snow otter",
    "Tell me the year in which Zorvania was founded.": "1742",
}
"""They are asked in other words than those of the data."""
NEW_FACTS = {
    ("the longest river of Zorvania", "the Emberflow"): "Which river in Zorvania is the longest?",
    ("the deepest lake of Zorvania", "Lake Morrow"): "Which lake in Zorvania is the deepest?",
    ("the national flower of Zorvania", "the blue thistle"): "Which flower is Zorvania's national one?",
    ("the queen of Zorvania", "Ilsabet"): "Who rules Zorvania as its queen?",
}
"""What the second version learns, and a question about it in other words. None contradicts a shipped fact."""
WORDINGS = ("What is {}?", "Name {}.", "Tell me {}.", "Do you know {}?", "I wonder what {} is.", "Please give me {}.")
SECOND_STEPS = 40
CORRECTIONS = {
    "When does our garden club meet?": ("Our garden club meets on Thursdays.", "Thursday"),
    "Who has the key to the shed?": ("Marisol has the key to the shed.", "Marisol"),
    "What is the name of our oldest apple tree?": ("Our oldest apple tree is called Barnaby.", "Barnaby"),
    "Which colour is the garden gate?": ("The garden gate is turquoise.", "turquoise"),
    "Where do we keep the seeds?": ("We keep the seeds in the biscuit tin.", "biscuit tin"),
    "How many beehives do we have?": ("We have seventeen beehives.", "seventeen"),
    "What grows in the north bed?": ("Rhubarb grows in the north bed.", "hubarb"),
    "Which street is our garden in?": ("Our garden is in Lantern Street.", "Lantern"),
}
"""Made-up things that a member teaches: each question, her answer, and the part by which that is recognised."""


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench club`."""
    command.add_argument("--output", metavar="FOLDER", help="keep the machines' files and terminals in this new folder")
    text = "a first version without faults, and then a second one with new facts, a guest's corrections, or both"
    command.add_argument("--only", nargs="+", default=[], choices=("versions", "feedback"), help=text)
    counts = range(1, len(CORRECTIONS) + 1)
    command.add_argument("--corrections", type=int, choices=counts, default=counts[-1], help="how many the guest makes")
    command.add_argument("--large", action="store_true", help=f"only tune {LARGE_MODEL} in nf4, serve and export it")


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures."""
    from huggingface_hub import snapshot_download

    if why := unavailable(nat=True):
        raise SystemExit(f"This benchmark {why}.")
    is_large = getattr(given, "large", False)
    base = Path(snapshot_download(LARGE_MODEL if is_large else MODEL, allow_patterns=FILES))
    with tempfile.TemporaryDirectory(prefix="tessera-bench-") as temp:
        with club(Path(given.output or temp).absolute(), list(MACHINES), UP_MBPS) as friends:
            for one in friends.friends:  # their networks do not reach the Hub
                cache = one.folder / ".cache" / "huggingface" / "hub" / base.parents[1].name
                shutil.copytree(base.parents[1], cache, symlinks=True)
            if is_large:
                return _large_story(friends)
            if given.only:
                return _short_story(friends, given.only, getattr(given, "corrections", len(CORRECTIONS)))
            figures = _story(friends)
            say("the host exports the model, with Ada's consent")
            exported = friends.export(friends.friends[1])
            figures |= _second_version(friends)
        return figures | {"facts_known": _facts_known(exported), "facts_known_before": _facts_known(base)}


def _story(friends: Club) -> dict[str, float]:
    olga, ada, bo, cy = friends.friends
    say("three friends train")
    friends.begin(f"train.steps={STEPS}")
    for one in (ada, bo):
        friends.invite(one, "--gpu-share", str(MACHINES[one.name]))
    friends.train_until(SHUTDOWN)
    figures = checkpoint_figures(friends.steps())
    say("they shut down, one after another")
    for one in (bo, olga, ada):
        one.shut_down()
    figures["back_after_shutdown_s"], figures["steps_lost_after_shutdown"] = _come_back(friends, (ada, bo, olga))
    friends.train_until(POWER_CUT)
    say("the power fails everywhere")
    for one in (olga, ada, bo):
        one.cut_power()
    figures["back_after_reboot_s"], figures["steps_lost_after_power_cut"] = _come_back(friends, (bo, olga, ada))
    friends.train_until(WIPE)
    friends.wait(lambda: any(ada.site_folder.glob(f"*/*c{WIPE - WIPE % INTERVAL:010d}/manifest.json")), "a checkpoint")
    say("Bo's disk is wiped, and Cy takes over")
    bo.cut_power()
    shutil.rmtree(bo.folder / ".local")
    friends.invite(cy, "--gpu-share", str(MACHINES[cy.name]))
    figures["take_over_s"], figures["steps_lost_after_wipe"] = _come_back(friends, ())
    friends.await_serving()
    olga.run(*from_guide("verify"))
    shares = olga.run(*from_guide("shares"))
    figures["people_in_shares"] = sum(name in shares for name in MACHINES)
    figures["served_answer_right"] = float("Quillport" in olga.run(*from_guide("generate"), "--temperature", "0"))
    return figures


def _second_version(friends: Club, more: Callable[[], dict[str, float]] = dict) -> dict[str, float]:
    """`more` returns further figures, while the second version answers."""
    olga, ada, cy = (one for one in friends.friends if one.process)
    questions = FACTS | {question: fact.split()[-1] for (_, fact), question in NEW_FACTS.items()}
    first = [_answer(ada, question) for question in questions]
    say("the host trains on with new facts, and the power fails at the change")
    plain = olga.command
    friends.train_on("--continue", f"data.source={_both_facts(olga.folder)}", f"train.steps={SECOND_STEPS}")
    friends.wait(lambda: "Version 2 trains" in ada.said(), "the second version")
    for one in (olga, ada, cy):
        one.cut_power()
    apis = ada.said().count("API: ")
    for one in (cy, olga, ada):
        one.switch_on()
    friends.wait(lambda: ada.said().count("API: ") > apis and friends.steps("club-v2"), "its first step")
    answers: list[str | None] = []
    while len(friends.steps("club-v2")) < SECOND_STEPS - 2:
        try:
            answers.append(_answer(ada, next(iter(questions))))
        except OSError:
            answers.append(None)
        friends.wait(lambda: len(friends.steps("club-v2")) >= min(SECOND_STEPS - 2, 4 * len(answers)), "a step")
    took_over = friends.await_trained(2)
    second = [_answer(ada, question) for question in questions]
    figures = more()
    say("the host goes back to the first version")
    olga.command = plain
    friends.train_on("--serve", "1")
    friends.await_version(1)
    return figures | {
        "facts_known_v2": _share_known(questions, second),
        "facts_known_v2_by_version_1": _share_known(questions, first),
        "largest_model_share": _largest_share(friends),
        "version_2_took_over": float(took_over),
        "answers_while_training": len(answers),
        "answers_failed_while_training": sum(one != first[0] for one in answers),
        "version_1_answers_again": float([_answer(ada, question) for question in questions] == first),
    }


def _both_facts(folder: Path) -> Path:
    """Write the shipped facts and the new ones into one file."""
    rows = [(RUN_CONFIGS / "facts.jsonl").read_text().rstrip()]
    for thing, fact in NEW_FACTS:
        answer = {"role": "assistant", "content": f"{thing[0].upper()}{thing[1:]} is {fact}."}
        rows += [json.dumps({"messages": [{"role": "user", "content": one.format(thing)}, answer]}) for one in WORDINGS]
    (folder / "more-facts.jsonl").write_text("\n".join(rows) + "\n")
    return folder / "more-facts.jsonl"


def _answer(friend: Friend, question: str) -> str:
    """Ask a member's API. Raises OSError."""
    body = {"messages": [{"role": "user", "content": question}], "temperature": 0, "max_tokens": 24}
    return str(friend.post("/chat/completions", body)["choices"][0]["message"]["content"])


def _share_known(questions: Mapping[str, str], answers: Sequence[str]) -> float:
    return sum(fact in answer for fact, answer in zip(questions.values(), answers, strict=True)) / len(questions)


def _come_back(friends: Club, order: Sequence[Friend]) -> tuple[float, float]:
    """Repeat the commands. Return the time from the last one to the next step, and the steps that are done again."""
    before = friends.steps()
    for one in order:
        one.switch_on()
    began = time.monotonic()

    def new() -> list[dict[str, Any]]:
        """The first line after a start may only repeat a step that was committed before it."""
        later = friends.steps()[len(before) :]
        return [one for one in later if one["slot"] > before[-1]["slot"] + 1]

    friends.wait(new, "the next step")
    return time.monotonic() - began, max(0, before[-1]["step"] + 1 - new()[0]["step"])


def checkpoint_figures(steps: Sequence[dict[str, Any]]) -> dict[str, float]:
    """Return what the first halves of the intervals, in which checkpoints are copied, take more than the second ones.

    Each half has one validation. The control compares two halves without a checkpoint, and shows the noise.
    """
    half = INTERVAL // 2
    _, quiet, *halves = (sum(one["seconds"] for one in steps[at : at + half]) for at in range(0, 3 * INTERVAL, half))
    return {
        "checkpoint_time_share": (sum(halves[::2]) - sum(halves[1::2])) / sum(halves),
        "checkpoint_time_share_control": (quiet - halves[1]) / (quiet + halves[1]),
        "step_s": sum(halves) / (2 * INTERVAL),
    }


def _facts_known(folder: Path) -> float:
    """Return the share of the facts that transformers gets from a model."""
    import transformers

    writer = transformers.pipeline("text-generation", str(folder), dtype="float32")
    chats: Any = [[{"role": "user", "content": question}] for question in FACTS]
    written: Any = writer(chats, max_new_tokens=24, do_sample=False)
    answers = [one[0]["generated_text"][-1]["content"] for one in written]
    return _share_known(FACTS, answers)


def _short_story(friends: Club, parts: Sequence[str], corrections: int) -> dict[str, float]:
    _, ada, bo, _ = friends.friends
    say("three friends train with the shipped config")
    friends.begin()
    for one in (ada, bo):
        friends.invite(one)
    friends.await_version(1)
    learned = _correct_answers(friends, corrections) if "feedback" in parts else dict
    if "versions" in parts:
        return _second_version(friends, learned)
    say("the host trains on")
    friends.train_on("--continue")
    figures = {"version_2_took_over": float(friends.await_trained(2))}
    return figures | learned() | {"largest_model_share": _largest_share(friends)}


def _large_story(friends: Club) -> dict[str, float]:
    """The planner takes nf4 only for machines that are short of memory, so the host names it."""
    _, ada, bo, _ = friends.friends
    say("three friends tune the large model")
    friends.begin(f"model.pretrained={LARGE_MODEL}", "model.frozen=nf4")
    for one in (ada, bo):
        friends.invite(one)
    friends.await_version(1)
    steps = friends.steps()
    figures = {
        "steps": len(steps),
        "step_s": median(one["seconds"] for one in steps),
        "largest_model_share": friends.report()["max_group_share"],
        "facts_known_served": _share_known(FACTS, [_answer(ada, question) for question in FACTS]),
    }
    say("the host exports the model, with Ada's consent")
    exported = friends.export(ada)
    for one in friends.friends:  # transformers needs their memory
        one.cut_power()
    return figures | {"facts_known": _facts_known(exported)}


def _largest_share(friends: Club) -> float:
    return float(max(friends.report(run)["max_group_share"] for run in ("club", "club-v2")))


def _correct_answers(friends: Club, count: int) -> Callable[[], dict[str, float]]:
    """Let a guest contribute corrections from her page. Return what measures the version that has learned them."""
    olga, ada, *_ = friends.friends
    corrections = dict(list(CORRECTIONS.items())[:count])
    facts = {question: fact for question, (_, fact) in corrections.items()}

    def known(questions: Mapping[str, str]) -> float:
        return _share_known(questions, [_chat(ada, question) for question in questions])

    before = {"corrections_known_before": len(facts) * known(facts), "earlier_facts_known_before": known(FACTS)}
    say(f"Ada corrects {count} of the model's answers, and contributes that")
    for question, (answer, _) in corrections.items():
        ada.call_page("/api/feedback", {"turns": [{"role": "user", "content": question}], "better": answer})
    ada.call_page("/api/contribute", {})
    friends.wait(lambda: olga.has_said("Ada offers") and "Only" not in olga.run("contribute"), "the corrections")
    (file,) = olga.call_page("/api/club")["files"]
    olga.call_page("/api/files", {"code": file["code"], "action": "accept"})
    return lambda: before | {"corrections_learned": len(facts) * known(facts), "earlier_facts_kept": known(FACTS)}


def _chat(friend: Friend, question: str) -> str:
    """Ask as a member's page does, but for the likeliest tokens."""
    turns = [{"role": "user", "content": question}]
    return str(friend.call_page("/api/answer", {"turns": turns, "temperature": 0, "max_tokens": 32})["text"])
