"""What a trustee does: makes a key, answers the requests of participants, and approves exports."""

from __future__ import annotations

import contextlib
import signal
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from rich.console import Console

from actors.participant.storage.state_dir import kept_stores
from checkpoint import mailbox
from checkpoint.format.errors import CheckpointError
from checkpoint.format.manifest import Manifest
from checkpoint.format.seal import OWNER
from checkpoint.format.strict_json import MalformedError
from checkpoint.kept import missing_bytes
from checkpoint.load import load_manifest
from checkpoint.sealing.format.keys import PublicKey
from checkpoint.sealing.requests import KeyAnswer, KeyRequest
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.store import Store
from checkpoint.storage.urls import local_path
from orchestrator.artifacts.saved.kept_stores import store_named
from orchestrator.config.job_files import check_outside_job
from orchestrator.environment.output.shareable import shareable
from orchestrator.environment.output.standard_streams import can_ask
from orchestrator.trustees.consent import (
    ExportRequest,
    export_requests,
    proof_paths,
    read_bundle,
    stages_text,
    write_bundle,
)
from orchestrator.trustees.key_folder import KeyFolder, TrusteeError
from orchestrator.trustees.members import kept_here
from orchestrator.trustees.rules import Policy
from orchestrator.trustees.service import Trustee, answer_until, answers_of, has_granted
from orchestrator.trustees.stored_runs import StoredRuns

Say = Callable[[str], None]

# The two kinds of files. Neither has anything that opens a checkpoint for whoever reads it.
REQUESTS = "key-requests"
ANSWERS = "key-answers"

_ANSWERED = f"{mailbox.TRUST}/answers"


@dataclass(frozen=True)
class AnswerOptions:
    """The flags of `tessera trustee run`. `Policy` explains the rules among them."""

    key: str
    stores: Sequence[str]
    """The checkpoints of runs, or files with their requests."""
    owner: Sequence[str]
    """The public keys of the owners whose runs are served."""
    max_share: float
    allow_changes: bool
    allow_unproven: bool
    min_threshold: int
    once: bool


@dataclass(frozen=True)
class ApproveOptions:
    """The flags of `tessera trustee approve`."""

    key: str
    source: str
    """The checkpoints, or the file of a request; empty for the stores that this machine keeps."""
    request: str
    """The code of the request that is confirmed without a question."""
    out: str
    allow_unproven: bool


def plain_printer(console: Console) -> Say:
    """Return a function that prints a line without markup and control characters. Names in a store are anybody's."""

    def say(line: str) -> None:
        text = "".join(filter(str.isprintable, line))
        console.print(text)

    return say


def approve_exports(options: ApproveOptions, console: Console, founders: Mapping[str, str]) -> int:
    """Ask for consent to the exports that wait in a store or a file, and return the exit code. Raises ValueError.

    `founders` has the name of the first host of each of this machine's clubs, by her public key.
    """
    say = plain_printer(console)
    approve = partial(_approve, options=options, say=say, console=console, founders=founders)
    if options.source:
        return approve(KeyFolder.load(options.key), store_named(options.source))
    if options.key and _is_file(options.key) and (kept := kept_here()):  # a club's member need not name her key
        trustees = ExportRequest.read(Path(options.key).expanduser()).terms.trustees
        key = next((key for key, _ in kept if str(key.key.public) in trustees), kept[0][0])
        return approve(key, options.key)
    if options.key or not (kept := kept_here()):
        raise TrusteeError("Name your key, and the store or the file of the request. Only a hosted run needs neither.")
    code = options.request.strip().lower()
    asked = [(key, url) for key, url in kept if _has_request(Store.open(url), key.key.public, code)]
    if not asked and code:
        raise TrusteeError(f"Your club has no open request {code[:40]}. Without --request, all are shown.")
    if not asked:
        say("No request waits for your consent.")
        return 1
    return min(approve(key, url) for key, url in asked)


def _has_request(store: Store, trustee: PublicKey, code: str) -> bool:
    found = open_requests(store, trustee, lambda line: None)
    return any(one.request.code == code if code else awaits_person(one, trustee) for one in found)


def awaits_person(request: ExportRequest, trustee: PublicKey) -> bool:
    """Whether a trustee has neither made nor answered a request. By its code, she can approve one that she refused."""
    return request.recipient != trustee and not any(answers_of(request.store, request.request, trustee))


def exchange_files(place: str, answers: Sequence[str], out: str, console: Console) -> int:
    """Write the open requests of a store to a file, or put the trustees' answers into the store."""
    say = plain_printer(console)
    store = _existing(place)
    for name in answers:
        for answer in post_answers(Path(name).expanduser(), store):
            said = f"refuses: {answer.refusal.rstrip('.')}" if answer.refusal else "gives its key shares"
            say(f"Request {answer.request}: {answer.trustee.name} {said}.")
    if not answers:
        check_outside_job("--out", out)
        write_requests(store, path := Path(out).expanduser())
        say(
            f"Send {path} to the trustees. Each gives `tessera trustee run` the name of her key, that file, and as "
            "--owner what `tessera trustee key owner` prints at the run's owner. Then repeat this command, and name "
            "the files that they send back after --answers."
        )
    return 0


def _existing(place: str) -> Store:
    """Open a store, or a file of requests. Raises ValueError, OSError."""
    path = local_path(url := store_named(place))
    if path is not None and not Path(path).exists():
        raise TrusteeError(f"There is no file or folder {place}.")
    return read_requests(Path(path)) if _is_file(url) and path is not None else Store.open(url)


def _awaited(place: str, say: Say) -> Store:
    """Open a store or a file of requests.

    The folder may be missing, since a trustee may start before the run has made it.
    """
    path = local_path(url := store_named(place))
    if path is None or Path(path).exists() or path.endswith(".request"):
        return _existing(place)
    say(f"There is no folder {place} yet.")
    return Store.open(url)


def _is_file(place: str) -> bool:
    return (path := local_path(place)) is not None and Path(path).is_file()


def _agrees(console: Console, question: str) -> bool:
    with contextlib.suppress(EOFError):
        return can_ask(console) and console.input(f"{question} (y/N)? ", markup=False).strip().lower() in ("y", "yes")
    return False


def show_key(name: str) -> int:
    """Make a key unless it exists, and print its public key. Raises ValueError, OSError."""
    folder = KeyFolder.load_or_create(name)
    public = folder.key.public
    sys.stderr.write(
        f"The key {public.name} ({public.fingerprint}) is in {folder.path}. Keep a copy of that folder, and keep it "
        "secret. Its public key, which others need:\n"
    )
    sys.stdout.write(f"{public}\n")
    return 0


def answer_requests(options: AnswerOptions, console: Console) -> int:
    """Give participants their key shares, and return the exit code. Raises ValueError, OSError."""
    folder = KeyFolder.load(options.key)
    say = plain_printer(console)
    owners = {folder.key.public}
    for text in options.owner:
        try:
            owners.add(PublicKey.parse(text.strip()))
        except ValueError as error:
            raise TrusteeError(f"--owner {text[:24]}... {error}. `tessera trustee key owner` prints it.") from None
    if not 0 <= options.max_share <= 1:
        raise TrusteeError("--max-share has to be from 0 to 1.")
    least = options.min_threshold
    if least < 0:
        raise TrusteeError("--min-threshold has to be a number of trustees.")
    if options.allow_changes and not least:
        say("With --allow-changes, a resume may also lower the threshold. --min-threshold sets a limit to that.")
    policy = Policy(
        frozenset(owners), options.max_share, options.allow_changes, options.allow_unproven, min_threshold=least
    )
    confirm = partial(_agrees, console)
    trustees = [Trustee(folder, StoredRuns(_awaited(url, say)), policy, say, confirm=confirm) for url in options.stores]
    if options.once or any(map(_is_file, options.stores)):
        is_done = all([one.answer_all() for one in trustees])
        for url, trustee in zip(options.stores, trustees, strict=True):
            if _is_file(url):
                count = write_answers(trustee.store, out := Path(f"{Path(url).stem}.{folder.key.name}.answers"))
                say(f"Send {out} back." if count else f"No request in {url} is for the trustee {folder.key.name}.")
        return 0 if is_done else 1
    whose = ", ".join(sorted(one.fingerprint for one in owners - {folder.key.public})) or "its own key"
    places = ", ".join(shareable(url) if "://" in url else url for url in options.stores)
    say(f"The trustee {folder.key.name} answers in {places} for the runs of {whose}. Ctrl+C ends it.")
    ended = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: ended.set())
    answer_until(ended, trustees)
    return 0


def _approve(
    folder: KeyFolder, source: str, options: ApproveOptions, say: Say, console: Console, founders: Mapping[str, str]
) -> int:
    """Show each request, and approve those that the person confirms. Return 1 if that is none."""
    key = folder.key
    path = local_path(source)
    if path is not None and not Path(path).exists():
        raise TrusteeError(f"There is no file or folder {source}.")
    file = Path(path) if path is not None and not Path(path).is_dir() else None
    found = [ExportRequest.read(file)] if file else open_requests(Store.open(source), key.public, say)
    code = options.request.strip().lower()
    if code and code not in [one.request.code for one in found]:
        raise TrusteeError(f"{source} has no open request {code[:40]}. Without --request, all are shown.")
    is_club = not options.source and file is None
    if is_club and not code:
        found = [one for one in found if awaits_person(one, key.public)]
    if not found:
        say(f"No request waits for {key.name}. Only a model's trustees are asked, and each of them once.")
    approved = 0
    for one in (one for one in found if code in ("", one.request.code)):
        for line in one.club_lines() if is_club else one.lines(founders.get(one.terms.owner, OWNER)):
            say(line)
        try:
            approval = one.approval(key, allows_unproven=options.allow_unproven)
        except ValueError as error:
            if code or len(found) == 1:
                raise
            say(f"This request cannot be approved: {error}")
            continue
        if not (code or _confirms(console, say, one.request.code)):
            continue
        approved += 1
        if file is None:
            one.answer(approval)
            say("Approved.")
            continue
        out = Path(options.out or f"{one.request.code}.{key.name}.approval").expanduser()
        check_outside_job("--out", out)
        with atomic_write(out, 0o644) as written:
            written.write(approval.to_bytes() + b"\n")
        say(f"Approved. Send {out} to the recipient; it is useless to anybody else.")
        for store in kept_stores(one.manifest.run):
            _offer_stages(store, one.manifest, say)
    return 0 if approved else 1


def _offer_stages(store: Path, manifest: Manifest, say: Say) -> None:
    """Say of which stages a member's folder has files, if any. Each replica writes a part of its stage."""
    missing = missing_bytes(Store.open(str(store)), manifest)
    sizes = {stage.stage: sum(part.data_bytes for part in stage.parts) for stage in manifest.stages}
    kept = []
    if whole := [stage for stage in sizes if stage not in missing]:
        kept.append(stages_text(whole))
    if in_part := [stage for stage, size in missing.items() if size < sizes[stage]]:
        kept.append(f"a part of {stages_text(in_part)}")
    if kept:
        say(
            f"You keep {', and '.join(kept)}. If the recipient lacks any of that, also send the folder "
            f"{store / manifest.id.folder}. It is sealed."
        )


def open_requests(store: Store, trustee: PublicKey, say: Say) -> list[ExportRequest]:
    """Return the requests for exports that a trustee has not approved yet. Raises StoreError."""
    found = {}
    for one in export_requests(store):
        if isinstance(one, str):
            say(one)
        elif str(trustee) in one.terms.trustees:
            found[one.request.code] = one
    return [one for one in found.values() if not has_granted(store, one.request, trustee)]


def _confirms(console: Console, say: Say, code: str) -> bool:
    say("Ask the recipient, by another way, whether this is the code of their request.")
    if not can_ask(console):
        say(f"To approve it, repeat this command with --request {code}")
        return False
    return _agrees(console, "Give the recipient your key shares for the whole model")


# Carries the requests of a resume, a rollback or serving to trustees that cannot see the store, and back.


def write_requests(store: Store, path: Path) -> int:
    """Write the requests of participants with their proofs, and return their number. Raises ValueError, OSError."""
    paths = set[str]()
    count = 0
    for name in mailbox.listed(store, mailbox.REQUESTS):
        with contextlib.suppress(MalformedError, CheckpointError):  # it is forged, or its checkpoint is long gone
            request = KeyRequest.parse(mailbox.read(store, name))
            if not request.is_export:
                paths |= {name, *proof_paths(store, load_manifest(store, request.checkpoint))}
                count += 1
    if not count:
        raise TrusteeError("No participant asks for keys there. Repeat this command while the run waits for them.")
    write_bundle(path, REQUESTS, store, sorted({*paths, *mailbox.listed(store, f"{mailbox.TRUST}/runs")}))
    return count


def read_requests(path: Path) -> Store:
    """Return a store in memory with the content of `write_requests`. Raises TrusteeError, OSError."""
    return _read(path, REQUESTS, "`tessera trustee ask`")


def write_answers(store: Store, path: Path) -> int:
    """Write the answers that a trustee has left in such a store, and return their number. Raises OSError."""
    write_bundle(path, ANSWERS, store, answers := mailbox.listed(store, _ANSWERED))
    return len(answers)


def post_answers(path: Path, store: Store) -> list[KeyAnswer]:
    """Put the answers of a file where the participants look for them. Raises ValueError, OSError."""
    found = [KeyAnswer.parse(one) for one in mailbox.contents(_read(path, ANSWERS, "`tessera trustee run`"), _ANSWERED)]
    asked = set()
    for data in mailbox.contents(store, mailbox.REQUESTS):
        with contextlib.suppress(MalformedError):
            asked.add(KeyRequest.parse(data).code)
    if not found or any(one.request not in asked for one in found):
        raise TrusteeError(f"{path} does not answer the requests in this store.")
    for one in found:
        mailbox.post(store, mailbox.answers_folder(one.request), [("", one.to_bytes())])
    return found


def _read(path: Path, kind: str, writer: str) -> Store:
    try:
        return read_bundle(path, kind)[0]
    except (ValueError, TypeError) as error:
        raise TrusteeError(f"{path} is not what {writer} writes: {str(error).rstrip('.')}.") from None
