"""Tries each bug of `tests/worlds/faulty/` against the same run without it.

    python -m benchmarks.open.faulty.sweep [PATTERN ...] [--scene NAME ...] [--rounds N] [--whole] [--all] [-v]

A pattern such as `PassLog:withhold` or `'ReadyToCommit.traffic*'` chooses bugs by name. A line is printed for each case
that harms others. Each case runs on a fork of a world that was built once.

Most bugs change nothing, or the same as another bug. A case stops early if all members have done exactly the same as in
the control or in an earlier case, at the same times and with the same records, for a whole round after the bug has
first struck. It then gets that run's outcome. `--whole` turns this off.
"""

from __future__ import annotations

import argparse
import gc
import os
import pickle
import sys
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

from actors.lies.liar import Liar
from actors.steps.shared.effects import Effect, Send
from actors.steps.shared.step_state import StepContext
from benchmarks.open.faulty.outcome import Outcome, Verdict
from benchmarks.open.faulty.scenes import EXACT_INVENTED, FAMILIES, SCENES, Scene
from benchmarks.open.faulty.trial import FREE_ROUNDS, JUDGED_ROUNDS, Trial
from benchmarks.open.faulty.worlds import WatchedWorld
from benchmarks.open.world import GC_THRESHOLD
from tests.worlds.faulty.bugs import Bug, Mode, all_bugs
from tests.worlds.faulty.sender import FaultySender
from tests.worlds.field_subjects import Subject


@dataclass(frozen=True)
class Options:
    """How cases are run."""

    judged_rounds: int = JUDGED_ROUNDS
    is_whole: bool = False
    """Whether a case goes on after it has taken a known course."""
    is_verbose: bool = False


@dataclass(frozen=True)
class Case:
    """A bug in a scene, and what came of it."""

    bug: Bug
    scene: Scene
    verdict: Verdict
    is_new: bool
    """Whether its course differs from all earlier ones, so that it was run to its end."""
    log: Sequence[str] = ()

    def __str__(self) -> str:
        head = f"{'ok' if self.verdict.holds else 'WRONG':5} {self.bug.name} --scene {self.scene.name}: {self.verdict}"
        return "\n".join([*self.log, head if self.is_new else f"{head} (a known course)"])


def _forked[Result](work: Callable[[], Result]) -> Result:
    """Return the result of work that is done on a copy of this process."""
    reader, writer = os.pipe()
    if not (child := os.fork()):
        try:
            with os.fdopen(writer, "wb") as pipe:
                pickle.dump(work(), pipe)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(writer)
    with os.fdopen(reader, "rb") as answers:
        answer = answers.read()
    os.waitpid(child, 0)
    if not answer:
        raise RuntimeError("a run of the sweep has failed; its traceback stands above")
    result: Result = pickle.loads(answer)
    return result


class _Rehearsal(Liar):
    """Sends the truth, and finds out which bugs would have changed it."""

    def __init__(self, bugs: Sequence[Bug], *, invents: bool) -> None:
        super().__init__()
        self.striking: set[str] = set()
        self.sent: set[type] = set()
        """The classes of the true messages."""
        self._invents = invents
        self._waiting: defaultdict[Any, list[FaultySender]] = defaultdict(list)
        """Class of a message -> the bugs that have not struck yet."""
        for bug in bugs:
            self._waiting[bug.message].append(FaultySender(bug))

    def instead(self, effect: Effect, context: StepContext) -> list[Effect]:
        """Show a message to the bugs of its class."""
        if isinstance(effect, Send):
            self.sent.add(type(effect.message))
            self._show(type(effect.message), lambda sender: sender.changed(effect, context))
        return [effect]

    def invent(self, context: StepContext) -> None:
        """Let all bugs invent their message."""
        for kind in list(self._waiting) if self._invents else ():
            self._show(kind, lambda sender: sender.invented(context))

    def _show(self, kind: type, show: Callable[[FaultySender], object]) -> None:
        for sender in self._waiting[kind]:
            show(sender)
            if sender.strikes:
                self.striking.add(sender.bug.name)
        self._waiting[kind] = [sender for sender in self._waiting[kind] if not sender.strikes]


def _striking(scene: Scene, world: WatchedWorld, bugs: Sequence[Bug]) -> tuple[set[str], set[type]]:
    """Return the names of the bugs that change a message in the free rounds, and the classes of all that are sent."""
    assert world.subject is not None
    rehearsal = _Rehearsal(bugs, invents=scene.invents)
    world.faults.liars[world.subject.name] = rehearsal
    scene.begin(world)
    for _ in range(FREE_ROUNDS):
        world.run(1.0)
        rehearsal.invent(world.subject.core.context)
        world.next_round()
    return rehearsal.striking, rehearsal.sent


def _fits(bug: Bug, scene: Scene, sent: set[type]) -> bool:
    """Whether a bug is tried in a scene. `sent` has the messages that earlier scenes have had a cause for."""
    if scene.only is not None and bug.message is not scene.only:
        return False
    if bug.mode is Mode.INVENT or not scene.invents:
        return scene.invents == (bug.mode is Mode.INVENT)
    if scene is EXACT_INVENTED:  # what differs from flowing rounds is how they take a word about others
        return bug.message not in sent and bug.subject is Subject.OTHERS and bug.mode in (Mode.FALSIFY, Mode.FLIP)
    # An invented message repeats its values anyway.
    return bug.message not in sent and bool(bug.path) and bug.mode is not Mode.REPEAT


def _play(trial: Trial, known: dict[int, Outcome]) -> tuple[Outcome | None, list[int], list[str]]:
    try:
        outcome = trial.run(known)
    except Exception:  # a member's program has crashed, which is the worst that a bug can do
        outcome = Outcome(broken=" ".join(traceback.format_exc(limit=-2).split()[4:])[-400:])
    return outcome, trial.courses, trial.log or []


def _cases(scene: Scene, world: WatchedWorld, bugs: Sequence[Bug], options: Options) -> Iterator[Case]:
    control, courses, _ = _forked(partial(_play, Trial(scene, world, None, options.judged_rounds), {}))
    if control is None or control.broken:
        raise RuntimeError(f"the scene {scene.name} fails without a bug: {control}")
    known = dict.fromkeys(courses, control)
    for bug in bugs:
        sender = FaultySender(bug, invents=scene.invents)
        trial = Trial(scene, world, sender, options.judged_rounds, [] if options.is_verbose else None)
        outcome, courses, log = _forked(partial(_play, trial, {} if options.is_whole else known))
        is_new = outcome is not None
        outcome = outcome or known[courses[-1]]
        for course in courses:
            known.setdefault(course, outcome)
        yield Case(bug, scene, Verdict.of(outcome, control), is_new, log)


def sweep(bugs: Sequence[Bug], scenes: Sequence[str], options: Options) -> Iterator[Case]:
    """Try bugs in these scenes. One that changes no message is no case, as when it withholds an empty field."""
    for family in FAMILIES:
        left = list(bugs)
        sent: set[type] = set()
        last = max((place for place, scene in enumerate(family) if scene.name in scenes), default=-1)
        for scene in family[: last + 1]:  # earlier scenes take their bugs, also if they are not played
            fitting = [bug for bug in left if _fits(bug, scene, sent)]
            if not fitting:
                continue
            world = scene.world()
            striking, caused = _forked(partial(_striking, scene, world, fitting))
            sent |= caused
            left = [bug for bug in left if bug.name not in striking]
            if striking and scene.name in scenes:
                yield from _cases(scene, world, [bug for bug in fitting if bug.name in striking], options)


def summary(cases: Sequence[Case]) -> dict[str, float]:
    """Return the figures of a sweep. The two counts are added up over its cases."""
    verdicts = [case.verdict for case in cases]
    return {
        "worst_faulty_goodput": min(verdict.goodput for verdict in verdicts),
        "worst_healthy_credit": min(verdict.healthy_credit for verdict in verdicts),
        "healthy_suspended": sum(len(verdict.suspended) for verdict in verdicts),
        "worst_faulty_credit": max(verdict.faulty_credit for verdict in verdicts),
        "moved_figures": sum(len(verdict.moved) for verdict in verdicts),
        "faulty_cases": len(cases),
        "harmful_cases": sum(not verdict.holds for verdict in verdicts),
    }


def _reported(bugs: Sequence[Bug], scenes: Sequence[str], options: Options, *, shows_all: bool) -> list[Case]:
    gc.set_threshold(GC_THRESHOLD)
    gc.freeze()  # so a fork's collections copy no pages
    cases = []
    for case in sweep(bugs, scenes, options):
        cases.append(case)
        if shows_all or not case.verdict.holds:
            print(case, file=sys.stderr, flush=True)  # noqa: T201
    return cases


def figures() -> dict[str, float]:
    """Return the figures of all bugs."""
    return summary(_reported(list(all_bugs().values()), list(SCENES), Options(), shows_all=False))


def main() -> int:
    """Try some bugs. Exit with 1 if one of them harms others."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patterns", nargs="*", default=["*"], metavar="PATTERN")
    parser.add_argument("--scene", nargs="+", choices=SCENES, default=list(SCENES), help="only these")
    parser.add_argument("--rounds", type=int, default=JUDGED_ROUNDS, help="that are judged, after the first three")
    parser.add_argument("--whole", action="store_true", help="run each case to its end")
    parser.add_argument("--all", action="store_true", help="also print the cases that hold")
    parser.add_argument("-v", "--verbose", action="store_true", help="print each case with its rounds and events")
    given = parser.parse_args()
    bugs = [bug for name, bug in all_bugs().items() if any(fnmatchcase(name, pattern) for pattern in given.patterns)]
    options = Options(given.rounds, given.whole or given.verbose, given.verbose)
    cases = _reported(bugs, given.scene, options, shows_all=given.all or given.verbose)
    if not cases:
        parser.error("no bug with such a name changes a message in these scenes")
    for name, value in summary(cases).items():
        print(f"{name} {value:.4g}")  # noqa: T201
    return int(not all(case.verdict.holds for case in cases))


if __name__ == "__main__":
    sys.exit(main())
