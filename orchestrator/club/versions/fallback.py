"""How the members begin to serve a version whose training has ended while the host is off.

Only the host can found a run. So with each training she signs, in advance, the settings that will serve its model, and
each list of its other founders that covers all stages. The members take the list of those who have written the last
checkpoint, or that of all guests if the host has not signed it. Each trustee's program works that out and signs it,
and the log decides between that and a run of the host.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations

from actors.inference.serving_setup import kept_channels, with_codec
from actors.interface.spec import ParticipantSections
from actors.membership.view import Member
from actors.transport.security.identity import Owner
from checkpoint.catalog import catalog
from checkpoint.format.names import ascii_name
from checkpoint.sealing.format.charter import Charter
from orchestrator.club.folder.stored_state import StoredState
from orchestrator.club.folder.version_results import host_standing, is_last
from orchestrator.club.formats.notice import Ending, Notice
from orchestrator.club.formats.versions import is_worse, version_of
from orchestrator.config.run_config import RunConfig
from orchestrator.data.config import NO_CORPUS
from orchestrator.run.participants.founding import founding_signature
from orchestrator.trustees.stored_runs import StoredRuns
from sharding.config import CodecConfig
from sharding.train_config import TrainConfig

MAX_CHOICE = 7
"""With more guests, the host signs only the list of all of them."""


def serving_after(config: RunConfig) -> RunConfig:
    """Return the config that serves the model of a training, apart from the choice of its checkpoint.

    Args:
        config: of the training, with all automatic values filled in.
    """
    # If the codec has replaced some channels during the training, it has to do so for the answers, too.
    kept = kept_channels(ParticipantSections(**ParticipantSections.taken_from(config)))
    channels = [kept.get(layer, 0) for layer in range(max(kept, default=-1) + 1)]
    serve = replace(with_codec(config.serve, config.codec), only=True, while_training=False, published="", versions=[])
    # Serving reads the training's store, but it writes no checkpoint and has no position in any data.
    store = replace(config.checkpoint, url="", resume=config.checkpoint.url, first_sample=0, held_out="")
    return RunConfig(
        run_id=config.run_id,
        model=config.model,
        layout=replace(config.layout, spares=0),
        train=TrainConfig(seq_len=config.train.seq_len),
        codec=CodecConfig("dense"),
        data=replace(config.data, source=NO_CORPUS, mix=[], validation="", packing=False, ordinary=[], replay=""),
        local=config.local,
        mesh=config.mesh,
        serve=replace(serve, kept_channels=channels),
        shares=config.shares,
        checkpoint=store,
    )


def signed_lists(run_id: str, owner: Owner, founders: Sequence[Member]) -> dict[str, str]:
    """Return the founding signature of each list of guests that covers all stages, by `list_name`."""
    guests = founders[1:]
    stages = {one.stage for one in founders}
    sizes = range(len(stages), len(guests) + 1) if len(guests) <= MAX_CHOICE else [len(guests)]
    lists = (one for size in sizes for one in combinations(guests, size) if {guest.stage for guest in one} == stages)
    return {list_name(one): founding_signature(run_id, owner, one) for one in lists}


def list_name(members: Sequence[Member]) -> str:
    """Return what stands for a list of founders in a notice."""
    return " ".join(one.name for one in members)


def ending_of(notice: Notice, runs: StoredRuns, charter: Charter | None = None) -> Ending | None:
    """Return how the training of a notice has ended; None unless the members can serve it now. Raises StoreError.

    Those whom the newest `charter` has removed are left out.
    """
    training = notice.in_training
    if notice.fallback is None or training is None:
        return None
    version = host_standing(StoredState(notice), runs, training.last_commit).versions[-1]
    manifests = (one.manifest for one in catalog(runs.store) if one.manifest is not None)
    own = (one for one in manifests if one.id.timeline >= notice.first_timeline)
    last = next((one for one in own if is_last(one, notice, training.last_commit)), None)
    if not version.is_usable or last is None:
        return None
    writers = {part.writer for stage in last.stages for part in stage.parts}
    guests = [one for one in notice.founders[1:] if not (charter and charter.has_removed(one.peer_id, one.name))]
    lists = (list_name([one for one in guests if ascii_name(one.name) in writers]), list_name(guests))
    chosen = next((one for one in lists if one in notice.fallback.foundings), None)
    if chosen is None:
        return None
    answering = version_of(notice.versions, notice.answering)
    is_held_back = answering is not None and is_worse(version, answering)
    return Ending(version.checkpoint, version.manifest, last.id.timeline + 1, founders=chosen, is_worse=is_held_back)
