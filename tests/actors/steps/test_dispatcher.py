"""Each message, shard answer and timer has exactly one part that handles it; hooks reach parts in a valid order."""

from __future__ import annotations

import inspect
import random
import re
from pathlib import Path
from typing import Any, get_args, get_type_hints

import pytest

from actors.messaging.registry import message_classes
from actors.steps import dispatcher, protocol
from actors.steps.checks import parts as checks
from actors.steps.club.absent_labs import AwaitedLabs
from actors.steps.club.copied_vote import CopiedVote
from actors.steps.club.departures import GoingAway, Handover
from actors.steps.dispatcher import ORDER, Dispatcher, in_order, with_helpers
from actors.steps.large_mesh.member import SparseReport
from actors.steps.large_mesh.step_hooks import LargeMesh
from actors.steps.member.tie_break import TieBreak
from actors.steps.open_run.flowing.kind import FlowingRounds, FlowReports
from actors.steps.open_run.flowing.memory import FlowMemory
from actors.steps.open_run.policy import OpenRunTrust
from actors.steps.pipeline.messages import Backward
from actors.steps.recovery.checkpoint_messages import CheckpointAnnounced, PartWritten, StageComplete
from actors.steps.rounds.kind import RoundKinds
from actors.steps.rounds.stage_worker import StageWorker
from actors.steps.shared import events
from actors.steps.shared.hooks import Hooks
from actors.steps.shared.part import Part, on_message, on_timer
from actors.steps.shared.shard_jobs import Tensors
from tests.actors.steps.support.builders import Desk, decision_of, voters
from tests.actors.steps.support.parts import context

BY_DISPATCHER = {
    events.Received,
    events.PeerUp,
    events.PeerLost,
    events.Tick,
    events.StopRequested,
    events.LocalFailure,
}
MADE = {**vars(protocol), **vars(checks)}
PARTS = [one for one in MADE.values() if isinstance(one, type) and issubclass(one, Part) and one is not Part]
PARTS.remove(protocol.Departure)  # GoingAway takes its place, and inherits its handlers
PARTS.remove(protocol.Interruption)  # likewise Handover
PARTS.remove(protocol.SelfReport)  # likewise SparseReport
PARTS.remove(protocol.StateFetcher)  # likewise StateBorrower
PARTS.remove(protocol.ReplicaRound)  # likewise DirectRound
PARTS += [AwaitedLabs, CopiedVote, GoingAway, Handover, TieBreak]
PARTS += [LargeMesh, SparseReport, OpenRunTrust, FlowMemory, FlowReports]
CONTEXT = context()
KINDS = RoundKinds(CONTEXT, [FlowingRounds(CONTEXT)])
OWNERS = (StageWorker(CONTEXT, KINDS), protocol.ReplicaRound(CONTEXT, kinds=KINDS))
PARTS += map(type, with_helpers([helper for owner in OWNERS for helper in owner.helpers]))


def handled() -> dict[Any, type[Part]]:
    return {key: part for part in PARTS for key in part.handlers}


def test_each_message_and_each_shard_answer_is_handled_by_one_part() -> None:
    classes = {key for key in handled() if isinstance(key, type)}
    assert classes == {*message_classes(), *get_args(events.Event)} - BY_DISPATCHER
    assert len(handled()) == sum(len(part.handlers) for part in PARTS)


@pytest.mark.parametrize("part", PARTS, ids=lambda part: part.__name__)
def test_a_handler_takes_what_it_is_declared_for(part: type[Part]) -> None:
    for key, name in part.handlers.items():
        if isinstance(key, type):
            method = getattr(part, name)
            hints = [hint for argument, hint in get_type_hints(method).items() if argument != "return"]
            assert any(key is hint or key in get_args(hint) for hint in hints), f"{name} does not take {key.__name__}"


def test_two_parts_for_one_message_are_refused() -> None:
    class Second(Part):
        @on_message(Backward)
        def backward(self, peer: str, message: Backward, tensors: Tensors) -> None:
            """Never called."""

    one = context()
    with pytest.raises(AssertionError, match="Second is not the only part that handles"):
        Dispatcher(one, [StageWorker(one), Second(one)])


def test_a_timer_is_handled_with_the_parts_of_its_key() -> None:
    called: list[tuple[object, ...]] = []

    class Waiting(Part):
        @on_timer("wait")
        def overdue(self, timer: str, index: int, text: str) -> None:
            called.append((timer, index, text))

    one = context()
    made = Dispatcher(one, [Waiting(one)])
    one.timeouts.after(0.0, ("wait", 7), 2.0, "nothing came")
    one.now = 3.0
    made.handle(events.Tick())
    assert called == [("wait", 7, "nothing came (waited 3 s)")]


def test_every_timer_that_is_started_has_a_part() -> None:
    folder = Path(inspect.getfile(protocol)).parent
    source = "".join(path.read_text() for path in folder.rglob("*.py"))
    started = re.findall(r"timeouts\.(?:start|after)\(\s*[\w.]+\.now,\s*\(\"(\w+)\"", source)
    assert len(started) > 20
    assert set(started) <= {key for key in handled() if isinstance(key, str)}


def test_hooks_reach_parts_in_any_order_that_keeps_the_declared_one() -> None:
    rng = random.Random(0)
    for _ in range(50):
        parts: list[Part] = [object.__new__(part) for part in PARTS]
        rng.shuffle(parts)
        ordered = [type(part) for part in in_order(parts)]
        assert set(ordered) == set(PARTS)
        places = {base: place for place, part in enumerate(ordered) for base in part.__mro__}
        assert all(places[before] < places[after] for before, after, _ in ORDER)


def test_all_hooks_are_passed_on() -> None:
    names = {name for name in vars(Hooks) if not name.startswith("_")}
    assert names <= vars(dispatcher.AllParts([])).keys()


@pytest.mark.parametrize(
    "message", [PartWritten(0, 3, 0, 0, b""), StageComplete(0, 3, 0, b""), CheckpointAnnounced(0, 3)], ids=repr
)
def test_only_members_are_heard_about_checkpoints(message: Any) -> None:
    admits = Desk("a", decision_of(voters(a=0, b=0))).core._dispatcher._admits
    assert admits("b", message, ()) and not admits("x", message, ())


def test_after_the_end_of_a_run_only_questions_about_it_and_last_words_are_heard() -> None:
    """A newcomer may still have to learn that the run has ended, or that it gets no stage."""
    heard = {kind.__name__ for kind in message_classes() if kind.after_end}
    parts = {"ChunkRequest", "ChunkPage", "DetailsRequest", "DetailsAnswer"}
    envelopes = {"Relayed", "Spread", "Arrived"}
    assert heard == {"Abort", "Decided", "DecisionRequest", "RemoveVoters", "RequestDenied", *parts, *envelopes}
