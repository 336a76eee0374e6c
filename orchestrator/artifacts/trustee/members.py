"""The members of a club as its trustees. Each one's command answers for its own person."""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from actors.participant.storage.state_dir import kept_stores, state_folder
from checkpoint.catalog import catalog, checkpoint_ids
from checkpoint.config import CheckpointConfig
from checkpoint.format.seal import MAX_TRUSTEES, key_name
from checkpoint.sealing.keys import PublicKey
from checkpoint.sealing.resealing import charters_after
from checkpoint.storage.store import Store
from orchestrator.artifacts.trustee.key_folder import (
    KEY_FILE,
    OWNER,
    KeyFolder,
    TrusteeError,
    folder_of,
    local_keys,
    played_key,
    played_keys,
)
from orchestrator.artifacts.trustee.rules import Policy
from orchestrator.artifacts.trustee.service import Trustee, answering
from orchestrator.artifacts.trustee.stored_runs import StoredRuns
from orchestrator.config.loading import config_hash
from orchestrator.config.run_config import ConfigError, RunConfig

log = logging.getLogger("tessera.trustee")
FURTHER_MACHINE = re.compile(r"-[0-9]+$")
"""The suffix of the name of a person's second or later ticket."""


def member_key(name: str) -> KeyFolder:
    """Return the key with which a guest is a trustee. The first call makes it. Raises TrusteeError, OSError.

    A further machine of a person, such as Ada-2, has her key if that is here.
    """
    person = FURTHER_MACHINE.sub("", name)
    has_key = {one for one in (name[:32], person) if (folder_of(one) / KEY_FILE).exists()}
    return KeyFolder.load_or_create(person if has_key == {person} else name[:32])


def kept_here(run_id: str = "") -> list[tuple[KeyFolder, str]]:
    """Return this person's key and folder of checkpoints for a club, or for each. Raises ValueError."""
    return [(_key_for(store), str(store)) for store in kept_stores(run_id)]


def _key_for(store: Path) -> KeyFolder:
    """Return the member's own key, unless only another one of this machine is a trustee, such as a restored one."""
    own = KeyFolder.load_or_create(OWNER) if (store.parent / OWNER).is_dir() else member_key(store.parent.name)
    kept = Store.open(str(store))
    seal = next((one.manifest.seal for one in catalog(kept) if one.manifest and one.manifest.seal), None)
    trustees = set() if seal is None else set(seal.trustees).union(*(x.trustees for x in charters_after(kept, seal)))
    return next((one for one in (own, *local_keys()) if str(one.key.public) in trustees), own)


def store_named(place: str) -> str:
    """Return this machine's folder of a club if the user has written its name, and else the place itself."""
    with contextlib.suppress(ValueError):  # this user has no home
        if place and (stores := kept_stores(place)) and not checkpoint_ids(Store.open(place)):
            return str(stores[0])
    return place


def check_hosted_trustees(settings: CheckpointConfig) -> None:
    """Raise ConfigError if the host's machine alone could open the checkpoints of these settings."""
    here = {str(one.key.public) for one in (KeyFolder.load_or_create(OWNER), *played_keys())}
    own = [one for one in settings.trustees if "." not in one or one in here]
    if len(own) >= settings.trustees_needed:
        raise ConfigError(
            "With these checkpoint.trustees and checkpoint.threshold, this machine alone could open the model: set "
            "checkpoint.trustees=[] to make the first members the trustees, or name the keys of other people."
        )


def hosted_trustees(settings: CheckpointConfig, founders: Sequence[str]) -> CheckpointConfig:
    """Return the settings with public keys: those that the config names, or else those of the founders.

    The first founder is the owner. Raises ValueError, OSError.
    """
    named = [one if "." in one else str(played_key(one).key.public) for one in settings.trustees]
    return replace(settings, trustees=named or list(founders[:MAX_TRUSTEES]), owner=founders[0])


def trustee_names(settings: CheckpointConfig, host: str, known: Mapping[str, str] | None = None) -> list[str]:
    """Return the names by which the members know the trustees. `known` has those of earlier hosts, by their keys."""
    names = {settings.owner: host, **(known or {})}
    return [names.get(one) or key_name(one) for one in settings.trustees]


def who_can_open(settings: CheckpointConfig, host: str, known: Mapping[str, str] | None = None) -> str:
    """Return a line that says who can open the model, and which losses it survives."""
    *first, last = trustee_names(settings, host, known)
    people = f"{', '.join(first)} and {last}" if first else last
    needed = settings.trustees_needed
    spare = len(settings.trustees) - settings.trustees_needed
    who = f"Any {needed} of {people}" if spare else f"Only {people}"
    opens = f"{who}{' together' * (needed > 1)} can open the model"
    if not spare:
        return f"{opens}, so it survives a lost disk only if each has made a `tessera backup`."
    if not settings.keepers:
        return f"{opens}, and it survives the loss of {spare} of their keys, but not that of its store."
    disks = min(spare, settings.keepers - 1)
    lost = "any one disk" if disks == 1 else f"{disks} disks"
    return f"{opens}. While all of them have their keys, it survives the loss of {lost}."


@contextlib.contextmanager
def member_trustee(config: RunConfig, key: KeyFolder, say: Callable[[str], None]) -> Iterator[None]:
    """Give members the keys of their own stages while a run lasts. `say` tells the person of requests for more."""
    settings = config.checkpoint
    url = settings.url or settings.resume
    # The member has checked this run against its club's charter. So it serves no other, and this one may differ from
    # the runs before it in its trustees and its host.
    policy = Policy(frozenset({PublicKey.parse(settings.owner)}), allows_changes=True, config_hash=config_hash(config))
    if config.mesh.hands_over:  # the trustees may have raised the limit when they cut anew
        policy = replace(policy, max_share=config.layout.max_model_share)
    folders = {one.key.public: one for one in (*local_keys(), key)}  # a restored key may have any name
    # Its own key answers also if it is no trustee's: it may become one, or still hold shares of older checkpoints.
    named = [one for one in folders.values() if url and (one is key or str(one.key.public) in settings.trustees)]

    def trustee(one: KeyFolder) -> Trustee:
        return Trustee(one, StoredRuns(Store.open(url)), policy, log.info, ask_person=say)

    with answering([KeysAtWork(named, trustee)] if named else []):
        yield


class KeysAtWork:
    """Answers for some keys of this machine, and for those that are made or restored later.

    A change of trustees ends no run, so a key that replaces a lost one has to answer within it.
    """

    def __init__(self, keys: Sequence[KeyFolder], trustee: Callable[[KeyFolder], Trustee]) -> None:
        self._trustee = trustee
        self._trustees = {one.path: trustee(one) for one in keys}
        self.store = self._trustees[keys[0].path].store
        self._folder = state_folder() / "trustees"
        self._files = self._key_files()

    def _key_files(self) -> set[tuple[Path, int]]:
        return {(path.parent, path.stat().st_ctime_ns) for path in self._folder.glob(f"*/{KEY_FILE}")}

    def answer_all(self) -> bool:
        """See `Trustee.answer_all`."""
        with contextlib.suppress(TrusteeError, OSError):  # a key is being written, or deleted
            for path, changed in self._key_files() - self._files:
                self._files.add((path, changed))
                self._trustees[path] = self._trustee(KeyFolder.load(str(path)))
        answered = [one.answer_all() for one in self._trustees.values()]
        return all(answered)
