"""A request for the keys of a sealed checkpoint, a trustee's answer, and what the answers add up to."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property

from checkpoint import mailbox
from checkpoint.format.errors import StoreError
from checkpoint.format.hashing import DIGEST_BYTES, digest
from checkpoint.format.names import MAX_COMMIT, MAX_TIMELINE, CheckpointId
from checkpoint.format.seal import key_name
from checkpoint.format.strict_json import Fields, JsonObject, MalformedError
from checkpoint.sealing.format.keys import PrivateKey, PublicKey
from checkpoint.sealing.shares import KEY_BYTES, KeySet, Shares
from checkpoint.storage.store import Store

MAX_REASON = 400
CODE_DIGITS = 20
WRONG_SHARES = "its key shares are wrong"

WITHDRAWAL = "withdrawal-"
_MAX_EXPORT_BYTES = 2048
"""More than the request for an export takes. Those of participants carry a decision, and may be many."""


@dataclass(frozen=True)
class KeyRequest:
    """A request for keys: by a participant for its stage, or by a person for the whole model."""

    checkpoint: CheckpointId
    manifest: str
    """The hash of the checkpoint's manifest."""
    asker: str
    """The participant's peer id, or the person's public key."""
    reply_to: PublicKey
    """A key for this request alone."""
    run: str = ""
    """The run of the participant; empty for an export."""
    decision: bytes = b""
    """The proven decision by which it needs the keys."""
    signature: bytes = b""

    @property
    def is_export(self) -> bool:
        """Whether only people can grant it."""
        return not self.run

    @property
    def text(self) -> bytes:
        """What the asker signs."""
        return mailbox.document("key-request", self._fields())

    @cached_property
    def code(self) -> str:
        """The code by which people name the request."""
        return digest(self.text)[:CODE_DIGITS]

    def signed(self, sign: Callable[[bytes], bytes]) -> KeyRequest:
        """Return this request with the asker's signature."""
        return replace(self, signature=sign(self.text))

    def _fields(self) -> JsonObject:
        return {
            "timeline": self.checkpoint.timeline,
            "commit": self.checkpoint.commit,
            "manifest": self.manifest,
            "asker": self.asker,
            "reply_to": str(self.reply_to),
            "run": self.run,
            "decision": self.decision.hex(),
        }

    def to_bytes(self) -> bytes:
        """Return the file's content."""
        return mailbox.document("key-request", self._fields() | {"signature": self.signature.hex()})

    @classmethod
    def parse(cls, data: bytes) -> KeyRequest:
        """Read a request without checking its signature. Raises MalformedError."""
        fields = mailbox.open_document("key-request", data)
        request = cls(
            CheckpointId(fields.integer("timeline", 0, MAX_TIMELINE), fields.integer("commit", 0, MAX_COMMIT)),
            fields.digest("manifest", 2 * DIGEST_BYTES),
            fields.text("asker", 256),
            _public_key(fields, "reply_to"),
            fields.text("run", 64),
            mailbox.binary(fields, "decision"),
            mailbox.binary(fields, "signature"),
        )
        fields.done()
        return request


def _withdrawal_text(request: KeyRequest) -> bytes:
    return b"tessera/withdrawal/1\n" + request.text


def withdraw(store: Store, request: KeyRequest, asker: PrivateKey) -> None:
    """Tell the trustees that the request for an export is taken back. Raises StoreError."""
    data = mailbox.document("withdrawal", {"signature": asker.sign(_withdrawal_text(request)).hex()})
    mailbox.post(store, mailbox.answers_folder(request.code), [(WITHDRAWAL, data)])


def is_withdrawn(store: Store, request: KeyRequest) -> bool:
    """Whether the person who has asked for an export has taken that back. Raises StoreError."""
    for data in mailbox.contents(store, mailbox.answers_folder(request.code), WITHDRAWAL):
        with contextlib.suppress(ValueError):  # anybody may have put it there
            signature = mailbox.binary(mailbox.open_document("withdrawal", data), "signature")
            if PublicKey.parse(request.asker).has_signed(_withdrawal_text(request), signature):
                return True
    return False


def awaited_checkpoints(store: Store) -> set[CheckpointId]:
    """Return the checkpoints whose export somebody has asked for, and has neither done nor withdrawn.

    Trustees may take days to agree, so retention spares these. Raises StoreError.
    """
    awaited: set[CheckpointId] = set()
    for path, file in store.files(mailbox.REQUESTS).items():
        if file.size > _MAX_EXPORT_BYTES or mailbox.passing_prefix(path):
            continue
        try:
            request = KeyRequest.parse(mailbox.read(store, path))
            is_signed = request.is_export and PublicKey.parse(request.asker).has_signed(request.text, request.signature)
        except StoreError:
            raise
        except ValueError:  # anybody may have put it there
            continue
        if is_signed and store.exists(request.checkpoint.manifest) and not is_withdrawn(store, request):
            awaited.add(request.checkpoint)
    return awaited


@dataclass(frozen=True)
class KeyAnswer:
    """A trustee's shares, which only the asker of one request can read; or its refusal."""

    request: str
    """The request's code."""
    trustee: PublicKey
    shares: bytes = b""
    refusal: str = ""
    """The end of a sentence."""
    damaged: bool = False
    """Whether the checkpoint is the reason for the refusal, so that an older one may do."""
    signature: bytes = b""

    @classmethod
    def granting(cls, request: KeyRequest, trustee: PrivateKey, shares: Shares) -> KeyAnswer:
        """Return the answer with these shares."""
        sealed = request.reply_to.encrypt(b"".join(shares), _context(request))
        return cls(request.code, trustee.public, sealed)._signed(trustee)

    @classmethod
    def refusing(cls, request: KeyRequest, trustee: PrivateKey, why: str, *, damaged: bool = False) -> KeyAnswer:
        """Return the answer without shares."""
        return cls(request.code, trustee.public, b"", why[:MAX_REASON], damaged)._signed(trustee)

    def _signed(self, trustee: PrivateKey) -> KeyAnswer:
        return replace(self, signature=trustee.sign(self.to_bytes()))

    def to_bytes(self) -> bytes:
        """Return the file's content."""
        texts = {"request": self.request, "trustee": str(self.trustee), "refusal": self.refusal}
        binary = {"shares": self.shares.hex(), "signature": self.signature.hex()}
        return mailbox.document("key-answer", {**texts, **binary, "damaged": int(self.damaged)})

    @classmethod
    def parse(cls, data: bytes) -> KeyAnswer:
        """Read an answer that its trustee has signed. Raises MalformedError."""
        fields = mailbox.open_document("key-answer", data)
        answer = cls(
            fields.digest("request", CODE_DIGITS),
            _public_key(fields, "trustee"),
            mailbox.binary(fields, "shares"),
            fields.text("refusal", MAX_REASON),
            bool(fields.integer("damaged", 0, 1)),
            mailbox.binary(fields, "signature"),
        )
        fields.done()
        if not answer.trustee.has_signed(replace(answer, signature=b"").to_bytes(), answer.signature):
            raise MalformedError("it was changed after its trustee had signed it")
        return answer


def _context(request: KeyRequest) -> bytes:
    return f"tessera/{'export' if request.is_export else 'restore'}/1\n{digest(request.text)}".encode()


def _public_key(fields: Fields, name: str) -> PublicKey:
    text = fields.text(name, 256)
    try:
        return PublicKey.parse(text)
    except ValueError as error:
        raise MalformedError(f"its {name!r} {error}") from None


class Answers:
    """Collects the answers to one request.

    Args:
        request: that was made.
        reply_key: of its `reply_to`.
        wanted: the keys that it asks for.
    """

    def __init__(self, request: KeyRequest, reply_key: PrivateKey, wanted: KeySet) -> None:
        self.request = request
        self._reply_key = reply_key
        self.wanted = wanted
        self.shares: dict[int, Shares] = {}
        """Number of a trustee -> its shares."""
        self.refusals: dict[int, KeyAnswer] = {}
        """The answers of the trustees that have given no shares."""
        self._seen: set[str] = set()

    def take(self, answer: KeyAnswer) -> None:
        """Count an answer. Raises MalformedError if it is for another request, and SealedError if of no trustee."""
        if answer.request != self.request.code:
            raise MalformedError(f"it answers request {answer.request}, not {self.request.code}")
        number = self.wanted.number_of(answer.trustee)
        data = self._reply_key.decrypt(answer.shares, _context(self.request)) or b""
        shares = tuple(data[at : at + KEY_BYTES] for at in range(0, len(data), KEY_BYTES))
        if not answer.refusal and self.wanted.fits(number, shares):
            self.shares[number] = shares
            self.refusals.pop(number, None)
        elif number not in self.shares:
            self.refusals[number] = answer if answer.refusal else replace(answer, refusal=WRONG_SHARES)

    def collect(self, store: Store) -> None:
        """Count the answers that have come to the store. Raises StoreError."""
        for path in mailbox.listed(store, mailbox.answers_folder(self.request.code), skip=self._seen):
            data = mailbox.read(store, path)
            self._seen.add(path)
            with contextlib.suppress(ValueError):  # anybody may have put it there
                self.take(KeyAnswer.parse(data))

    @property
    def is_complete(self) -> bool:
        """Whether enough trustees have given their shares."""
        return len(self.shares) >= self.wanted.terms.threshold

    @property
    def is_refused(self) -> bool:
        """Whether those that have not refused are too few."""
        return len(self.refusals) > self._spare

    @property
    def has_wrong_shares(self) -> bool:
        """Whether a trustee's shares do not fit. While keys are dealt again, it may know other terms than these."""
        return any(one.refusal == WRONG_SHARES for one in self.refusals.values())

    @property
    def is_damaged(self) -> bool:
        """Whether those that have not found the checkpoint damaged are too few."""
        return sum(one.damaged for one in self.refusals.values()) > self._spare

    @property
    def _spare(self) -> int:
        return len(self.wanted.terms.trustees) - self.wanted.terms.threshold

    def keys(self) -> tuple[bytes, ...]:
        """Return the keys. Raises like `KeySet.combine`."""
        return self.wanted.combine(self.shares)

    def __str__(self) -> str:
        """Say who has answered what, and who is awaited."""
        terms = self.wanted.terms
        names = dict(enumerate(map(key_name, terms.trustees)))
        said = [f"{len(self.shares)} of the {terms.threshold} needed trustees have given their key shares"]
        if awaited := [name for number, name in names.items() if number not in self.shares.keys() | self.refusals]:
            said.append(f"no answer from {', '.join(awaited)}")
        said += [f"{names[number]}: {_printable(one.refusal)}" for number, one in sorted(self.refusals.items())]
        return "; ".join(said)


def _printable(text: str) -> str:
    return "".join(filter(str.isprintable, text)).rstrip(".")
