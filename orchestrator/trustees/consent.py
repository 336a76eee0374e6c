"""Export by consent: the request for all layers of a checkpoint, and a trustee's approval of it.

Request and approvals travel through the store, or as files. A request file has all that a trustee needs of the store.
"""

from __future__ import annotations

import base64
import contextlib
import re
import secrets
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from actors.participant.storage.state_dir import state_folder
from checkpoint import mailbox
from checkpoint.format.errors import DamagedError, SealedError, StoreError
from checkpoint.format.manifest import Manifest
from checkpoint.format.seal import OWNER, SealTerms
from checkpoint.format.strict_json import Fields, MalformedError
from checkpoint.load import load_named_manifest
from checkpoint.mailbox import PROOF
from checkpoint.sealing.format.charter import CHARTER
from checkpoint.sealing.format.keys import PrivateKey, PublicKey
from checkpoint.sealing.requests import (
    WRONG_SHARES,
    Answers,
    KeyAnswer,
    KeyRequest,
    awaited_checkpoints,
    is_withdrawn,
    withdraw,
)
from checkpoint.sealing.stored_keys import load_keys
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.store import Store
from orchestrator.trustees.key_folder import KeyFolder, TrusteeError, own_key
from orchestrator.trustees.stored_runs import UNPROVEN, StoredRuns

# Of a request file.
MAX_FILE_BYTES = 256 << 20
MAX_FILES = 20_000

REFUSED = "refused"
"""The reason in the answer of a trustee whose person says no to an export."""

_PATH = re.compile(r"\w[\w.-]*(/\w[\w.-]*){1,3}")


def own_keys(store: Store, manifest: Manifest) -> tuple[bytes, ...]:
    """Return the keys of a checkpoint that is plain, or that the user's own key opens alone. Raises CheckpointError."""
    if manifest.seal is None:
        return ()
    if not opens_alone(manifest):
        raise SealedError(
            f"checkpoint {manifest.id.folder} is sealed and needs {manifest.seal.needed}: `tessera export` asks for "
            "their consent, and `tessera serve` runs the model with one stage for each participant."
        )
    own = KeyFolder.load(OWNER).key
    wanted = load_keys(store, manifest)
    return wanted.combine({wanted.number_of(own.public): wanted.shares_of(own)})


def opens_alone(manifest: Manifest) -> bool:
    """Whether the user is a trustee of a sealed checkpoint, and no other one is needed."""
    assert manifest.seal is not None
    own = own_key()
    is_trustee = own is not None and own.key.public in map(PublicKey.parse, manifest.seal.trustees)
    return is_trustee and manifest.seal.threshold == 1


class PendingExport:
    """The user's request for a checkpoint. It stays the same until `finish`, so approvals can come days apart.

    The user's own `key`, by default `owner`, approves at once if it is a trustee's. Raises ValueError, OSError.
    """

    def __init__(self, store: Store, manifest: Manifest, key: KeyFolder | None = None) -> None:
        self._store = store
        self._manifest = manifest
        self._path = _exports() / f"{manifest.digest}.json"
        own = (key or KeyFolder.load_or_create(OWNER)).key
        self._own = own
        if not self._path.exists():
            reply = PrivateKey("reply")
            request = KeyRequest(manifest.id, manifest.digest, str(own.public), reply.public).signed(own.sign)
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with atomic_write(self._path) as file:
                file.write(
                    mailbox.document("export", {"request": request.to_bytes().hex(), "secret": reply.secret.hex()})
                )
        self.request, reply = _pending(self._path)
        self.recipient = PublicKey.parse(self.request.asker)
        self.answers = Answers(self.request, reply, load_keys(store, manifest))
        with contextlib.suppress(SealedError):
            self.answers.take(KeyAnswer.granting(self.request, own, self.answers.wanted.shares_of(own)))

    def post(self) -> None:
        """Put the request into the store. Raises StoreError."""
        mailbox.post(self._store, mailbox.REQUESTS, [("", self.request.to_bytes())])

    def write(self, path: Path) -> None:
        """Write the request as a file, with the manifest, indexes and proofs."""
        paths = proof_paths(self._store, self._manifest)
        write_bundle(path, "export-request", self._store, paths, request=self.request.to_bytes().hex())

    def take(self, path: Path) -> None:
        """Count the approval in a file. Raises TrusteeError if it is none for this request."""
        try:
            self.answers.take(read_approval(path))
        except (MalformedError, SealedError) as error:
            raise TrusteeError(f"{path} does not approve this export: {str(error).rstrip('.')}.") from None

    def end_if_refused(self) -> bool:
        """Take the request back if too few trustees are left to agree, and return whether. Raises StoreError, OSError.

        A trustee answers a request only once, so asking again needs a new one.
        """
        terms = self.answers.wanted.terms
        refusals = sum(one.refusal != WRONG_SHARES for one in self.answers.refusals.values())
        if len(terms.trustees) - refusals >= terms.threshold:
            return False
        withdraw(self._store, self.request, self._own)
        forget_request(self.request)
        return True

    def finish(self) -> None:
        """Forget the request's key, so that its approvals open nothing any more. Retention applies again."""
        with contextlib.suppress(StoreError):  # a store that takes no files has not taken the request either
            if self.request.checkpoint in awaited_checkpoints(self._store):
                withdraw(self._store, self.request, self._own)
        forget_request(self.request)

    def completes(self, form: str) -> bool:
        """Note that one of the two forms of a LoRA checkpoint is exported. Return whether the other one was before."""
        note = self._path.with_suffix(".exported")
        earlier = note.read_text() if note.exists() else form
        note.write_text(form)
        return earlier != form


def proof_paths(store: Store, manifest: Manifest) -> list[str]:
    """Return the files that a trustee needs of a checkpoint: its manifest, indexes and proofs. Raises StoreError."""
    id = manifest.id
    indexes = [f"{id.stage(stage.stage)}/{one.index_file}" for stage in manifest.stages for one in stage.parts]
    proofs = mailbox.listed(store, id.folder, PROOF) + mailbox.listed(store, mailbox.run_folder(manifest.run))
    return [id.manifest, *proofs, *mailbox.listed(store, mailbox.LOG, CHARTER), *indexes]


def write_bundle(path: Path, kind: str, store: Store, paths: Iterable[str], **fields: str) -> None:
    """Write files of a store as one file that can be mailed. Raises StoreError, OSError."""
    files = {one: base64.b64encode(store.fetch(one)).decode() for one in paths if _PATH.fullmatch(one)}
    with atomic_write(path, 0o644) as file:
        file.write(mailbox.document(kind, {**fields, "files": files}))


def read_bundle(path: Path, kind: str) -> tuple[Store, Fields]:
    """Return the files of `write_bundle` as a store, and its fields. Raises ValueError, TypeError, OSError."""
    store = Store.open(f"memory://request-{secrets.token_hex(8)}")
    fields = mailbox.open_document(kind, _read(path, MAX_FILE_BYTES))
    files = fields.object("files")
    if len(files) > MAX_FILES or not all(_PATH.fullmatch(name) for name in files):
        raise MalformedError("it has files that no request has")
    for name, text in files.items():
        store.put(name, base64.b64decode(text))
    return store, fields


def _exports() -> Path:
    return state_folder() / "exports"


def _pending(path: Path) -> tuple[KeyRequest, PrivateKey]:
    try:
        fields = mailbox.open_document("export", path.read_bytes())
        return KeyRequest.parse(mailbox.binary(fields, "request")), PrivateKey(
            "reply", mailbox.binary(fields, "secret")
        )
    except MalformedError as error:
        raise TrusteeError(f"{path} is damaged: {error}. Delete it, and ask the trustees again.") from None


def pending_requests() -> list[KeyRequest]:
    """Return the user's requests that no export has followed yet, the newest first. Raises ValueError, OSError."""
    return [_pending(path)[0] for path in sorted(_exports().glob("*.json"), key=lambda one: -one.stat().st_mtime)]


def forget_request(request: KeyRequest) -> None:
    """Delete the key of one of the user's requests, so that its approvals open nothing. Raises OSError."""
    for ending in ("json", "exported"):
        (_exports() / f"{request.manifest}.{ending}").unlink(missing_ok=True)


def read_approval(path: Path) -> KeyAnswer:
    """Return the answer in a file. Raises TrusteeError, OSError."""
    try:
        return KeyAnswer.parse(_read(path, mailbox.MAX_BYTES))
    except MalformedError as error:
        raise TrusteeError(f"{path} is no approval of `tessera trustee approve`: {error}.") from None


def _read(path: Path, limit: int) -> bytes:
    if path.stat().st_size > limit:
        raise MalformedError(f"it is longer than {limit >> 20} MiB")
    with path.open("rb") as file:
        return file.read(limit)


@dataclass(frozen=True)
class ExportRequest:
    """A request as a trustee has checked it."""

    request: KeyRequest
    recipient: PublicKey
    manifest: Manifest
    store: Store
    is_proven: bool
    """Whether its run names the manifest."""

    @classmethod
    def checked(cls, request: KeyRequest, store: Store) -> ExportRequest:
        """Return the request if its recipient has signed it, and the store has its checkpoint. Raises ValueError."""
        recipient = PublicKey.parse(request.asker) if request.is_export else None
        if recipient is None or not recipient.has_signed(request.text, request.signature):
            raise MalformedError("its recipient has not signed it")
        manifest = load_named_manifest(store, request.checkpoint, request.manifest)
        if manifest.seal is None:
            raise MalformedError("its checkpoint is not sealed")
        return cls(request, recipient, manifest, store, StoredRuns(store).naming(manifest) is not None)

    @classmethod
    def read(cls, path: Path) -> ExportRequest:
        """Return the request in a file. Raises TrusteeError, OSError."""
        try:
            store, fields = read_bundle(path, "export-request")
            return cls.checked(KeyRequest.parse(mailbox.binary(fields, "request")), store)
        except (ValueError, TypeError) as error:
            raise TrusteeError(f"{path} is no request of `tessera export`: {str(error).rstrip('.')}.") from None

    @property
    def terms(self) -> SealTerms:
        """The terms of the seal that count now. The trustees may have changed since the checkpoint was written."""
        assert self.manifest.seal is not None
        with contextlib.suppress(DamagedError):  # `approval` says so
            return load_keys(self.store, self.manifest).terms
        return self.manifest.seal

    def lines(self, founder: str = OWNER) -> list[str]:
        """Return what a trustee confirms. `founder` is the name by which she knows the run's owner."""
        manifest = self.manifest
        terms = self.terms
        owner = PublicKey.parse(terms.owner)
        written = datetime.fromtimestamp(min(manifest.created, 1 << 37), UTC)
        whose = "the run's owner" if self.recipient == owner else "NOT the run's owner"
        if self.recipient != owner and str(self.recipient) in terms.trustees:
            whose += f", but its trustee {self.recipient.name}"
        return [
            f"Request {self.request.code} asks for the whole model.",
            f"  checkpoint  step {manifest.id.commit:,}, {manifest.id.folder}, {written:%Y-%m-%d %H:%M} UTC",
            f"  run         {manifest.run}, of the owner {owner.fingerprint}",
            f"  recipient   the key {self.recipient.fingerprint}, {whose}",
            f"  needs       {with_founder(terms.needed, founder)}",
        ]

    def club_lines(self) -> list[str]:
        """Return the lines that a trustee of a club confirms. A club's members know each other by name."""
        recipient = self.recipient
        name = "the club's first host" if recipient.name == OWNER else recipient.name
        who = name if str(recipient) in self.terms.trustees else "somebody who is no trustee"
        step = self.manifest.id.commit
        return [f"Request {self.request.code} asks for the whole model, as of step {step:,}, for {who}."]

    def approval(self, trustee: PrivateKey, *, allows_unproven: bool = False) -> KeyAnswer:
        """Return a trustee's shares for this request alone. Raises CheckpointError."""
        if not (self.is_proven or allows_unproven):
            raise DamagedError(self.manifest.id.manifest, f"{UNPROVEN}; --allow-unproven approves it nevertheless")
        return KeyAnswer.granting(self.request, trustee, load_keys(self.store, self.manifest).shares_of(trustee))

    def answer(self, answer: KeyAnswer) -> None:
        """Put a trustee's approval or refusal where the recipient looks for it. Raises StoreError."""
        mailbox.post(self.store, mailbox.answers_folder(self.request.code), [("", answer.to_bytes())])


def with_founder(about_trustees: str, founder: str) -> str:
    """Return a text in which a club's first host has her own name, and not that of her key, `owner`."""
    return re.sub(rf"(?<![\w-]){OWNER}(?![\w-])", founder, about_trustees)


def stages_text(stages: Iterable[int]) -> str:
    """Return one or more stages as a sentence names them: `stage 2`, `stages 0, 1 and 3`."""
    *first, last = map(str, sorted(stages))
    return f"stages {', '.join(first)} and {last}" if first else f"stage {last}"


def export_requests(store: Store) -> Iterator[ExportRequest | str]:
    """Yield the requests for exports in a store, and for each that is not valid a sentence. Raises StoreError."""
    for data in mailbox.contents(store, mailbox.REQUESTS):
        try:
            request = KeyRequest.parse(data)
        except MalformedError:
            continue
        try:
            if request.is_export and store.exists(request.checkpoint.manifest) and not is_withdrawn(store, request):
                yield ExportRequest.checked(request, store)
        except StoreError:
            raise
        except ValueError as error:
            yield f"Skipping request {request.code}: {str(error).rstrip('.')}."
