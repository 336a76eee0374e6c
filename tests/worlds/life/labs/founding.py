"""The labs' commands on their login nodes. Their files lie in one folder, which stands for their mail."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable
from functools import partial
from pathlib import Path

import yaml

from orchestrator.club.formats.approval import approval_code
from orchestrator.club.formats.approval_files import approved_terms
from orchestrator.club.founding.joining import approve_founding, declare_lab
from orchestrator.club.operate.hosting import host_command
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.tickets.joining.ticket_config import is_renewed
from orchestrator.tickets.joining.ticket_file import read_tickets
from orchestrator.tickets.ticket import Ticket
from tests.worlds.life.labs.login_node import on_login_node
from tests.worlds.life.labs.story import COMMON_START_S, IDLE_LIMIT_S, SNAPSHOT_INTERVAL, Lab, LabsStory
from tests.worlds.life.machine import CLUB, Machine
from tests.worlds.life.player import DAY_S
from tests.worlds.life.rule_watch import RuleViolation
from tests.worlds.life.world import LifeWorld, host_options
from tests.worlds.trace import Trace

RELAY = "relay:7470"
TINY = (
    f"run_id={CLUB}",
    "model.preset=tiny-1.5m",
    "model.vocab_size=0",
    "model.hidden_size=4",
    "model.intermediate_size=2048",  # the layers then have nearly equal shares
    "model.num_heads=1",
    "model.num_kv_heads=1",
    "model.mask_documents=false",
    "layout.majority_cuts=false",
    "layout.max_model_share=0.5",
    "data.holdout=0.1",
    "codec.name=dense",
    "optimizer.name=sgd",
    "optimizer.lr=0.05",
    "optimizer.momentum=0.5",
    "optimizer.warmup_steps=0",
    "train.seq_len=8",
    "train.num_microbatches=2",
    "train.microbatch_size=2",
    "train.validate_every=6",
    "train.validation_microbatches=1",
    f"train.local_snapshot_interval={SNAPSHOT_INTERVAL}",
    "checkpoint.interval=6",
    f"mesh.idle_limit_s={IDLE_LIMIT_S}",
    f"mesh.common_start_s={COMMON_START_S}",
)
"""These replace the model and the numbers of labs.yaml."""


class Founding:
    """Its methods raise Violation.

    Args:
        world: has a machine for each box.
        story: names the labs.
    """

    def __init__(self, world: LifeWorld, story: LabsStory) -> None:
        self._world = world
        self._story = story
        self._rng = random.Random(f"founding {story.seed}")
        self._host, *self._guests = story.labs
        self._mail = world.folder / "mail"
        self._sites = self._mail / "sites.yml"
        self._file = self._mail / f"{CLUB}.founding"
        self._approved: set[str] = set()
        self._typed: list[Callable[[], None]] = []
        """The commands so far, any of which may be repeated."""

    def found(self) -> None:
        """Take all steps in a drawn order, on different days. A lab that approves late has yet to do so."""
        self._write_plans()
        self._step(self._invite)
        undeclared = list(self._guests)
        in_mail: list[Lab] = []
        while undeclared or in_mail:
            if undeclared and (not in_mail or self._rng.random() < 0.7):
                in_mail.append(undeclared.pop(self._rng.randrange(len(undeclared))))
                self._step(partial(self._declare, in_mail[-1]))
            else:
                self._step(partial(self._take_declarations, tuple(in_mail)))
                in_mail.clear()
        punctual = [lab for lab in self._guests if not lab.approves_late]
        self._rng.shuffle(punctual)
        for lab in punctual:
            self._step(partial(self.approve, lab))
        signed = self._file.read_bytes()
        for _ in range(self._story.repeats):
            self._rng.choice(self._typed)()
        if self._file.read_bytes() != signed:
            raise self._broken("a repeated command has changed the founding")
        if self._story.changes_founding:
            self.found_again("optimizer.lr=0.04")

    def found_again(self, setting: str) -> None:
        """Let the host change a setting, which no lab has approved then."""
        self._approved.clear()
        self._as_host(found=[], set=[setting])

    def type_setting(self) -> None:
        """Let the host give a setting to its command. That has to be refused, with the command that can change it."""
        world = self._world
        host = self._machine(self._host)
        command = partial(host_command, host_options(set=["train.steps=400"]), world.console(host), world.system)
        try:
            on_login_node(world, host, command)
        except ValueError as error:
            if "tessera set" in str(error):
                return
            raise self._broken(f"a setting at the host's command is refused without a way: {error}") from error
        raise self._broken("a setting at the host's command is not refused")

    def has_approved(self, lab: Lab) -> bool:
        """Whether a lab has agreed to the founders. The host's word is the founding itself."""
        return lab is self._host or lab.name in self._approved

    def approve(self, lab: Lab) -> None:
        """Run `tessera join --approve`. The person gives the code only the first time."""
        notice = self._world.machines[self._host.name].notice
        assert notice is not None
        code = "" if self.has_approved(lab) else approval_code(notice)
        self._approved.add(lab.name)
        if not self._run(lab, partial(approve_founding, self._file, code, self._world.console(self._machine(lab)))):
            raise self._broken(f"{lab.name} is asked to approve twice")

    def forget_approvals(self) -> None:
        """Note that the host asks for a run which no lab has approved."""
        self._approved.clear()

    def approve_heard(self, lab: Lab) -> None:
        """Run `tessera join --approve` with the club's name, for the run of which the lab's job has heard."""
        self._approved.add(lab.name)
        machine = self._machine(lab)
        assert machine.notice is not None
        code = approval_code(machine.notice, approved_terms(machine.folder))
        self._run(lab, partial(approve_founding, Path(CLUB), code, self._world.console(machine)))

    def _step(self, command: Callable[[], None]) -> None:
        self._world.rested_s += self._rng.choice([0.0, 3.0]) * self._rng.random() * DAY_S
        self._typed.append(command)
        command()

    def _write_plans(self) -> None:
        self._mail.mkdir(exist_ok=True)
        sites = []
        for lab in self._story.labs:
            box = {"device": "cpu", "tflops": lab.speed / 10, "ranks": lab.ranks, "count": lab.boxes}
            sites.append({"name": lab.name, "up_mbps": 1000, "machines": [box]})
            self._corpus(lab).write_text("".join(f"The cook {number} has a spoon.\n\n" for number in range(200)))
        self._sites.write_text(yaml.safe_dump({"sites": sites}))

    def _corpus(self, lab: Lab) -> Path:
        return self._machine(lab).disk / "corpus.txt"

    def _own_settings(self, lab: Lab) -> list[str]:
        return [f"data.source={self._corpus(lab)}", f"telemetry.output={self._machine(lab).disk}/outputs"]

    def _invite(self) -> None:
        story = self._story
        shape = [f"layout.stages={story.stages}", f"model.num_layers={story.stages + 1}", f"train.steps={story.steps}"]
        if story.replicas > 1:  # with so few stages, one has more than half of the layers
            shape += (f"layout.replicas={story.replicas}", "layout.max_model_share=0.7")
        settings = [*TINY, *shape, *story.settings, *self._own_settings(self._host)]
        config = str(RUN_CONFIGS / "labs.yaml")
        self._as_host(config=config, set=settings, name=self._host.name, relay=RELAY, sites=str(self._sites))

    def _declare(self, lab: Lab) -> None:
        def declare() -> Path:
            tickets = [Ticket.decode(text, is_renewed) for text in read_tickets(f"{lab.name}.tickets")]
            console = self._world.console(self._machine(lab))
            return declare_lab(tickets, str(self._sites), self._own_settings(lab), Path(), console, self._world.system)

        self._run(lab, declare)

    def _take_declarations(self, labs: tuple[Lab, ...]) -> None:
        self._as_host(found=[f"{lab.name}.declaration" for lab in labs])

    def _as_host(self, **given: object) -> None:
        console = self._world.console(self._machine(self._host))
        self._run(self._host, partial(host_command, host_options(**given), console, self._world.system))

    def _run[Result](self, lab: Lab, command: Callable[[], Result]) -> Result:
        """Return what a command returns. None of them waits, so nobody else runs meanwhile."""
        world = self._world

        def in_mail_folder() -> Result:
            with contextlib.chdir(self._mail):
                return command()

        try:
            return on_login_node(world, self._machine(lab), in_mail_folder)
        except (ValueError, OSError) as error:
            raise world.violation(f"{lab.name} cannot take a step of the founding: {error}") from error

    def _machine(self, lab: Lab) -> Machine:
        return self._world.machines[lab.name]

    def _broken(self, text: str) -> RuleViolation:
        return RuleViolation(self._world.seed, text, self._world.trace or Trace())
