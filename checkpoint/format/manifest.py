"""The manifest of a checkpoint. It is written last and read first: without a manifest, a checkpoint does not exist.

The manifest has the hashes of all part indexes, and an index has the hashes of all blocks of its data files. The
manifest's own hash detects damage, not manipulation: anyone with write access to the store can write another manifest.
So in a run with sealed (encrypted) checkpoints, the decisions name the hash of the whole file.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property

from checkpoint.format.best_step import BEST, BestStep
from checkpoint.format.hashing import DIGEST_BYTES, digest
from checkpoint.format.migrations import version_1
from checkpoint.format.names import MAX_COMMIT, MAX_STAGES, MAX_TIMELINE, CheckpointId
from checkpoint.format.receipts import StageReceipt
from checkpoint.format.seal import SEALED_VERSION, SealTerms
from checkpoint.format.strict_json import Fields, JsonObject, MalformedError, VersionMismatchError, decode, encode

FORMAT = "tessera-checkpoint"
VERSION = 2
TIMELINE_FIELDS = {version_1.VERSION: version_1.TIMELINE_FIELD, 2: "timeline", SEALED_VERSION: "timeline"}
"""Format versions that can be read -> their name of the timeline."""
OPEN = "open"
"""Key of `data_position`: set in an open run. Strangers have reported its loss, so a high loss is no reason to refuse a
checkpoint."""
BOUNDARIES = "boundaries"
"""Key of `data_position`: the layers before which a codec drops channels. A model adapts to that, at these places."""
MIX_START = "mix_start"
"""Key of `data_position`: the first sample of the newest mix, if the owner has changed it."""
CHANGES = "changes"
"""The entry of `data_position` with what `tessera set` has changed, if anything."""
LOSSES = "losses"
"""Key of `protocol`: the training losses of the last steps before the commit, if the run looks for spikes."""
_MAX_LOSSES = 64
MAX_MANIFEST_BYTES = 32 << 20
MAX_CONFIG_CHARACTERS = 1 << 20


@dataclass(frozen=True)
class Manifest:
    """Everything about a checkpoint except its tensors."""

    id: CheckpointId
    run: str
    """Id of the run that wrote it."""
    created: int
    """Time of the commit, seconds since 1970."""
    stages: tuple[StageReceipt, ...]
    """Receipts of stage 0, 1, 2 and so on."""
    config: str
    """The run's config as text."""
    data_position: JsonObject = field(default_factory=dict)
    """Position in the training data after this commit."""
    random: JsonObject = field(default_factory=dict)
    """Seeds of later random choices."""
    protocol: JsonObject = field(default_factory=dict)
    """State of the step protocol, with the `loss` of the training at this commit."""
    layout: JsonObject = field(default_factory=dict)
    """The layout that wrote the checkpoint, for information: every layout can read it."""
    version: int = VERSION
    """The version of its format. `migrations/` describes the earlier ones."""
    seal: SealTerms | None = None
    """The terms of the seal; only in version 3, whose tensors are encrypted."""

    @cached_property
    def digest(self) -> str:
        """Hash of the file."""
        return digest(self._encoded())

    @property
    def tensor_bytes(self) -> int:
        """Size of all tensors."""
        return sum(stage.tensor_bytes for stage in self.stages)

    @property
    def loss(self) -> float | None:
        """Mean training loss at this commit, in nats; None if it is not known."""
        loss = self.protocol.get("loss")
        return float(loss) if isinstance(loss, int | float) else None

    @property
    def recent_losses(self) -> list[float]:
        """The training losses of the last steps before this commit, the newest last; empty if they are not recorded."""
        losses = self.protocol.get(LOSSES)
        if not isinstance(losses, list):
            return []
        return [loss for loss in losses[-_MAX_LOSSES:] if isinstance(loss, float)]

    @property
    def best(self) -> BestStep | None:
        """The best step that was known when this checkpoint was written, if its run records that."""
        return BestStep.from_json(self.protocol.get(BEST))

    @property
    def ends_early(self) -> bool:
        """Whether this is the last checkpoint of a training run that has stopped early."""
        return self.best is not None and self.best.last_commit == self.id.commit

    def to_bytes(self) -> bytes:
        """Return the file's content. Raises MalformedError (a ValueError) when `parse_manifest` would refuse it."""
        data = self._encoded()
        parse_manifest(data)
        return data

    def _encoded(self) -> bytes:
        body: JsonObject = {
            "format": FORMAT,
            "version": self.version,
            TIMELINE_FIELDS[self.version]: self.id.timeline,
            "commit": self.id.commit,
            "run": self.run,
            "created": self.created,
            "stages": [stage.to_json() for stage in self.stages],
            "config": self.config,
            "data_position": self.data_position,
            "random": self.random,
            "protocol": self.protocol,
            "layout": self.layout,
        }
        if self.seal is not None:
            body["seal"] = self.seal.to_json()
        return encode(body | {"digest": digest(encode(body))})


def parse_manifest(data: bytes) -> Manifest:
    """Parse a manifest. Raises MalformedError, or VersionMismatchError for an unknown format version."""
    body = decode(data, MAX_MANIFEST_BYTES)
    fields = Fields(body, "the manifest")
    if fields.take("format") != FORMAT:
        raise MalformedError("it is not the manifest of a checkpoint")
    version = fields.integer("version", 0, 1 << 31)
    if fields.digest("digest", 2 * DIGEST_BYTES) != digest(encode({k: v for k, v in body.items() if k != "digest"})):
        raise MalformedError("its content does not match its hash")
    if version not in TIMELINE_FIELDS:
        raise VersionMismatchError(version, SEALED_VERSION)
    timeline = fields.integer(TIMELINE_FIELDS[version], 0, MAX_TIMELINE)
    letter = version_1.FOLDER_LETTER if version == version_1.VERSION else ""
    manifest = Manifest(
        id=CheckpointId(timeline, fields.integer("commit", 0, MAX_COMMIT), letter),
        run=fields.text("run", 256),
        created=fields.integer("created", 0, 1 << 40),
        stages=fields.items("stages", MAX_STAGES, StageReceipt.from_json),
        config=fields.text("config", MAX_CONFIG_CHARACTERS),
        data_position=fields.object("data_position"),
        random=fields.object("random"),
        protocol=fields.object("protocol"),
        layout=fields.object("layout"),
        version=version,
        seal=SealTerms.from_json(fields.take("seal")) if version == SEALED_VERSION else None,
    )
    fields.done()
    if not manifest.stages or [receipt.stage for receipt in manifest.stages] != list(range(len(manifest.stages))):
        raise MalformedError("its stages are not 0, 1, 2, ... in order")
    if any((stage.dcp is None) != (manifest.seal is not None) for stage in manifest.stages):
        raise MalformedError("only some of it is sealed")
    if manifest.seal is not None and manifest.seal.run != manifest.run:
        raise MalformedError("it is sealed for another run")
    return manifest
