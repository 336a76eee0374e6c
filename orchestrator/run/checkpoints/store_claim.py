"""Claims the run's checkpoint store before anything is started, so that two trainings never mix in one store.

A *claim* is a small file in the store that names the run and its driver's process. `claimed_store` checks that the
store is writable, has room and is free, then writes the claim and renews it until the run ends. A claim from this
machine is live while its driver or its participants run. A claim from another machine is live until its lease runs out,
which may take a wait to find out.

A claim also records the checkpoint and the timeline with which the run began. Invited sites share one run id, so a
claim with that id is no conflict for them. A driver that attaches uses `continued_claim`, and a restart
`claimed_again`.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Callable, Iterable, Iterator

import psutil

from checkpoint.catalog import CatalogEntry, CheckpointState, catalog, checkpoint_ids
from checkpoint.config import CheckpointConfig
from checkpoint.format.errors import CheckpointError, StoreError
from checkpoint.format.manifest import Manifest
from checkpoint.load import load_manifest
from checkpoint.storage.claim_lease import has_run_out, renewed
from checkpoint.storage.run_claims import (
    RunClaim,
    check_writable,
    delete_if_allowed,
    process_table,
    read_claims,
    write_claim,
)
from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.saved_tokenizer import save_tokenizer
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.checkpoints.held_out import save_held_out
from orchestrator.run.local.active_runs import may_live_elsewhere
from orchestrator.run.local.processes import is_running
from orchestrator.run.local.run_claim import is_under_way
from orchestrator.telemetry.format.text import size
from sharding.plan.optimizer_traits import checkpoint_values
from sharding.plan.partition import whole_stage


@contextlib.contextmanager
def claimed_store(
    config: RunConfig, say: Callable[[str], None], goes_on: Callable[[], bool] = lambda: False
) -> Iterator[None]:
    """Claim the store of a run until it ends. Does nothing without one, or for a guest of a sealed one.

    Args:
        config: of the run, with the exact checkpoint that it resumes from.
        say: called with a sentence for the user before a wait of more than a moment.
        goes_on: asked at the end, whether guests continue the run. They then keep the claim.

    Raises ConfigError if the store cannot be written, or if it belongs to another training run.
    """
    if not config.checkpoint.url or (config.checkpoint.is_sealed and not config.site.manages):
        yield
        return
    if config.checkpoint.keepers:  # members keep the checkpoints on their own disks, so no store is shared
        if not checkpoint_ids(store := Store.open(config.checkpoint.url)):
            save_tokenizer(store, config)
        yield
        return
    claim = _claim(config)
    try:
        store = Store.open(config.checkpoint.url)
        check_writable(store, config.run_id)
        _check_room(store, config, say)
        earlier = read_claims(store)
        _check_free(store, config, earlier, say)
        write_claim(store, claim)
        # Read again after writing: of two runs that start together, at least one sees the other's claim.
        if started_now := read_claims(store).keys() - earlier.keys() - {claim.run}:
            delete_if_allowed(store, claim.path)
            raise _refusal(config, f"run {min(started_now)} starts at this moment with the same folder")
        save_tokenizer(store, config)
        save_held_out(store, config)
        delete_if_allowed(store, *(old_claim.path for old_claim in earlier.values() if old_claim.run != claim.run))
    except StoreError as error:
        raise ConfigError(
            f"checkpoint.url={config.checkpoint.url} cannot hold checkpoints: {error} Choose another folder."
        ) from None
    with _held(store, claim, config, goes_on):
        yield


@contextlib.contextmanager
def continued_claim(config: RunConfig, goes_on: Callable[[], bool]) -> Iterator[None]:
    """Keep the claim that a dead driver has made, and that its participants have renewed since. See `claimed_store`.

    Nothing is read at first, so a driver can attach while the store is away.
    """
    if not config.checkpoint.url:
        yield
        return
    store = Store.open(config.checkpoint.url)
    with _held(store, _claim(config), config, goes_on):
        yield


@contextlib.contextmanager
def claimed_again(config: RunConfig) -> Iterator[None]:
    """Pass a run's claim on to its next launch. Earlier participants can then complete no checkpoint any more."""
    if not config.checkpoint.url:
        yield
        return
    store = Store.open(config.checkpoint.url)
    claim = _claim(config)
    write_claim(store, claim)
    with renewed(store, claim.run, claim.first_timeline):
        yield


@contextlib.contextmanager
def _held(store: Store, claim: RunClaim, config: RunConfig, goes_on: Callable[[], bool]) -> Iterator[None]:
    """Renew the claim during the block. Then delete it, unless the run continues without this driver."""
    try:
        with renewed(store, claim.run, claim.first_timeline):
            yield
    finally:
        if config.site.starts_all and not goes_on():  # other sites may go on
            delete_if_allowed(store, claim.path)


def _claim(config: RunConfig) -> RunClaim:
    settings = config.checkpoint
    resumed = settings.resumed.folder if settings.resumed else ""
    place = (socket.gethostname(), process_table(), os.getpid())
    return RunClaim(config.run_id, *place, int(time.time()), settings.first_timeline, resumed)


def _check_room(store: Store, config: RunConfig, say: Callable[[str], None]) -> None:
    """Raise StoreError if not even one checkpoint fits on the disk. Warn if fewer fit than the run should keep."""
    needed = 4 * checkpoint_values(config, whole_stage(config.model))  # 4 bytes per value
    free = store.free_bytes()
    if free is not None and free < needed:
        raise StoreError(f"a checkpoint takes {size(needed)}, but its disk has only {size(free)} left.")
    at_once = config.checkpoint.keep_last + 1
    if free is not None and free < needed * (at_once - len(checkpoint_ids(store))):
        say(
            f"The run needs room for {at_once} checkpoints of {size(needed)}, but their disk has only {size(free)} "
            "left. So it keeps fewer, and needs room for two at least."
        )


def _check_free(store: Store, config: RunConfig, claims: dict[str, RunClaim], say: Callable[[str], None]) -> None:
    """Raise ConfigError if another run writes to the store, or if it has the checkpoints of another training run."""
    invited = not config.site.starts_all and config.run_id in claims  # another site has begun the run
    others = [claim for claim in claims.values() if not (invited and claim.run == config.run_id)]
    if why := why_in_use(store, config, say, others):
        raise _refusal(config, why)
    if invited and claims[config.run_id].resumed and not config.checkpoint.resume:  # it would begin at step 0
        continue_it = f"To rejoin or continue it, set checkpoint.resume={config.checkpoint.url}"
        raise _refusal(config, f"run {config.run_id} has resumed from a checkpoint. {continue_it}")
    checkpoints = [entry for entry in catalog(store) if entry.state is not CheckpointState.UNFINISHED]
    if checkpoints and not invited and not _continues(store, config.checkpoint):
        continue_it = f"To continue that run, set checkpoint.resume={config.checkpoint.url}"
        raise _refusal(config, f"{_described(checkpoints[0])}. {continue_it}")


def why_in_use(
    store: Store, config: RunConfig, say: Callable[[str], None], claims: Iterable[RunClaim] | None = None
) -> str:
    """Return a phrase that names the live run which saves to a store; empty if there is none.

    Only `claims` are considered if they are given, and otherwise all claims in the store.
    """
    if claims is None:
        claims = read_claims(store).values()
    for claim in claims:
        if claim.process_table == process_table():  # the same container and boot, so process ids can be compared
            # Two cases are in doubt, and the lease decides: a process with the claim's id runs but seems younger than
            # the claim, as after the clock was set; or the run's participants may live on other nodes of its cluster.
            is_in_doubt = claim.process not in (0, os.getpid()) and is_running(claim.process)
            is_in_doubt |= claim.process != os.getpid() and may_live_elsewhere(claim.run)
            if _lives_here(claim, same=claim.run == config.run_id) or (
                is_in_doubt and not has_run_out(store, claim, say)
            ):
                return f"run {claim.run} is under way and saves there"
        elif not has_run_out(store, claim, say):
            return f"run {claim.run} is under way on the machine {claim.machine} and saves there"
    return ""


def wait_for_other_machines(config: RunConfig, say: Callable[[str], None]) -> None:
    """Return when no run on another machine saves to the store any more. Raises ConfigError if one goes on.

    Call it before a checkpoint is chosen: a job that was preempted may still be writing its last one.
    """
    with contextlib.suppress(StoreError):  # claiming the store says what is wrong with it
        store = Store.open(config.checkpoint.url)
        claims = [claim for claim in read_claims(store).values() if claim.process_table != process_table()]
        if why := why_in_use(store, config, say, claims):
            raise _refusal(config, why)


def is_used_here(store: Store) -> bool:
    """Whether a run on this machine saves to a store. Unlike `why_in_use`, it never waits. Raises StoreError."""
    claims = read_claims(store).values()
    return any(claim.process_table == process_table() and _lives_here(claim, same=False) for claim in claims)


def _lives_here(claim: RunClaim, *, same: bool) -> bool:
    """Whether a run that was started on this machine is under way, with or without its driver.

    `same`: the claim has the id of the run that is starting. That id is under way anyhow, so only the driver counts.
    """
    return _driver_lives(claim) or (not same and is_under_way(claim.run))


def _driver_lives(claim: RunClaim) -> bool:
    """Whether the process that has written a claim on this machine lives; perhaps another user has started it."""
    if claim.process == os.getpid() or not is_running(claim.process):
        return False
    with contextlib.suppress(psutil.Error):
        # A process that began after the claim was written has only reused the id. `started` is rounded down.
        return psutil.Process(claim.process).create_time() <= claim.started + 1
    return False


def _described(entry: CatalogEntry) -> str:
    run = f" of run {entry.manifest.run}" if entry.manifest is not None else ""
    return f"it has checkpoints{run}, the newest of commit {entry.id.commit}"


def _refusal(config: RunConfig, why: str) -> ConfigError:
    url = config.checkpoint.url
    return ConfigError(f"checkpoint.url={url} is not free: {why}. For another run, choose another folder.")


def _continues(store: Store, settings: CheckpointConfig) -> bool:
    """Whether the run continues a training run that is in its store: the checkpoint that it resumes from is there."""
    if settings.resume == settings.url:
        return True
    if settings.resumed is None:
        return False
    return _manifest(store, settings) == _manifest(Store.open(settings.resume), settings) is not None


def _manifest(store: Store, settings: CheckpointConfig) -> Manifest | None:
    """Return the store's manifest of the checkpoint to resume from; None if it is missing or damaged."""
    assert settings.resumed is not None
    try:
        return load_manifest(store, settings.resumed)
    except StoreError:
        raise
    except CheckpointError:
        return None
