"""Names of checkpoints, stages and files. Names that come from a store are matched against these patterns first.

<root>/t0000-c0000000120/                        timeline 0, commit 120
    manifest.json                                written last
    stage-0002/.metadata                         for torch.distributed.checkpoint
    stage-0002/p0001-<writer>.index.json         index of part 1: its tensors and their positions
    stage-0002/p0001-<writer>-00000.distcp       first data file of part 1
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass, field

from checkpoint.format.migrations import version_1

MANIFEST = "manifest.json"
DCP_METADATA = ".metadata"
MAX_TIMELINE = 9999
MAX_COMMIT = 10**10 - 1
MAX_STAGES = 10_000
MAX_PARTS = 10_000
MAX_FILES = 100_000
_FOLDER = re.compile(rf"([t{version_1.FOLDER_LETTER}])([0-9]{{4}})-c([0-9]{{10}})")
WRITER_NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")
NAME_CHARACTERS = r"\w\u0300-\u036f\u064b-\u065f\u0900-\u0eff"
"""The content of a character class: the letters and digits of all scripts, and the marks that some of them write vowels
with."""
PARTICIPANT_NAME = re.compile(rf"[{NAME_CHARACTERS}-]{{1,64}}")


def ascii_name(name: str, longest: int = 64) -> str:
    """Return a name for a store's files and for certificates' URIs: in Punycode, or as a hash if it is long."""
    if name.isascii():
        return name
    coded = f"xn--{name.encode('punycode').decode()}"
    return coded if len(coded) <= longest else f"xn--{hashlib.blake2b(name.encode(), digest_size=12).hexdigest()}"


@dataclass(frozen=True, order=True)
class CheckpointId:
    """Identifies a checkpoint. Of two ids, the greater one belongs to the newer checkpoint.

    Each resume and each rollback begins another timeline. Within a timeline, a commit always has the same state, so all
    writers of a part write the same values. Another timeline has other folders, so it never overwrites them.
    """

    timeline: int
    """Number of resumes and rollbacks before."""
    commit: int
    """Number of committed steps in the parameters."""
    letter: str = field(default="", compare=False, repr=False)
    """First letter of the folder's name: `t`, or `h` in format version 1. Empty: `t` is written, and both are read."""

    def __post_init__(self) -> None:
        if not (0 <= self.timeline <= MAX_TIMELINE and 0 <= self.commit <= MAX_COMMIT):
            raise ValueError(f"timeline {self.timeline}, commit {self.commit} is out of range.")

    @property
    def folder(self) -> str:
        """Name of the checkpoint's folder below the root."""
        return f"{self.letter or 't'}{self.timeline:04d}-c{self.commit:010d}"

    @property
    def manifest(self) -> str:
        """Path of the manifest."""
        return f"{self.folder}/{MANIFEST}"

    def stage(self, stage: int) -> str:
        """Path of a stage's folder, which plain `torch.distributed.checkpoint` can load."""
        return f"{self.folder}/stage-{stage:04d}"

    @classmethod
    def parse(cls, folder: str) -> CheckpointId | None:
        """Return the id that belongs to a folder's name; None when the folder is not a checkpoint."""
        match = _FOLDER.fullmatch(folder)
        return cls(int(match[2]), int(match[3]), match[1]) if match else None


@dataclass(frozen=True)
class PartPlace:
    """Identifies a part of a stage and its writer; together they determine the names of its files.

    Raises ValueError when `part` is not below `parts`, or when the writer's name cannot be part of a file name.
    """

    id: CheckpointId
    stage: int
    part: int
    """0-based."""
    parts: int
    """Number of parts of the stage."""
    writer: str
    """Name of the participant that writes the part. It is in the file names, so two writers never share a file."""

    def __post_init__(self) -> None:
        if not 0 <= self.part < self.parts:
            raise ValueError(f"there is no part {self.part} of {self.parts}.")
        check_writer(self.writer)

    @property
    def folder(self) -> str:
        """Path of the stage's folder."""
        return self.id.stage(self.stage)


def check_writer(writer: str) -> str:
    """Return the name of a writer. Raises ValueError when it cannot be part of a file name."""
    if not WRITER_NAME.fullmatch(writer):
        raise ValueError(f"writer {writer!r} must be 1 to 64 letters, digits, _ or -.")
    return writer


def part_stem(part: int, writer: str) -> str:
    """Return the prefix of a part's file names."""
    return f"p{part:04d}-{writer}"


def index_file(part: int, writer: str) -> str:
    """Return the file name of a part's index."""
    return f"{part_stem(part, writer)}.index.json"


def data_file(part: int, writer: str, number: int) -> str:
    """Return the file name of a part's data file."""
    return f"{part_stem(part, writer)}-{number:05d}.distcp"
