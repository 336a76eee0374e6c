"""What the host's folder says about her club, and the config with which her participant starts from it."""

from __future__ import annotations

from dataclasses import replace

from actors.club.decision_archive import publish
from actors.membership.state.statements import revocation
from actors.messaging.gossip_driver import save_revocations
from actors.transport.connections.address import join_address
from checkpoint.storage.store import Store
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.settings import (
    as_noticed,
)
from orchestrator.club.folder.stored_state import (
    StoredState,
    damaged_checkpoints,
    forget_damaged,
    last_members,
    standing_of,
)
from orchestrator.club.folder.version_results import host_standing
from orchestrator.club.formats.notice import Notice, write_founders
from orchestrator.club.formats.versions import Phase, version_of
from orchestrator.club.life.goals import HostRequest
from orchestrator.club.log.head import current_notice
from orchestrator.club.network.port import bound_host
from orchestrator.club.versions.shared_text import with_shared_tokens
from orchestrator.club.versions.version_data import (
    drop_old_data,
    with_version_data,
)
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import NO_CORPUS
from orchestrator.tickets.joining.role import StartOverError
from orchestrator.trustees.stored_runs import StoredRuns


class SucceededError(ConfigError, StartOverError):
    """The machine of a former host can only be a guest."""


def inspect_folder(
    training: Training, authority: bytes, config: RunConfig, wish: HostRequest, *, has_started: bool
) -> StoredState:
    """Carry out the effect `Inspect`. Raises ValueError, OSError, and SucceededError unless her run `has_started`."""
    folder = training.folder
    participant = folder / training.name
    store = Store.open(config.checkpoint.url)
    notice = current_notice(folder, authority)
    standing = standing_of(folder, participant, notice)
    if notice is None:
        return standing
    members = last_members(participant, notice.run_id)
    standing = replace(standing, members={peer: name for peer, name in members.items() if name != training.name})
    standing = replace(standing, revoked=tuple(training.revoked()))
    if standing.has_finished:  # the closing decision has the last loss
        publish(participant, store)
    last_commit = notice.versions[-1].last_commit
    if notice.phase is Phase.TRAINING and not last_commit:  # release 4eb6c0eb has not stored it
        last_commit = as_noticed(config, notice).total_steps
    named = version_of(notice.versions, 0 if wish.is_restarted else wish.serves)
    forget_damaged(folder, named.damaged if named else ())
    standing = host_standing(standing, StoredRuns(store), last_commit, damaged_checkpoints(folder))
    if not has_started and standing.charters and standing.charters[-1].authority.encode() != authority:
        raise SucceededError(f"{standing.charters[-1].host} is the host of {notice.run_id} now.")
    return standing


def prepare_site(training: Training, config: RunConfig, notice: Notice) -> RunConfig:
    """Make the host's folder ready for the run of a notice, and return its config. Raises ValueError, OSError."""
    folder = training.folder
    # She has founded every run but one that the members have begun while she was off.
    founds = any(one.name == training.name for one in notice.founders)
    if founds:
        write_founders(folder, notice)
    owner = training.owner()
    revoked = [revocation(training.run_id, name, owner.sign) for name in training.revoked()]
    save_revocations(folder / training.name, revoked)
    started = as_noticed(config, notice)
    if (version := notice.in_training) is not None:
        started = with_version_data(started, folder, version, config.data)
        if started.data.source == NO_CORPUS:
            started = with_shared_tokens(started, folder, notice)
        drop_old_data(folder, version.number)
    mesh = replace(
        started.mesh,
        invitation_dir=str(folder),
        participants=[training.name],
        joins=not founds,
        contacts=list(training.meeting_places),
        listen=join_address(bound_host(training, config.mesh), training.port),
        advertise=training.contacts[0],
        relay=training.address if training.is_relayed else "",
        relays=list(training.further_relays),
    )
    return replace(started, mesh=mesh)
