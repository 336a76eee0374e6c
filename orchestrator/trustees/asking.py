"""Asks the trustees of a sealed checkpoint for their consent to an export: through the store, or by files."""

from __future__ import annotations

import contextlib
import re
import shlex
import time
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import product
from pathlib import Path

from rich import filesize

from actors.participant.storage.state_dir import KEPT, LOCK, kept_stores
from checkpoint.format.errors import CheckpointError, SealedError, StoreError
from checkpoint.format.manifest import Manifest
from checkpoint.format.seal import key_name
from checkpoint.kept import data_files, end_wishes, has_wish, is_kept, missing_bytes, wish_for
from checkpoint.load import load_manifest
from checkpoint.sealing.requests import WRONG_SHARES, withdraw
from checkpoint.storage.file_lock import is_locked
from checkpoint.storage.store import Store
from orchestrator.artifacts.export.places import find_checkpoint
from orchestrator.artifacts.seals.consent import Consent, RequestWritten
from orchestrator.environment.output.shareable import shareable
from orchestrator.trustees.consent import (
    PendingExport,
    forget_request,
    opens_alone,
    own_keys,
    pending_requests,
    read_approval,
    stages_text,
    with_founder,
)
from orchestrator.trustees.key_folder import KeyFolder, TrusteeError, local_keys
from orchestrator.trustees.members import kept_here
from orchestrator.trustees.service import LOCAL_POLL_S, REMOTE_POLL_S

SEALED_SUFFIX = re.compile(r"-[0-9a-f]{8}$")
"""What follows the name of a participant as the writer of a sealed part."""
PROGRESS_S = 10.0
"""The time between two lines about files that are on their way."""


@dataclass
class TrusteeConsent(Consent):
    """The trustees' consent for one checkpoint. It covers the merged model and the adapter, which reveal the same."""

    _pending: PendingExport | None = None
    _kept: Store | None = None
    """The store, if members keep it."""
    _is_connected: bool = False
    """Whether a participant runs on this machine, which syncs the store's files with the other members."""
    _kept_at: str = "yours"
    """The folder of the kept store."""

    def commit(self, place: str) -> int | None:
        """Return the commit that the approvals are for, as the run may have gone on. Raises ValueError, OSError."""
        if not self.approvals:
            return None
        code = read_approval(self.approvals[0]).request
        if (request := next((one for one in pending_requests() if one.code == code), None)) is None:
            raise TrusteeError(
                f"{self.approvals[0]} approves request {code}, which is not open on this machine. An approval is for "
                "one export, by the user who has asked."
            )
        with contextlib.suppress(CheckpointError):
            if find_checkpoint(place, request.checkpoint.commit).manifest.digest == request.manifest:
                return request.checkpoint.commit
        raise TrusteeError(f"{self.approvals[0]} is for checkpoint {request.checkpoint.folder}, which {place} lacks.")

    def keys(self, store: Store, manifest: Manifest) -> tuple[bytes, ...]:
        """Return the keys of all layers. Raises ValueError, and RequestWritten."""
        if manifest.seal is None and (self.request or self.approvals):
            raise TrusteeError(f"Checkpoint {manifest.id.folder} is not sealed, so it needs no request or approval.")
        key = self._wish_for(store, manifest) if manifest.seal is not None and is_kept(store) else None
        if manifest.seal is None or (opens_alone(manifest) and not self.request):
            return own_keys(store, manifest)
        pending = self._pending = PendingExport(store, manifest, key)
        terms = pending.answers.wanted.terms
        for path in self.approvals:
            pending.take(path)
        self._collect(pending, store)
        if self.request or not (pending.answers.is_complete or self.approvals):
            is_by_name = self._kept is not None and not self.request  # a club shows its trustees who asks
            own_key = "" if is_by_name else f", and that your key is {pending.recipient.fingerprint}"
            needs = (
                "An export needs the consent of"
                if is_by_name
                else f"Checkpoint {manifest.id.folder} is sealed and needs"
            )
            self.say(
                f"{needs} {self._named(terms.needed)}. Tell them the code of your request, "
                f"{pending.request.code}{own_key}."
            )
            self._ask(pending, store, manifest)
        if not pending.answers.is_complete:
            needed = [f"--commit {manifest.id.commit}"] * (not self.names_version) + ["all approvals"] * bool(
                self.approvals
            )
            again = f"repeat the command with {' and '.join(needed)}" if needed else "ask again later"
            raise SealedError(
                f"Nothing was exported: {self._named(pending.answers)}. The request stays open: {again}. "
                "--withdraw takes it back."
            )
        if self._kept is not None:
            self._await_files(store, manifest)
        return pending.answers.keys()

    def _collect(self, pending: PendingExport, store: Store) -> None:
        """Count the answers that have come. Raises TrusteeError if refusals have ended the request."""
        pending.answers.collect(store)
        if not pending.end_if_refused():
            return
        if self._kept is not None:
            end_wishes(self._kept)
        refusals = (one for one in pending.answers.refusals.values() if one.refusal != WRONG_SHARES)
        refusers = sorted(self._named(one.trustee.name) for one in refusals)
        raise TrusteeError(
            f"Nothing was exported: {' and '.join(refusers)} {'has' if len(refusers) == 1 else 'have'} refused, which "
            "leaves too few trustees to agree, so the request has ended."
        )

    def _named(self, about_trustees: object) -> str:
        return with_founder(str(about_trustees), self.founder)

    def _wish_for(self, store: Store, manifest: Manifest) -> KeyFolder | None:
        """Have the checkpoint downloaded from its keepers while trustees decide. Return the user's key in the club."""
        self._kept = store
        wish_for(store, manifest.id)
        for key, url in kept_here(manifest.run):
            if has_wish(Store.open(url), manifest.id):
                self._is_connected = is_locked(Path(url).parent / Path(url).parent.name / LOCK)
                self._kept_at = url
                _link_from_own_machines(Path(url), store, manifest)
                return key
        return None

    def _lacking(self, manifest: Manifest, missing: Mapping[int, int]) -> str:
        """Say how the files of the missing stages get here without a run."""
        parts = [part for stage in manifest.stages if stage.stage in missing for part in stage.parts]
        writers = {SEALED_SUFFIX.sub("", part.writer) for part in parts}
        return (
            f"This machine lacks {stages_text(missing)}, which {' and '.join(sorted(writers))} wrote. Other members "
            "may have copies too, and a trustee who approves a request's file is told which stages she keeps. Choose "
            f"members who have what you lack, and copy their folders {KEPT}/{manifest.id.folder} into {self._kept_at}"
        )

    def _await_files(self, store: Store, manifest: Manifest) -> None:
        """Raises TrusteeError if no file comes for `wait_s`."""
        before = dict[int, int]()
        since = time.monotonic()
        while missing := missing_bytes(store, manifest):
            if missing != before and (not before or time.monotonic() - since > PROGRESS_S):
                before = missing
                since = time.monotonic()
                self.say(
                    f"{filesize.decimal(sum(missing.values()))} of the checkpoint have yet to come from its keepers."
                )
            if not self._is_connected or (missing == before and time.monotonic() - since > self.wait_s):
                raise TrusteeError(
                    f"{self._lacking(manifest, missing)}, and repeat this command. While you and they take part in "
                    "the run, the files come by themselves."
                )
            time.sleep(LOCAL_POLL_S)

    def _ask(self, pending: PendingExport, store: Store, manifest: Manifest) -> None:
        if self.request is not None:
            pending.write(self.request)
            try:
                pending.post()  # so that the run keeps the checkpoint
            except StoreError:
                self.say(f"The store takes no request, so a run that goes on may delete {manifest.id.folder}: copy it.")
            how = _how_to_approve(pending, self.request.name)
            if self._kept is not None:
                how = f"A trustee consents with `{shlex.join(['tessera', 'trustee', 'approve', self.request.name])}`."
            self.say(
                f"Send them {self.request}. {how} Then repeat this command without --request, and name the files that "
                "they send back after --approval."
            )
            if self._kept is not None and not self._is_connected and (missing := missing_bytes(store, manifest)):
                self.say(f"{self._lacking(manifest, missing)}.")
            raise RequestWritten
        if self._kept is not None and not self._is_connected:
            raise TrusteeError(
                "This machine does not take part in the run now, so no trustee would hear of the request: repeat its "
                "`tessera host` or `tessera join` in another terminal first, or add --request export.request to ask "
                "by files."
            )
        try:
            pending.post()
        except StoreError as error:
            raise TrusteeError(
                f"The store takes no request: {error} Add --request export.request to ask by files."
            ) from None
        how = "A trustee consents with `tessera trustee approve`."
        if self._kept is not None:
            how = "They can agree on their pages, or with `tessera trustee approve`."
        elif self.place:
            url = find_checkpoint(self.place, pending.request.checkpoint.commit).url
            how = _how_to_approve(pending, url if store.is_local else shareable(url))
        said = self._named(pending.answers)
        self.say(f"{said}. {how} Waiting up to {self.wait_s:g} s ...")
        deadline = time.monotonic() + self.wait_s
        while not pending.answers.is_complete and time.monotonic() < deadline:
            time.sleep(LOCAL_POLL_S if store.is_local else REMOTE_POLL_S)
            self._collect(pending, store)
            if (now := self._named(pending.answers)) != said:
                said = now
                self.say("Enough trustees have agreed." if pending.answers.is_complete else f"{said}.")

    def finish(self, form: str = "") -> None:
        """The model is exported. If it has an adapter, `form` says whether as `model` or as `adapter`."""
        if self._pending is not None and form and not self._pending.completes(form):
            other, flag = ("merged model", "without") if form == "adapter" else ("adapter", "with")
            commit = f" and --commit {self._pending.request.checkpoint.commit}" * (not self.names_version)
            self.say(
                f"The same consent covers the {other}: repeat this command {flag} --adapter, with another "
                f"folder{commit}."
            )
        elif self._pending is not None:
            self._pending.finish()
        if self._kept is not None:
            end_wishes(self._kept)


def _link_from_own_machines(folder: Path, store: Store, manifest: Manifest) -> None:
    """Give a kept store the data files that the member's other machines keep in the same home folder."""
    missing = missing_bytes(store, manifest)
    parts = [(stage.stage, part) for stage in manifest.stages if stage.stage in missing for part in stage.parts]
    for stage, part in parts:
        for path, other in product(data_files(manifest.id, stage, part), kept_stores(manifest.run)):
            with contextlib.suppress(OSError):  # that one lacks it, or this one has it by now
                (folder / path).hardlink_to(other / path)


def _how_to_approve(pending: PendingExport, source: str) -> str:
    trustees = pending.answers.wanted.terms.trustees
    name = key_name(
        next((one for place, one in enumerate(trustees) if place not in pending.answers.shares), trustees[0])
    )
    command = shlex.join(["tessera", "trustee", "approve", name, source])
    return f"The trustee {name} consents with `{command}`, and any other the same way with her name."


def withdraw_requests(place: str) -> str:
    """Take back the user's open requests for the checkpoints of a store, and say which. Raises ValueError, OSError."""
    store = Store.open(find_checkpoint(place).url)
    keys = {str(one.key.public): one.key for one in local_keys()}
    found = [one for one in pending_requests() if one.asker in keys and store.exists(one.checkpoint.manifest)]
    found = [one for one in found if load_manifest(store, one.checkpoint).digest == one.manifest]
    for request in found:
        withdraw(store, request, keys[request.asker])
        forget_request(request)
    if not found:
        return "You have no open request for this model."
    if is_kept(store):
        end_wishes(store)
    return f"Withdrawn: {', '.join(one.code for one in found)}. Approvals that were given for that open nothing now."
