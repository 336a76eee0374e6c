"""Settings of a run that answers requests."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Literal, NamedTuple

from annotated_types import Interval, Unit

from actors.steps.consensus.timeline import step_id
from checkpoint.format.names import CheckpointId

AUTO = "auto"
NO_API = "none"
MAX_OTHERS = 3
"""The most model versions that a stage holds beside the one that answers by default."""
SHARED_SERVE_SETTINGS = (
    *("only", "while_training", "after_training"),
    *("max_context", "kept_channels", "codec", "published", "versions"),
)
"""The settings of `serve` that the run decides. Each machine chooses the others."""


class PublishedCheckpoint(NamedTuple):
    """The content of `serve.published`."""

    id: CheckpointId
    manifest: str
    """The hash of its manifest."""

    def __str__(self) -> str:
        return f"{self.id.folder}/{self.manifest}"

    @property
    def version(self) -> int:
        """The number by which the serving protocol knows these weights."""
        return step_id(self.id.timeline, self.id.commit)

    @staticmethod
    def parse(text: str) -> PublishedCheckpoint | None:
        """Read what `str` has returned. Any other text gives None."""
        folder, _, manifest = text.partition("/")
        id = CheckpointId.parse(folder)
        return PublishedCheckpoint(id, manifest) if id is not None and manifest.isalnum() else None


@dataclass(frozen=True)
class ServeSettings:
    """Generation through the stages."""

    only: bool = False
    """The run answers requests and does not train. `tessera serve` sets it."""
    while_training: bool = False
    """A run that trains also answers requests, from a recent commit. Each participant keeps up to two more copies of
    its weights for that."""
    max_context: Annotated[int, Interval(ge=0, le=1 << 20), Unit("tokens")] = 0
    """Longest prompt and answer together. 0: the larger of `model.max_positions` and `train.seq_len`."""
    cache_mb: Annotated[int, Interval(ge=1, le=10_000_000), Unit("MiB")] = 1024
    """A participant's MiB for the key-value cache. A request waits up to five minutes for room."""
    max_requests: Annotated[int, Interval(ge=1, le=1024)] = 64
    """The most requests that a participant here works on or queues."""
    threads: Annotated[int, Interval(ge=0, le=1_000)] = 0
    """torch threads of a CPU shard that only serves. 0: `local.threads` if that is above 1, else up to one for each
    core."""
    listen: str = AUTO
    """`host` or `host:port` of the OpenAI API, or `none`. `auto`: 127.0.0.1, at port 8000 or a free one. Any address
    but loopback needs API keys."""
    require_keys: bool = False
    """Also ask local requests for an API key. Set it behind a proxy."""
    keys_file: str = ""
    """The owner's API keys, as in `tessera keys --file`. Empty: one file for all runs of this user."""
    model_name: str = ""
    """What clients ask for. Empty: the run id, or the pretrained model's name."""
    chat_tokens: Annotated[int, Interval(ge=1, le=1 << 20), Unit("tokens")] = 4096
    """Longest answer in a chat whose client sets no `max_tokens`. By default, guests take the founders' value."""
    prefix_cache_s: Annotated[int, Interval(ge=0, le=604_800), Unit("s")] = 3600
    """How long a participant keeps a chat's cache for its next turn. 0: not at all."""
    max_drafts: Annotated[int, Interval(ge=0, le=16), Unit("tokens")] = 8
    """The most tokens of speculative decoding that one trip through the stages verifies. 0: none."""
    draft_model: str = ""
    """A small public model with the same tokenizer, on the Hub or in a folder, with which stage 0 drafts. `auto` picks
    one of the same family if it fits and the run does not train. Empty: drafts repeat earlier text."""
    codec: Literal["dense", "run", "int8", "int4"] = "dense"
    """How activations travel. `dense` is exact. `int8` and `int4` need less bandwidth, and can change answers. `run`
    follows the training's codec."""
    lan: bool = False
    """A club's member opens her page and API to the home network, with a key. `--lan` sets it."""
    after_training: bool = True
    """A club serves its model after the last step. Otherwise the members' commands end."""

    @property
    def answers(self) -> bool:
        """Whether the run answers requests."""
        return self.only or self.while_training


@dataclass(frozen=True, kw_only=True)
class ServeConfig(ServeSettings):
    """The settings, and which weights answer. That follows from a checkpoint, or from a club's versions."""

    kept_channels: list[Annotated[int, Interval(ge=0, le=1_000_000)]] = field(default_factory=list)
    """The channels that go on after each layer, if the model was trained with `transform`; 0 for all. With these, a
    checkpoint can be served in any layout."""
    published: str = ""
    """The checkpoint that answers in place of the last commit, with `while_training`: a club's finished version."""
    versions: list[str] = field(default_factory=list)
    """The versions of a club that a client can choose, each as its number, a colon and its checkpoint."""

    @property
    def numbered_versions(self) -> dict[int, PublishedCheckpoint]:
        """Version number -> checkpoint, parsed from `versions`. Malformed entries are skipped."""
        entries = (entry.partition(":") for entry in self.versions[: 1 + MAX_OTHERS])
        parsed = ((number, PublishedCheckpoint.parse(text)) for number, _, text in entries if number.isdecimal())
        return {int(number): version for number, version in parsed if version is not None}

    def other_versions(self, resumed: CheckpointId | None) -> list[PublishedCheckpoint]:
        """Return the versions that the stages hold beside the one that answers, given the run's first checkpoint."""
        usual = PublishedCheckpoint.parse(self.published)
        if usual is None and not self.only:  # the last commit answers, from copies that come and go
            return []
        return [
            version for version in self.numbered_versions.values() if version.id != (usual.id if usual else resumed)
        ]
