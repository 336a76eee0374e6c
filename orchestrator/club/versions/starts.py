"""Decides with whom a club's run starts: the first one with those who have come, later ones with those who return."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from actors.inference.serving_setup import with_codec
from actors.interface.serve_config import MAX_OTHERS
from actors.membership.view import Member
from actors.nat.tunnel.relay_pass import RelayPass
from checkpoint.catalog import next_timeline
from checkpoint.format.holdings import Holdings
from checkpoint.sealing.admissions import spans_of
from checkpoint.sealing.format.charter import Charter, Seat
from checkpoint.storage.store import Store
from orchestrator.artifacts.seals.sealed_run import announce, invitation_entries
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.lab_seats import labs_plan
from orchestrator.club.folder.settings import as_noticed
from orchestrator.club.formats.charters import with_charter
from orchestrator.club.formats.labs import LabsPlan
from orchestrator.club.formats.notice import Fallback, Notice, run_hash, with_first_version
from orchestrator.club.formats.versions import Phase, VersionState, version_of
from orchestrator.club.life.events import Present
from orchestrator.club.life.goals import Goal
from orchestrator.club.log import changes as log
from orchestrator.club.log.changes import Intention
from orchestrator.club.log.state import ClubState
from orchestrator.club.switching.cuts import can_serve, is_possible, labs_of, why_unserved, with_layout
from orchestrator.club.trustees.choice import hosted_trustees
from orchestrator.club.versions.fallback import serving_after, signed_lists
from orchestrator.club.versions.room import lack_of_room
from orchestrator.config.checks import check
from orchestrator.config.invitation import RunData
from orchestrator.config.run_config import RunConfig
from orchestrator.inference.serving.served_config import served_config
from orchestrator.planning.fitting import choice_sentence
from orchestrator.planning.offers import Shortfall, chosen_cut
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.participants.founding import founding_signature, genesis_of
from orchestrator.run.participants.run_settings import shared_settings_of
from orchestrator.run.participants.site_shares import held_before
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.telemetry.incidents.incident import names
from orchestrator.tickets.guest_store import RESUME, RULES, URL, shared_service, shared_url
from orchestrator.trustees.members import FURTHER_MACHINE
from sharding.plan.layer_shares import LayerShares
from sharding.plan.partition import partition, trained_parameters

OTHERS_BYTES = 256 << 20
"""What a stage spends on versions beside the one that answers."""


@dataclass(frozen=True)
class Gathering:
    """One attempt to start. `present` always begins with the host's own machine. Methods raise ValueError."""

    training: Training
    number: int
    """Of its notices."""
    config: RunConfig
    """Resolved, but without what depends on those who come."""
    given: frozenset[str] = frozenset()
    """The keys of the settings that the user has set. The planner may choose others."""
    goal: Goal | None = None
    """Has the versions. Without one, the notices are those of a first training, or of serving its model."""
    recipe: Mapping[str, Any] = field(default_factory=dict)
    """See `Notice.recipe`."""
    labs: LabsPlan | None = None
    """The plan of an earlier cut, which a later run keeps."""

    def draft(self) -> Notice:
        """Return the notice for those who wait."""
        settings = replace(self.config.checkpoint, trustees=[], threshold=0)  # names of keys mean nothing to others
        return self._notice(replace(self.config, checkpoint=settings))

    def start(self, present: Present, expected: int) -> Notice | Shortfall:
        """Return the notice that founds the run with these machines, or what is missing."""
        if self.config.checkpoint.resumed is None:
            return self.start_training(present, expected)
        return self.start_serving(present)

    def start_training(self, present: Present, expected: int) -> Notice | Shortfall:
        """Cut the stages to the machines, if they cover the model and the `expected` number of people has come."""
        config = self.config
        offers = [one.offer for one in present.values()]
        fixed = config.layout.stages if config.layout.stages > 1 else 0
        config, cut, advice = chosen_cut(config, offers, self.given, stages=fixed)
        if (people := len({one.person for one in offers})) < expected:
            come = f"{people} of the {expected} expected people {'has' if people == 1 else 'have'} come."
            lack = cut if isinstance(cut, Shortfall) else Shortfall(1.0, "")
            return replace(lack, sentence=f"{come} {lack.sentence}".strip())
        if isinstance(cut, Shortfall):
            return cut
        stages = {peer: cut.stages[one.offer.name] for peer, one in present.items() if one.offer.name in cut.stages}
        planned = replace(self, labs=labs_plan(config, offers, cut))
        outcome = planned.start_with_stages(replace(config, layout=cut.layout), present, stages)
        if isinstance(outcome, Shortfall):
            return outcome
        return replace(outcome, chosen=" ".join([outcome.chosen, *advice]).strip())

    def start_with_stages(
        self,
        config: RunConfig,
        present: Present,
        stages: Mapping[str, int],
        layers: Mapping[str, frozenset[int]] | None = None,
    ) -> Notice | Shortfall:
        """Found the first training with the machines that have a stage, by peer id. Their people are its trustees.

        `layers` has all that each machine may ever hold, if that is more than its stage.
        """
        if layers is None:
            model = LayerShares.of(config.model, config.layout)
            layers = {peer: model.layers([stage]) for peer, stage in stages.items()}
        keys: dict[str, str] = {}
        for peer in layers:
            keys.setdefault(present[peer].offer.person, present[peer].trustee)
        if len(set(keys.values())) < 2:
            return Shortfall(1.0, "Its checkpoints need a second person to keep them.")
        settings = hosted_trustees(config.checkpoint, list(dict.fromkeys(keys.values())))
        settings = replace(settings, training=config.run_id, first_timeline=self.number - 1)
        if 2 * len(set(settings.trustees) & set(keys.values())) <= len(settings.trustees) and not config.mesh.labs:
            settings = replace(settings, admission="host")  # trustees outside the club would never see a newcomer
        config = replace(config, checkpoint=settings)
        return self._start(config, present, stages, (self._first_charter(config, present, layers),))

    def _first_charter(self, config: RunConfig, present: Present, layers: Mapping[str, frozenset[int]]) -> Charter:
        settings = config.checkpoint
        offers = {peer: present[peer].offer for peer in layers}
        seats = (Seat(one.name, one.person, peer, spans_of(layers[peer])) for peer, one in offers.items())
        return Charter(
            config.run_id,
            tuple(settings.trustees),
            settings.trustees_needed,
            settings.owner,
            self.training.name,
            self.training.owner().ca_pem.decode(),
            settings.admission,
            tuple(sorted(seats)),
        )

    def start_serving(self, present: Present) -> Notice | Shortfall:
        """Start a run from a checkpoint, to serve it or to train on. The cut stays, since another one spends shares."""
        config = self.config
        charters = self.goal.charters if self.goal else ()
        if self.labs is not None and self.labs.cuts and charters:
            return self._start_with_a_cut(self.labs, present, charters)
        model = LayerShares.of(config.model, config.layout)
        if charters:  # who admits newcomers decides whether a seat counts as held
            config = replace(config, checkpoint=with_charter(config.checkpoint, charters))
        held = Holdings(held_before(config))
        if charters:
            present = {peer: one for peer, one in present.items() if not charters[-1].has_removed(peer, one.offer.name)}
            for seat in (*charters[-1].seats, *charters[-1].removed):  # the log counts a seat that was never taken, too
                is_taken = seat.layers <= held.of(seat.key)
                held.add(seat.key, seat.person, seat.layers)
                if not (is_taken or model.allows(held.of(seat.key, seat.person))):  # a run has given her other layers
                    present.pop(seat.key, None)
        stages = earlier_stages(model, config.layout.stages, held, present)
        if empty := [str(one) for one in range(config.layout.stages) if one not in stages.values()]:
            invited = {
                name for name in self.training.invited() if not any(x.has_removed("", name) for x in charters[-1:])
            }
            absent = sorted(invited - {one.offer.name for one in present.values()})
            what = "The next version" if config.site.trains else "The model is trained. Serving it"
            who = f" Still to come: {names(absent)}." if absent else ""
            sentence = f"{what} needs a machine for stage {names(empty)}.{who}"
            return Shortfall(model.share(model.layers(stages.values())), sentence)
        return self._start_again(config, present, stages, charters)

    def _start_with_a_cut(self, labs: LabsPlan, present: Present, charters: tuple[Charter, ...]) -> Notice | Shortfall:
        """Begin with the first approved cut that has the host, and whose labs have all come."""
        if not self.config.site.trains and (reason := why_unserved(labs, self.training.name)):
            return Shortfall(0.0, reason)
        own = (cut for cut in labs.cuts if self.training.name in labs_of(cut) and is_possible(cut, charters[-1]))
        cuts = [cut for cut in own if self.config.site.trains or can_serve(cut)]
        come = {one.offer.name: one for peer, one in present.items() if charters[-1].seat(peer) is not None}
        cut = next((cut for cut in cuts if labs_of(cut) <= come.keys()), None)
        if cut is None:
            absent = sorted({lab for cut in cuts for lab in labs_of(cut)} - come.keys())
            who = f" Still to come: {names(absent)}." if absent else ""
            return Shortfall(0.0, f"No approved cut has only the labs that have come.{who}")
        applications = {founder: come[FURTHER_MACHINE.sub("", founder.name)] for founder in cut.founders}
        seats = {founder.peer_id: one.named(founder.name, one.offer.person) for founder, one in applications.items()}
        stages = {founder.peer_id: founder.stage for founder in cut.founders}
        config = replace(with_layout(self.config, cut), checkpoint=with_charter(self.config.checkpoint, charters))
        if config.serve.published:  # a stage can answer with an earlier version only in that one's cut
            config = replace(config, serve=replace(config.serve, published="", while_training=False))
        return replace(self, labs=replace(labs, seats=cut.seats))._start_again(config, seats, stages, charters)

    def _start_again(
        self, config: RunConfig, present: Present, stages: Mapping[str, int], charters: tuple[Charter, ...]
    ) -> Notice | Shortfall:
        if config.site.trains and (lack := lack_of_room(config, {one: present[one] for one in stages})):
            return lack
        trustees = {present[peer].trustee for peer in stages} & set(config.checkpoint.trustees)
        if config.serve.only and len(trustees) >= config.checkpoint.trustees_needed:
            # They can open the checkpoint again each morning, so nothing unsealed has to stay on a disk.
            config = replace(config, train=replace(config.train, local_snapshot_interval=0))
        lowest = self.goal.first_timeline if self.goal else 0
        timeline = max(config.checkpoint.first_timeline, lowest, *(one.timeline + 1 for one in present.values()))
        config = replace(config, checkpoint=replace(config.checkpoint, first_timeline=timeline))
        return self._start(config, present, stages, charters)

    def _start(
        self, config: RunConfig, present: Present, stages: Mapping[str, int], charters: tuple[Charter, ...]
    ) -> Notice:
        if charters:
            config = replace(config, checkpoint=with_charter(config.checkpoint, charters))
        if self.goal is not None:
            config = replace(config, serve=replace(config.serve, versions=_choosable(config, self.goal)))
        check(config)
        owner = self.training.owner()
        founders = [Member(peer, one.offer.name, stages[peer], "") for peer, one in present.items() if peer in stages]
        signature = founding_signature(config.run_id, owner, founders)
        announce(config, genesis_of(config, founders, owner.ca_pem, signature))  # guests look for it in a bucket
        sealed = invitation_entries(config, owner.ca_pem)
        notice = replace(self._notice(config), charters=charters)
        lists = (
            signed_lists(config.run_id, owner, founders) if config.site.trains and config.model.can_be_served else {}
        )
        if lists:
            notice = replace(notice, fallback=Fallback(self._notice(serving_after(config)).settings, lists))
        return founded(notice, founders, signature, sealed, config.total_steps)

    def _notice(self, config: RunConfig) -> Notice:
        store = config.checkpoint
        settings = shared_settings_of(config)
        if store.is_sealed:
            settings |= {f"checkpoint.{name}": getattr(store, name) for name in RULES}
        if store.is_sealed and not store.keepers:
            settings |= {key: shared_url(url) for key, url in ((URL, store.url), (RESUME, store.resume)) if url}
        data = RunData.of(config)
        notice = Notice(
            config.run_id,
            self.number,
            self.training.name,
            settings,
            data,
            in_bf16=config.local.dtype in ("auto", "bf16", "fp8"),
            recomputes=config.local.recomputes,
            chosen=choice_sentence(self.config, config),
            s3=shared_service(settings),
            contacts=self.training.meeting_places,
            relays=self.training.relays,
            chat_tokens=self.config.serve.chat_tokens,
            relay_pass=str(RelayPass.of(self.training.identity())),
            recipe=dict(self.recipe),
            labs=self.labs,
        )
        if self.goal is None:
            return with_first_version(notice)
        goal = self.goal
        if goal.charters:
            notice = replace(
                notice, version=2, club=goal.charters[0].digest, charter=goal.charters[-1].digest, entry=goal.entry
            )
        return replace(
            notice, versions=goal.versions, answering=goal.answering, report=goal.report, charters=goal.charters
        )


def _choosable(config: RunConfig, goal: Goal) -> list[str]:
    """Return `serve.versions`: the one that answers, and the newest others, as far as they take little memory."""
    usable = [one for one in goal.versions if one.is_usable]
    if len(usable) < 2 or not (config.serve.only or config.serve.published):
        return []
    stages = partition(config.model, config.layout.stages, config.layout.layers_per_stage)
    each = 4 * max(trained_parameters(config.model, one) for one in stages)
    usable.sort(key=lambda one: (one.number != goal.answering, -one.number))
    return [f"{x.number}:{x.checkpoint}/{x.manifest}" for x in usable[: 1 + min(MAX_OTHERS, OTHERS_BYTES // each)]]


def earlier_stages(model: LayerShares, count: int, held: Holdings, present: Present) -> dict[str, int]:
    """Give each machine a stage that it has held. A stage that none has goes to one whose person's share allows it.

    Args:
        model: with the club's layout.
        count: of its stages.
        held: what each key and each person has held. The stages that are given out are added.
        present: the machines.
    """
    every = range(count)
    known = {peer: [one for one in every if model.layers([one]) <= held.of(peer)] for peer in present}
    stages: dict[str, int] = {}
    for peer in sorted(present, key=lambda peer: len(known[peer]) or count + 1):
        person = present[peer].offer.person
        taken = list(stages.values())
        free = [one for one in every if one not in taken and model.allows(held.of(person) | model.layers([one]))]
        # A person's new machine takes the layers of her lost one, and so spends no more of her share.
        own = [one for one in free if model.layers([one]) <= held.of(person)]
        if choices := known[peer] or own or free:
            stages[peer] = min(choices, key=taken.count)
            held.add(peer, person, model.layers([stages[peer]]))
    return stages


def founded(
    draft: Notice, founders: Sequence[Member], signature: str, sealed: dict[str, Any] | None, last_commit: int = 0
) -> Notice:
    """Return the notice that starts a run, from one that has the run's final settings."""
    phase = Phase.SERVING if draft.serves else Phase.TRAINING
    notice = replace(draft, founders=tuple(founders), founding=signature, sealed=sealed, phase=phase, missing="")
    if (version := notice.in_training) is None:
        return notice
    version = replace(version, run=run_hash(notice), first_timeline=notice.first_timeline, last_commit=last_commit)
    return replace(notice, versions=(*notice.versions[:-1], version))


def next_run(state: ClubState, notice: Notice, signed: bytes, attempt: int = 0) -> Intention:
    """Return the host's intention to end what has ended since a state, and to begin the run of a notice."""
    known = set(state.versions)
    closed = (one.without_contributions for one in notice.versions if one.state is not VersionState.TRAINING)
    ends = [log.EndRun(one) for one in closed if one not in known]
    training = notice.in_training
    learns = tuple((one.code, one.tokens) for one in training.sources if one.code) if training else ()
    begin = log.BeginRun(signed.decode(), learns, attempt)
    return Intention((*ends, log.AnswerWith(notice.answering), begin), after=state.entry)


def later_serving_config(config: RunConfig, notice: Notice, goal: Goal) -> RunConfig:
    """Return the resolved config that serves the version of a goal, given the host's own. Raises ValueError."""
    version = version_of(goal.versions, goal.answering)
    assert version is not None
    noticed = as_noticed(config, notice)
    served = serving_config(replace(config, model=noticed.model, local=noticed.local), 0, version.checkpoint)
    return replace(served, checkpoint=replace(served.checkpoint, owner=noticed.checkpoint.owner))


def serving_config(trained: RunConfig, number: int, checkpoint: str = "") -> RunConfig:
    """Return the resolved config that serves a checkpoint of a training, by default its last. Raises ValueError.

    Its timeline is above all earlier ones, by which the participants know that their votes are of another run.
    """
    url = trained.checkpoint.url
    served = served_config(
        f"{url}/{checkpoint}" if checkpoint else url, base=trained.model.pretrained if trained.model.lora_rank else ""
    )
    serve = replace(trained.serve, only=True, while_training=False, kept_channels=served.serve.kept_channels)
    served = replace(
        served, run_id=trained.run_id, mesh=trained.mesh, serve=with_codec(serve, trained.codec), shares=trained.shares
    )
    served = replace(served, local=replace(served.local, dtype=trained.local.dtype))
    chosen = resolve_checkpoint(resolve_data(replace(served, mesh=replace(served.mesh, hosted=False)))).checkpoint
    timeline = next_timeline(Store.open(url)) + number
    return resolve_data(
        replace(served, checkpoint=replace(chosen, keepers=trained.checkpoint.keepers, first_timeline=timeline))
    )
