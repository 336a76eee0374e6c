"""Makes the site of a host: from the stored notice if its run has begun, and otherwise by gathering people."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial

from rich.console import Console

from actors.limits.allowance import LEAVE
from actors.membership.state.statements import revocation
from actors.messaging.gossip_driver import save_revocations
from actors.participant.storage.stable_storage import has_begun
from actors.transport.connections.address import join_address
from checkpoint.catalog import CheckpointState, catalog
from checkpoint.storage.store import Store
from orchestrator.config.home_threads import with_most_cores
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.export.base_model import base_name
from orchestrator.hosting.lobby import Present, gather
from orchestrator.hosting.member import start_lines, take_over_folder
from orchestrator.hosting.notice import Application, Notice, stored_notice, write_founders
from orchestrator.hosting.port import SilentPort, bound_host, opened_port, with_port
from orchestrator.hosting.settings import (
    as_noticed,
    asked_settings,
    check_hostable,
    check_new_store,
    check_unchanged,
    with_own_store,
)
from orchestrator.hosting.starts import Gathering, serving_config
from orchestrator.hosting.training import DEFAULT_NAME, Training, checked_person, person_group
from orchestrator.planning.offers import Shortfall, own_offer
from orchestrator.run.participants.report import check_report_folder, report_folder
from orchestrator.run.resolve import resolve_data
from orchestrator.telemetry.lobby import Arrival, LobbyDisplay, LobbyView
from orchestrator.trustee.key_folder import OWNER, KeyFolder


@dataclass(frozen=True)
class HostOptions:
    """What a host says beside its config. A training remembers its name, port and address."""

    name: str = ""
    expect: int = 0
    """The number of people to wait for, with the host. With 0 the run starts as soon as the model is covered."""
    port: int = 0
    address: str = ""
    """`host` or `host:port` at which friends reach this machine."""
    relay: str = ""
    """`host` or `host:port` of the `tessera relay` at which they reach it instead."""


def training_of(config: RunConfig, options: HostOptions) -> Training:
    """Return the training that a command continues or begins, without writing anything. Raises ConfigError."""
    check_hostable(config)
    if options.expect < 0 or options.expect == 1:
        raise ConfigError(f"--expect {options.expect} has to be at least 2: it counts you, too.")
    training = Training.find(config.run_id) or Training(config.run_id, checked_person(options.name or DEFAULT_NAME))
    if options.name not in ("", training.name):
        raise ConfigError(
            f"This machine hosts {config.run_id} as {training.name}: leave --name out to go on, or choose another "
            "run_id for a new training."
        )
    return with_port(training, config.mesh, options.port, options.address, options.relay)


@contextlib.contextmanager
def hosted_site(
    config: RunConfig,
    training: Training,
    expect: int,
    console: Console,
    note: Callable[[str], None],
    given: frozenset[str] = frozenset(),
) -> Iterator[RunConfig]:
    """Yield the config with which the host's driver starts. Raises ValueError, OSError.

    Args:
        config: the user's, with the defaults of a host.
        training: whose folder this process has locked.
        expect: see `HostOptions`.
        console: shows who has come.
        note: tells other commands what this one waits for.
        given: see `Gathering`.
    """
    config = with_most_cores(config, given)
    say = partial(console.print, highlight=False, markup=False, soft_wrap=True)
    folder, owner, asked = training.folder, training.owner(), asked_settings(config)
    check_report_folder(report_folder(config))
    config, notice = with_own_store(config, folder), stored_notice(folder, owner.ca_pem)
    is_under_way, is_trained = _progress(config, training, notice)
    if is_under_way or is_trained:
        check_unchanged(training, asked)
    else:
        check_new_store(config)
    take_over_folder(folder, say)
    with opened_port(training, config.mesh, say) as contacts:
        if training.invited() and training.contacts and training.contacts[0] not in contacts:
            say(f"Earlier tickets name another address. Friends add this to their command: --address {contacts[0]}")
        training = replace(training, contacts=contacts, asked=asked)
        training.save()
        if notice is None or not is_under_way:
            number = notice.number + 1 if notice else 1
            draft = _for_serving(config, notice, number) if notice and is_trained else resolve_data(config, console)
            with LobbyDisplay(config.telemetry, console) as display:
                notice = _gathered(Gathering(training, number, draft, given), config, expect, display, note)
            config = replace(config, telemetry=replace(config.telemetry, live_page_port=display.port))
        write_founders(folder, notice)
        revoked = [revocation(config.run_id, name, owner.sign) for name in training.revoked()]
        save_revocations(folder / training.name, revoked)
        started = as_noticed(config, notice)
        mesh = replace(
            started.mesh,
            invitation_dir=str(folder),
            participants=[training.name],
            contacts=[contacts[0]],
            listen=join_address(bound_host(training, config.mesh), training.port),
            advertise=contacts[0],
            relay=training.address if training.is_relayed else "",
        )
        for line in start_lines(started, notice, training.name):
            say(line)
        if is_under_way:
            say("If a friend's machine is lost for good, `tessera ticket --name NAME` lets somebody take over.")
        yield replace(started, mesh=mesh)


def _progress(config: RunConfig, training: Training, notice: Notice | None) -> tuple[bool, bool]:
    """Return whether the run of a notice is under way, and whether the training has ended.

    The first decision needs an answer of every founder. So until the host has voted, it may gather people again.
    """
    if notice is None or not notice.founders:
        return False, notice is not None and notice.serves
    started = as_noticed(config, notice)
    has_voted = has_begun(training.folder / training.name, started.checkpoint.first_timeline)
    if notice.serves:
        return has_voted, True
    found = catalog(Store.open(config.checkpoint.url))
    good = [one.manifest for one in found if one.state is CheckpointState.GOOD and one.manifest is not None]
    is_trained = any(one.id.commit == started.total_steps or one.ends_early for one in good)
    return (has_voted or bool(found)) and not is_trained, is_trained


def _for_serving(config: RunConfig, notice: Notice, number: int) -> RunConfig:
    trained = as_noticed(config, notice)
    return serving_config(replace(config, model=trained.model, local=trained.local), number)


def _gathered(
    gathering: Gathering, config: RunConfig, expect: int, display: LobbyDisplay, note: Callable[[str], None]
) -> Notice:
    """Wait for the others, and return the notice that starts the run. `tessera stop` raises KeyboardInterrupt."""
    training, draft = gathering.training, gathering.config
    offer = own_offer(replace(config, model=draft.model), training.name)
    own = Application("", str(KeyFolder.load_or_create(OWNER).key.public), offer)
    here = {training.identity().peer_id: own.named(training.name, person_group(training.name))}
    model = base_name(draft.model) if draft.model.is_pretrained else "a new model"
    silence = SilentPort(training)

    def decide(guests: Present) -> Notice | Shortfall:
        present = {**here, **guests}
        outcome = gathering.start_training(present, expect) if draft.site.trains else gathering.start_serving(present)
        note(outcome.sentence.rstrip(".") if isinstance(outcome, Shortfall) else "")
        return outcome

    def show(guests: Present, lack: Shortfall | None) -> None:
        if (training.folder / LEAVE).exists():
            raise KeyboardInterrupt
        offers = [one.offer for one in (own, *guests.values())]
        arrivals = tuple(Arrival(x.name, x.device, x.memory_bytes, x.flops, x.up_mbps) for x in offers)
        awaited = tuple(name for name in training.invited() if name not in {one.name for one in offers})
        covered, missing = (lack.covered, lack.sentence) if lack else (1.0, "")
        if advice := silence.advice(time.monotonic(), awaited=len(awaited), present=len(guests)):
            missing = f"{missing} {advice}"
        display.show(LobbyView(config.run_id, model, training.contacts[0], arrivals, awaited, covered, missing))

    return asyncio.run(gather(training, bound_host(training, config.mesh), gathering.draft(), decide, show))
