"""What the members must have at the end of a life: every version, no more than their shares, and their credit.

It uses only the keys and the files that are on their disks. Backups and the disks of former members do not count.
"""

from __future__ import annotations

from collections import Counter

from checkpoint.load import load_named_manifest
from checkpoint.sealing.format.keys import PrivateKey, PublicKey
from checkpoint.sealing.stored_keys import load_keys
from orchestrator.audit.shares import stored_runs
from orchestrator.audit.shares.division import shares_of
from orchestrator.audit.shares.lineage import lineage_of
from orchestrator.club.folder.club_folder import club_named
from orchestrator.club.folder.version_results import checkpoint_of
from orchestrator.club.formats.versions import Version, version_of
from orchestrator.config.shares import SharesConfig
from orchestrator.trustees.key_folder import local_keys
from orchestrator.trustees.stored_runs import StoredRuns
from tests.worlds.life.exports import opened_hash
from tests.worlds.life.machine import CLUB, Machine
from tests.worlds.life.player import Player
from tests.worlds.life.world import LifeWorld
from tests.worlds.months.world import ModelLost
from tests.worlds.trace import Trace, Violation


def play(player: Player) -> None:
    """Play a life, and check its outcome. Raises Violation, and ModelLost also if that is why the club stalls."""
    try:
        player.play()
    except Violation:
        check_versions(player)
        raise
    audit(player)


def audit(player: Player) -> None:
    """Check a life that has been played to its end. Raises Violation."""
    world = player.world
    check_versions(player)
    world.rules.check()
    paid = credit(player.host, player.finished[max(player.finished)])
    if paid != (worked := _worked(player)):
        raise world.violation(f"the members are paid for {dict(paid)} tokens, but have computed {dict(worked)}")


def check_versions(player: Player) -> None:
    """Raise ModelLost unless the members can open each version that they have served, with the weights of its day."""
    world = player.world
    keys = []
    for machine in player.members:
        with machine.in_use():
            keys += [one.key for one in local_keys()]
    notices = [one.notice for one in player.members if one.notice is not None]
    for version in player.kept_versions:
        named = (version_of(one.versions, version.number) for one in notices)
        problem = "no member's notice names its checkpoint"
        if any(one is not None and one.manifest == version.manifest for one in named):
            problems = (why_closed(world, version, stage, keys) for stage in range(player.life.stages))
            problem = next(filter(None, problems), "")
        if problem:
            raise ModelLost(world.seed, f"version {version.number} is lost: {problem}", world.trace or Trace())


def why_closed(world: LifeWorld, version: Version, stage: int, keys: list[PrivateKey]) -> str:
    """Return why no member's folder gives a stage of a version, or an empty text."""
    problems = []
    for machine in (one for one in world.machines.values() if one.name not in world.rules.removed):
        try:
            digest = _opened(world, machine, version, stage, keys)
        except ValueError as error:
            problems.append(f"{machine.name}: {error}")
        else:
            is_right = digest == world.weights.get((checkpoint_of(version), stage))
            return "" if is_right else f"stage {stage} has other weights than the members have held"
    return f"nobody can open stage {stage}. {' '.join(problems)}"


def _opened(world: LifeWorld, machine: Machine, version: Version, stage: int, keys: list[PrivateKey]) -> str:
    """Return the hash of a stage's parameters in one member's folder. Raises ValueError."""
    store = machine.store
    id = checkpoint_of(version)
    manifest = load_named_manifest(store, id, version.manifest)
    if (doubt := StoredRuns(store).doubt(manifest, lambda: "")) is not None:
        raise doubt
    sealed = load_keys(store, manifest)
    trustees = set(map(PublicKey.parse, sealed.terms.trustees))
    shares = {sealed.number_of(key.public): sealed.shares_of(key) for key in keys if key.public in trustees}
    if len(shares) < sealed.terms.threshold:
        raise ValueError(f"only {len(shares)} of its trustees have their keys.")
    return opened_hash(world, machine, version, stage, sealed.combine(shares))


def credit(machine: Machine, version: Version) -> Counter[str]:
    """Return the trained tokens for which one member's records pay each name, in a version and its ancestors."""
    found = stored_runs.StoredRuns()
    with machine.in_use():
        club = club_named(CLUB)
        runs = {folder: found.add(folder) for folder in club.records().values()}
        lineage = lineage_of(found, runs[club.training_records(version.number)], checkpoint_of(version))
    shares = shares_of(lineage.runs, SharesConfig(), lambda run, name, peer: name)
    return +Counter({one.name: one.trained_tokens for one in shares})


def _worked(player: Player) -> Counter[str]:
    """Return the same by the commits that the world has seen."""
    worked = Counter[str]()
    version: Version | None = player.finished[max(player.finished)]
    while version is not None:
        runs = player.world.runs.values()
        spec, seen = next(one for one in runs if one[0].checkpoint.first_timeline == version.first_timeline)
        for step in range(version.first_commit, checkpoint_of(version).commit):
            for name, counted in seen.steps[step].counted.items():
                worked[name] += len(counted) * spec.train.microbatch_size * spec.train.seq_len
        version = player.finished.get(version.parent)
    return +worked
