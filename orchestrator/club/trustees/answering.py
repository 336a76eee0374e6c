"""While a run lasts, each member's command answers as a trustee for its own person."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from actors.participant.storage.state_dir import state_folder
from checkpoint.sealing.format.keys import PublicKey
from checkpoint.storage.store import Store
from orchestrator.config.loading import config_hash
from orchestrator.config.run_config import RunConfig
from orchestrator.trustees.key_folder import (
    KEY_FILE,
    KeyFolder,
    TrusteeError,
    local_keys,
)
from orchestrator.trustees.rules import Policy
from orchestrator.trustees.service import Trustee, answering
from orchestrator.trustees.stored_runs import StoredRuns

log = logging.getLogger("tessera.trustee")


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
