"""Carries out the commands of a trace in a world of the step protocol, and writes down what its participants do."""

from __future__ import annotations

import re
import textwrap
from dataclasses import dataclass, field
from typing import Any

from actors.interface.fault_schedule import Lie
from actors.steps.checks.messages import Dispute
from actors.steps.protocol import StepProtocol
from actors.steps.shared import effects
from actors.steps.shared.setup import ConsensusConfig
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.home import Condition
from orchestrator.testing.network import Quality
from sharding.config import AveragingConfig
from tests.actors.steps.traces.wording import Wording, listed
from tests.worlds.nodes import Node
from tests.worlds.steps.open_world import OpenStepWorld
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Violation

NAMES = {
    **{"s0r0": "Ada", "s0r1": "Alan", "s0r2": "Amy", "s1r0": "Bob", "s1r1": "Bea", "s1r2": "Bruno"},
    **{"c0": "Gus", "c1": "Gwen"},
}
"""The world's name -> that in a trace. A replica's initial tells its first stage; G is for contributors."""
GROUPS = {
    "passes": ("Compute", "Forward", "Backward", "PipelineDone", "MicrobatchDone"),
    "average": ("StartAveraging", "GradientSlice", "ReadyToCommit"),
    "votes": ("Prepare", "Promise", "Accepted", "Decided"),
}
"""Kinds of lines that can be hidden together."""
SEED = 0
DELAY_S = 0.02
PASS_S = 0.3
TICK_S = DELAY_S / 2
"""Commands take effect between two ticks, so a message that has just been sent is still under way."""
PAUSE_S = 2.0
"""A longer time between two lines is shown."""
LIMIT_S = 120.0
LINES_BEFORE_VIOLATION = 40
WIDTH = 120


@dataclass
class Line:
    """Something that a participant has done."""

    at: float
    who: list[str]
    kind: str
    text: str
    to: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        who = listed(sorted(self.who))
        if self.to:
            return f"{f'{who} -> {listed(sorted(self.to))} ':<24} {self.text}"
        return f"{who:<24} {_plural(self.text) if len(self.who) > 1 else self.text}"


def play(trace: str) -> str:
    """Return a trace with the lines that its commands produce, in place of the indented lines that it has."""
    player = Player()
    lines = []
    for line in trace.splitlines():
        if line.startswith(" "):
            continue
        lines.append(line)
        if line.startswith(">"):
            for output in player.carry_out(line[1:]):
                lines += textwrap.wrap(output, WIDTH, initial_indent="  ", subsequent_indent=" " * 29)
    return "\n".join(lines) + "\n"


class Player:
    """A command is a method whose name begins with `do_`. It gets the words after its name; see README.md."""

    def __init__(self) -> None:
        self._muted: set[tuple[str, str]] = set()
        self._world: StepWorld
        self._lines: list[Line] = []
        self._hidden = {"Heartbeat"}
        self._letters: dict[tuple[int, str], str] = {}
        self._shown_at = 0.0
        self._said: set[tuple[str, str, str]] = set()
        """Sender, receiver and text of the messages and logs so far, for `hide repeats`."""
        self._partition = 0

    def carry_out(self, command: str) -> list[str]:
        """Return what a command makes the participants do. A broken invariant of the world is such a line, too."""
        name, *words = command.split()
        try:
            output = getattr(self, f"do_{name}")(*words) or []
        except Violation as violation:
            output = [*self._shown()[:LINES_BEFORE_VIOLATION], f"VIOLATION: {violation.what}"]
        names = {peer: node.name for peer, node in self._world.nodes.items()}
        return [_renamed(re.sub(r"id-\w+", lambda peer: names[peer[0]], line)) for line in output]

    # The run

    def do_start(self, *settings: str) -> list[str]:
        given = dict(setting.split("=") for setting in settings)
        replicas = [int(count) for count in given.pop("replicas").split(",")]
        is_open = "contributors" in given
        contributors = int(given.pop("contributors", 0))
        liar = given.pop("liar", "")
        options: dict[str, Any] = {
            "quality": Quality(DELAY_S, 0.0),
            "meddle": self._watch,
            "liar": next((name for name in NAMES if NAMES[name] == liar), ""),
            "steps": 1000,
            "validate_every": 0,
            "smallest_chunk": 4,
            "num_microbatches": int(given.pop("microbatches", 2)),
            "averaging": AveragingConfig(int(given.pop("interval", 1)), growth=0.0, flowing=is_open),
            "consensus": ConsensusConfig(check_share=float(given.pop("check_share", 0))),
            **{name: int(value) for name, value in given.items()},
        }
        if is_open:
            world = self._world = OpenStepWorld(SEED, replicas, holders=0, **options)
        else:
            world = self._world = StepWorld(SEED, replicas, rebalance=False, **options)
        world.shards.job_seconds = lambda job: PASS_S
        if isinstance(world, OpenStepWorld):
            world.until(lambda: all(node.core.started for node in world.up()))
            world.contribute(contributors)
            world.until(lambda: all(node.core.is_admitted for node in world.up()))
            self.do_skip("until", "outer step")
        self.do_skip("until", "Plan: .*#0")
        self._letters.clear()
        return self.do_state()

    def do_run(self, until: str, *words: str) -> list[str]:
        self._run_until(" ".join(words))
        return self._shown()

    def do_skip(self, until: str, *words: str) -> None:
        del self._lines[: self._run_until(" ".join(words))]
        self._shown_at = self._world.now

    def do_wait(self, seconds: str) -> list[str]:
        self._world.run(float(seconds))
        output = self._shown()
        self._shown_at = self._world.now
        return output

    def do_hide(self, *kinds: str) -> None:
        for kind in kinds:
            self._hidden.update(GROUPS.get(kind, [kind]))

    def do_show(self, *kinds: str) -> None:
        for kind in kinds:
            self._hidden.difference_update(GROUPS.get(kind, [kind]))

    def do_state(self) -> list[str]:
        nodes = sorted(self._world.nodes.values(), key=lambda node: (node.core.stage, _renamed(node.name)))
        return [f"{_renamed(node.name):<6} {self._state(node)}" for node in nodes]

    def _state(self, node: Node[StepProtocol]) -> str:
        if node.condition is not Condition.UP:
            return node.condition.value
        core = node.core
        role = "leader" if core.is_leader else "voter" if core.is_voter else "no vote"
        facts = [f"stage {core.stage}", role, f"commit {core.commit}" if core.commit >= 0 else "no parameters"]
        if counted := self._world.shards.engines[node.peer].counted:
            facts.append("counted " + " ".join(f"#{index}" for index in sorted(counted)))
        if core.paused:
            facts.append("paused")
        return listed(facts)

    # Faults

    def do_kill(self, *names: str) -> None:
        for name in names:
            self._world.begin(WorldFault(self._world.now, "kill", (self._node(name).name,), 0.0))

    def do_restart(self, *names: str) -> None:
        for name in names:
            self._world.faults.restart(self._node(name))

    def do_cut(self, *names: str) -> None:
        side = {self._node(name).peer for name in names}
        self._partition = self._world.network.partition(side, self._world.nodes.keys() - side)
        self._world.peers.review()

    def do_heal(self) -> None:
        self._world.faults.heal(self._partition)

    def do_join(self, name: str) -> None:
        self._world.begin(WorldFault(self._world.now, "join", (name,), 0.0))

    def do_slow(self, name: str, factor: str) -> None:
        self._world.shards.engines[self._node(name).peer].speed = float(factor)

    def do_spoil(self, name: str, how: str) -> None:
        self._world.shards.perform(self._node(name), effects.Cheat(Lie(how)))

    def do_mute(self, name: str, kind: str) -> None:
        self._muted.add((self._node(name).name, kind))

    def do_dispute(self, name: str, subject: str, twin: str) -> None:
        message = Dispute(self._node(subject).peer, (self._node(twin).peer,))
        sender = self._node(name)
        self._world.perform(sender, effects.Send(sender.core.context.leader.peer_id, message))

    def _node(self, name: str) -> Node[StepProtocol]:
        return next(node for node in self._world.nodes.values() if _renamed(node.name) == name)

    # Writing down

    def _run_until(self, pattern: str) -> int:
        """Run until a new line matches, whether it is hidden or not, and return its place."""
        end = self._world.now + LIMIT_S
        while self._world.now < end:
            seen = len(self._lines)
            self._world.run(TICK_S)
            for place in range(seen, len(self._lines)):
                if re.search(pattern, " ".join(str(self._lines[place]).split())):
                    return place
        raise self._world.violation(f"no line has `{pattern}` within {LIMIT_S:g} s")

    def _watch(self, name: str, effect: Any) -> list[Any]:
        world = self._world
        if isinstance(effect, effects.Send) and (name, type(effect.message).__name__) in self._muted:
            return []
        node = world.named(name)
        names = {peer: _renamed(one.name) for peer, one in world.nodes.items()}
        wording = Wording(node.core.context, names, self._letters)
        if isinstance(effect, effects.Send):
            arrives = world.nodes[effect.to].condition is Condition.UP and not world.network.blocked(
                node.peer, effect.to
            )
            receiver = names[effect.to] if arrives else f"({names[effect.to]})"
            kind = type(effect.message).__name__
            self._add(Line(world.now, [names[node.peer]], kind, wording.message(effect.message), [receiver]))
        elif action := wording.action(effect):
            self._add(Line(world.now, [names[node.peer]], *action))
        return [effect]

    def _add(self, new: Line) -> None:
        """A message to several participants is one line."""
        for line in reversed(self._lines):
            if (line.at, line.who) != (new.at, new.who):
                break
            if line.text == new.text and new.to and new.to[0] not in line.to:
                line.to += new.to
                return
        self._lines.append(new)

    def _shown(self) -> list[str]:
        """Return the new lines that are not hidden, and forget all."""
        merged: list[Line] = []
        for line in self._lines:
            if line.kind in self._hidden or self._is_hidden_repeat(line):
                continue
            if (same := _same_as(line, merged)) is not None:
                same.who += line.who
            else:
                merged.append(line)
        self._lines = []
        output = []
        for line in merged:
            if line.at - self._shown_at > PAUSE_S:
                output.append(f"... {line.at - self._shown_at:.0f} s later")
            self._shown_at = line.at
            output.append(str(line))
        return output

    def _is_hidden_repeat(self, line: Line) -> bool:
        said = {(line.who[0], receiver, line.text) for receiver in line.to}
        if line.text.startswith("logs"):  # all members log some events
            said = {("", "", line.text)}
        is_repeat = bool(said) and said <= self._said
        self._said |= said
        return is_repeat and "repeats" in self._hidden


def _same_as(new: Line, lines: list[Line]) -> Line | None:
    """Return a line in which others do the same at that moment, unless sharing it would reorder a participant's."""
    for line in reversed(lines):
        if new.who[0] in line.who or (line.at != new.at and line is not lines[-1]):
            return None
        if (line.text, line.to) == (new.text, new.to) and new.at - line.at < PAUSE_S:
            return line
    return None


def _plural(action: str) -> str:
    verb, _, rest = action.partition(" ")
    verb = "apply" if verb == "applies" else verb.removesuffix("s")
    return f"{verb} {rest}" if verb == "log" else f"{verb} {rest.replace('its ', 'their ')}"


def _renamed(text: str) -> str:
    return re.sub(r"\w+", lambda word: NAMES.get(word[0], word[0]), text)
