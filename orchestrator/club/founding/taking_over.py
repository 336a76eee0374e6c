"""`tessera host --take-over` among labs with several cuts: two short commands on a login node, which end no job.

The first asks the trustees, with the lab's own signatures of the approved cuts. The second follows their consent.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import replace

from actors.transport.security.identity import Owner
from orchestrator.club.backup import remember_settings
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import DECLARED, Training
from orchestrator.club.folder.moved_relay import meets_at_relay, move_relay, present_relays
from orchestrator.club.folder.remembered import SOURCES, RememberedHost, remembered_guest
from orchestrator.club.folder.settings import asked_settings
from orchestrator.club.founding.declarations import own_declaration
from orchestrator.club.founding.hosting import stored_declaration
from orchestrator.club.host import HostOptions
from orchestrator.club.log.head import stored_head
from orchestrator.club.network.port import checked_relay
from orchestrator.club.people.governance import Governance, request_lines
from orchestrator.club.short_visits import exchange_mail, send_mail
from orchestrator.club.succession import NEXT_OWNER, is_succeeded, make_host, only_take_over
from orchestrator.club.system import System
from orchestrator.config.decided import is_decided
from orchestrator.config.loading import chosen_values, plain_values
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.settings import resolved_keys
from orchestrator.config.sources import from_arguments
from orchestrator.data.config import NO_CORPUS
from orchestrator.run.participants.founding import founding_signature


def take_over_cuts(
    club: ClubFolder,
    config: RunConfig,
    options: HostOptions,
    given: frozenset[str],
    say: Callable[[str], None],
    system: System,
) -> int:
    """Ask to become the host, or become it if the trustees have agreed. Return 0. Raises ValueError, OSError.

    Args:
        club: of this lab.
        config: with the club's settings, as `host_config` gives them to a successor.
        options: of the command.
        given: the keys of the settings that people have chosen.
        say: tells the person.
        system: of this machine.
    """
    folder = club.folder
    run_id = club.notice.run_id
    if options.address or (options.relay not in ("", club.notice.relays[0]) and not meets_at_relay(club)):
        option = "--address" if options.address else "--relay"
        raise ConfigError(f"The labs go on meeting at {present_relays(club)[0]}, so leave {option} out.")
    if options.relay:
        move_relay(folder, checked_relay(options.relay, "--relay"))
    relay, *further = present_relays(club)
    if stored_head(folder) is None:
        raise ConfigError(f"{run_id} has not trained here yet. Until it has, another host founds it again.")
    with only_take_over(folder):
        club = exchange_mail(club, system.network)
        known = Training.find(club.name)
        if known is None or is_succeeded(known):
            owner = Owner.load_or_create(folder / NEXT_OWNER)
            if club.state().charter.authority != owner.ca_pem.decode():
                _ask(club, owner, say)
                return send_mail(club, say, system.network)
            training = Training(run_id, folder.name, address=relay, contacts=(relay,), asked=asked_settings(config))
            training = replace(training, is_relayed=True, further_relays=tuple(further))
            _keep_own_files(club, training, config, given)
            make_host(club, training, config)
    say(f"{folder.name} is the host of {run_id}. The jobs of all labs go on as they are.")
    return 0


def _ask(club: ClubFolder, owner: Owner, say: Callable[[str], None]) -> None:
    rules = Governance(club)
    state = rules.log.state
    assert state.labs is not None
    foundings = tuple(founding_signature(club.notice.run_id, owner, cut.founders) for cut in state.labs.cuts)
    proposal = rules.with_own_host(owner.ca_pem, present_relays(club)[:1], foundings)
    for line in request_lines(state, rules.intention_of(proposal)):
        say(line)
    if missing := rules.propose(proposal):
        say(f"Its code is {proposal.code}. It needs {rules.charter.host}, or {missing} more of the trustees, who run:")
        say("tessera trustee approve")
    else:
        say("It has enough consent, and takes effect while a majority of the labs have jobs.")
    say("Then repeat this command.")


def _keep_own_files(club: ClubFolder, training: Training, config: RunConfig, given: frozenset[str]) -> None:
    """Give the host's commands the lab's declaration, and the settings with which its jobs read the corpus."""
    folder = club.folder
    (folder / DECLARED).mkdir(exist_ok=True)
    if own_declaration(folder).exists():
        shutil.copyfile(own_declaration(folder), stored_declaration(training, training.name))
    hosted = RememberedHost.find(training.run_id, training.name)
    own = {key: value for key, value in (hosted.settings if hosted else {}).items() if not is_decided(key)}
    of_jobs = from_arguments(remembered_guest(folder, [])[1])
    own |= plain_values(of_jobs, list(of_jobs))
    own |= chosen_values(config, given)
    left_out = resolved_keys() | (SOURCES if SOURCES & own.keys() else set())
    shared = {key: value for key, value in club.notice.settings.items() if key.startswith("data.")}
    remember_settings(
        folder, {key: one for key, one in shared.items() if key not in left_out and one != NO_CORPUS} | own
    )
