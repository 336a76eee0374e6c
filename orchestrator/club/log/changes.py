"""What an entry of a club's log can change, and the intentions that people and programs sign."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property, lru_cache
from typing import Annotated, Any, Literal

from blake3 import blake3
from pydantic import Field, TypeAdapter

from checkpoint.sealing.format.charter import Admission, Seat, Spans, short_code
from checkpoint.storage.bundles import Bundle
from orchestrator.club.formats.labs import SignedCut
from orchestrator.club.formats.notice import Ending
from orchestrator.club.formats.versions import Version
from sharding.plan.layer_shares import LayerShares


@dataclass(frozen=True)
class Model:
    """How the club's model is cut. No version changes that."""

    shares: tuple[float, ...] = ()
    """The share of the parameters that each layer has. Empty while a member has no records of a run."""
    stages: Spans = ()
    limit: float = 1.0
    """The largest share that one person may ever have had."""

    @staticmethod
    def of(model: LayerShares) -> Model:
        """Return what the log stores of a run's layers."""
        return Model(model.shares, tuple((one.start, one.stop) for one in model.stages), model.limit)

    @cached_property
    def layer_shares(self) -> LayerShares:
        """The same as an object that checks shares."""
        return LayerShares(self.shares, tuple(range(*one) for one in self.stages), self.limit)


@lru_cache(maxsize=1 << 13)
def _file_code(person: str, bundle: str) -> str:
    return short_code(f"{person}\n{bundle}".encode(), 2)


@dataclass(frozen=True)
class ClubFile:
    """A file that a member has offered, and what has become of it."""

    person: str
    name: str
    field: str
    """The `data.field` with which it is read."""
    bundle: Bundle
    serial: int = 1
    """The number of the owner's statement about the file; the highest counts."""
    is_withdrawn: bool = False
    is_accepted: bool | None = None
    """The host's verdict; None while the file waits for one."""
    verdicts: int = 0
    """The number of the host's verdict; the highest counts."""
    tokens: int = 0
    """The file's weight in the newest version that has learned it."""
    versions: Spans = ()
    """The numbers of the versions that have learned it, as ranges."""

    @cached_property
    def code(self) -> str:
        """By which people name it."""
        return _file_code(self.person, self.bundle.digest)


@dataclass(frozen=True)
class Found:
    """The first entry. It takes over what the members have had before the log: see `folder/first_entry.py`."""

    notice: str
    """The newest one, as its host has signed it."""
    charter: str
    """The hash of the newest charter."""
    seats: tuple[Seat, ...]
    removed: tuple[Seat, ...]
    model: Model
    files: tuple[ClubFile, ...]
    is_ordered_by_host: bool
    kind: Literal["found"] = "found"


@dataclass(frozen=True)
class Admit:
    """A machine may have the trained weights of some layers."""

    machine: str
    """The machine's `machine_code`, which a trustee can sign before the machine has called."""
    name: str
    person: str
    """The group in which all machines of its person have one share."""
    spans: Spans
    kind: Literal["admit"] = "admit"


@dataclass(frozen=True)
class Remove:
    """A person goes, as a trustee and with all her machines."""

    name: str
    person: str
    kind: Literal["remove"] = "remove"


@dataclass(frozen=True)
class Revoke:
    """The host takes back one ticket, or a delegate with all its tickets."""

    name: str
    kind: Literal["revoke"] = "revoke"


@dataclass(frozen=True)
class AddTrustee:
    """A key becomes a trustee. It replaces an earlier one of the same person."""

    key: str
    kind: Literal["trustee"] = "trustee"


@dataclass(frozen=True)
class KeepThreshold:
    """Follows a change of the trustees, which by itself makes the threshold a majority.

    It is a change of its own, so that intentions without it keep the result for which they were signed.
    """

    threshold: int
    """The one that the founders have chosen. It holds as far as there are trustees, if it is more than half of them."""
    kind: Literal["threshold"] = "threshold"


@dataclass(frozen=True)
class SetAdmission:
    """Who admits newcomers."""

    admission: Admission
    kind: Literal["admission"] = "admission"


@dataclass(frozen=True)
class SetHost:
    """A member becomes the host. The fields are those of `Charter`."""

    host: str
    owner: str
    authority: str
    contacts: tuple[str, ...]
    kind: Literal["host"] = "host"


@dataclass(frozen=True)
class EndRun:
    """A version's training has ended, with a manifest or without. It also corrects one that was found damaged."""

    version: Version
    kind: Literal["end"] = "end"


@dataclass(frozen=True)
class AnswerWith:
    """The version that answers requests from the next run on."""

    number: int
    kind: Literal["answer"] = "answer"


@dataclass(frozen=True)
class BeginRun:
    """The members take part in the run of a notice."""

    notice: str
    """The notice, as the host has signed it."""
    learns: tuple[tuple[str, int], ...] = ()
    """The code and the tokens of each member's file that its version learns."""
    attempt: int = 0
    """If people come and go while the trustees are off, the host's latest plan is ordered first."""
    kind: Literal["begin"] = "begin"


@dataclass(frozen=True)
class ServeWithoutHost:
    """The members end a training run and begin the run that serves it, which the host has signed in advance."""

    ending: Ending
    kind: Literal["serve"] = "serve"


@dataclass(frozen=True)
class SwitchCut:
    """Labs continue their training with an approved cut, from a checkpoint or from the initial weights."""

    cut: int
    """The number of the cut."""
    settings: str
    """Those that name the checkpoint and the next timeline, as JSON."""
    applied_settings: int = 0
    """How many agreed changes of settings the closed run has settled. The next one begins with them."""
    rollbacks: tuple[int, ...] = ()
    """The commit to which each rollback of the closed run has returned."""
    kind: Literal["switch"] = "switch"


@dataclass(frozen=True)
class CutAnew:
    """Labs approve other cuts in place of their earlier ones."""

    cuts: tuple[SignedCut, ...]
    people: dict[str, str]
    """The group in which each new participant of them has its share, by its name."""
    limit: float
    """The `layout.max_model_share` from now on."""
    keepers: int
    """The number of labs that keep each part of a checkpoint from now on."""
    switch_s: float
    kind: Literal["cuts"] = "cuts"

    def __hash__(self) -> int:
        """Intentions are keys of mappings, and its own mappings have no hash."""
        return hash(tuple(cut.founding for cut in self.cuts))

    @property
    def settings(self) -> dict[str, Any]:
        """What it changes for the runs that begin after it, by keys."""
        return {"layout.majority_cuts": True, "layout.max_model_share": self.limit, "checkpoint.keepers": self.keepers}


@dataclass(frozen=True)
class SignCuts:
    """Precedes `SetHost` among labs with several cuts, since a run begins only with the present host's signatures."""

    foundings: tuple[str, ...]
    """The `SignedCut.founding` of each approved cut."""
    endorsement: str
    """The new owner's signature of `endorsement_text`, in hex."""
    kind: Literal["sign"] = "sign"


@dataclass(frozen=True)
class Forget:
    """The members delete the weights of a version."""

    number: int
    kind: Literal["forget"] = "forget"


@dataclass(frozen=True)
class OfferFile:
    """A member offers a file, or withdraws it."""

    file: ClubFile
    kind: Literal["offer"] = "offer"


@dataclass(frozen=True)
class JudgeFile:
    """The host accepts or declines a file, as she has seen it with one field."""

    code: str
    field: str
    is_accepted: bool
    serial: int
    kind: Literal["judge"] = "judge"


@dataclass(frozen=True)
class SetSettings:
    """A training run gets other settings, as with `tessera set`."""

    run: int
    """See `run_rules.training_timeline`."""
    settings: str
    """See `sharding.plan.steering.Change`."""
    follows: int
    """How many of the agreed changes its asker has taken into account. No later one may have the same settings."""
    kind: Literal["set"] = "set"


@dataclass(frozen=True)
class AllowScores:
    """A member may have scores of any commit of a training run, to evaluate it."""

    run: int
    """See `run_rules.training_timeline`."""
    name: str
    grant: str
    """The id of the member's standing grant, whose nonce only that member knows."""
    tokens: int
    """The budget for the whole run, with what the grant has spent already."""
    kind: Literal["scores"] = "scores"


PeopleChange = Admit | Remove | Revoke | AddTrustee | KeepThreshold | SetAdmission | SetHost
RunChange = EndRun | AnswerWith | BeginRun | ServeWithoutHost | SwitchCut
CutsChange = CutAnew | SignCuts
Change = Found | PeopleChange | RunChange | Forget | OfferFile | JudgeFile | SetSettings | AllowScores | CutsChange


@dataclass(frozen=True)
class Intention:
    """Changes that take effect together or not at all."""

    changes: Annotated[tuple[Annotated[Change, Field(discriminator="kind")], ...], Field(min_length=1)]
    asker: str = ""
    """The peer id of the machine that may withdraw it; empty if trustees sign it independently of each other."""
    after: int | None = None
    """A program's plan holds only for the state after this entry. A person's request has none."""

    @cached_property
    def digest(self) -> str:
        """Stands for it in signatures."""
        return blake3(_INTENTION.dump_json(self)).hexdigest(16)

    @property
    def is_shared(self) -> bool:
        """Whether it belongs to all who ask for it, so that each of them can withdraw only their own words."""
        return not self.asker and isinstance(self.changes[0], SetSettings)

    @property
    def code(self) -> str:
        """By which people compare it. It is long enough that nobody finds two intentions with one code."""
        return short_code(self.digest.encode(), 5)


_INTENTION = TypeAdapter(Intention)


class Word(StrEnum):
    """What somebody says about an intention."""

    ASKS = "asks"
    AGREES = "agrees"
    REFUSES = "refuses"
    WITHDRAWS = "withdraws"


@dataclass(frozen=True, order=True)
class Signature:
    """One word about an intention."""

    word: Word
    entry: int
    """The signer's last entry. So a word cannot be used again after its request was settled, nor in a later year."""
    signer: str
    """A person's public key, or a machine's peer id."""
    value: str
    """The signature in hex."""

    @staticmethod
    def text(club: str, intention: Intention, word: Word, entry: int) -> bytes:
        """Return what is signed, given the hash of the club's first charter."""
        return f"tessera/intention/1\n{club}\n{intention.digest}\n{word}\n{entry}".encode()


@dataclass(frozen=True)
class Entry:
    """An intention with the signatures that settle it: it is carried out, refused or withdrawn."""

    intention: Intention
    signatures: tuple[Signature, ...]
    machine: str = ""
    """For `Admit`, the peer id that has its code."""
