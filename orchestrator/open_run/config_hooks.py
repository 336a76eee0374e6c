"""The defaults and checks of an open run's settings: `layout.reserved_stages` and the section `public`."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from actors.participant.storage.state_dir import DOOR, owner_folder
from actors.run_events.settings import SettingNotApplied
from actors.steps.open_run.settings import has_flowing_rounds, has_holders, may_flow
from actors.steps.shared.setup import StepSections
from actors.transport.connections.address import split_address
from actors.transport.security.identity import Owner
from checkpoint.format.manifest import Manifest
from orchestrator.config.extension import ConfigExtension, RunKind, if_given
from orchestrator.config.job_files import ONLY_A_COPY, check_outside_job
from orchestrator.config.paths import absolute_folder, absolute_url
from orchestrator.config.public import PublicConfig
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.addresses import is_off_this_machine
from orchestrator.telemetry.format.style import ReportStyle
from sharding.local_config import LocalConfig
from sharding.train_config import LostStagePolicy

_OF_THE_PAGE = ("url", "title", "description", "lab", "contact", "data", "license", "reward")
_HOLDERS = 2
"""With two, every open stage outlives its contributors and one founder's machine, and a dispute has a judge."""


class OpenRun(RunKind):
    """A run that strangers may join. See `RunKind` for what each answer means."""

    trusts_members = False
    admits_members = True
    takes_live_sources = False

    def has_equal_founders(self, config: RunConfig) -> bool:
        """Holders have other devices than the founders that compute."""
        return not config.layout.holders

    def as_cpu_claim(self, config: RunConfig, local: LocalConfig, gpus_per_shard: float) -> LocalConfig:
        """For its threads, a holder counts like a participant with several shards."""
        if not config.layout.holders or local.wants_cards:
            return local
        from actors.open_run.holder import holder_shares

        shares = holder_shares(local, config.local, gpus_per_shard)
        return replace(local, data_parallel=shares * local.data_parallel)

    def keeps_id_of(self, saved: Mapping[str, Any]) -> bool:
        """The public line names the run, and has to outlive a resume."""
        return _is_open(saved)

    def is_sealed_unasked(self, saved: Mapping[str, Any] | None) -> bool:
        """An open run that has begun plain stays so, since its machines might lose a key."""
        return saved is None or not _is_open(saved)

    def equip_founder(self, config: RunConfig, owner: Owner, folder: Path, number: int) -> None:
        """Each founder's site may keep a door, which hands out tickets as a delegate."""
        from actors.transport.security.vouchers import Delegate

        if not (folder / DOOR).exists():
            Delegate.create(owner, f"{DOOR}{number}", config.run_id, folder / DOOR, separate=True)


def _is_open(saved: Mapping[str, Any]) -> bool:
    return bool(saved.get("layout", {}).get("reserved_stages"))


class OpenRunSettings(ConfigExtension):
    """See `ConfigExtension` for when each method is called."""

    def run_kind(self, config: RunConfig) -> RunKind | None:
        """Reserving a stage opens the others."""
        return OpenRun() if config.layout.reserved_stages else None

    def lost_without_driver(self, config: RunConfig) -> Iterator[str]:
        """The driver keeps the door, and writes the page."""
        if config.layout.reserved_stages:
            yield "nobody can join with its public line"
        if config.public.page:
            yield "the public page is not updated"

    def defaults(self, config: RunConfig) -> Mapping[str, object]:
        """Strangers come and go, so the run must neither wait for them nor depend on what they hold."""
        if not (config.layout.reserved_stages and config.site.trains) or config.mesh.hosted:
            return {}
        defaults: dict[str, object] = {"layout.holders": _HOLDERS}
        if config.checkpoint.url or config.site.starts_all:
            defaults["train.on_stage_lost"] = LostStagePolicy.ROLLBACK
        # Also with an interval of 1, for which a plan may choose a longer one.
        if may_flow(StepSections(**StepSections.taken_from(config))):
            defaults["averaging.flowing"] = True
        return defaults

    def keeps_run_open(self, manifest: Manifest, written: Collection[str]) -> bool:
        """A run stays open for its owner and its invited sites. Somebody else's checkpoint must not open a port."""
        return "mesh.invitation_dir" in written or _is_own(manifest)

    def check(self, config: RunConfig) -> None:
        """Refuse the section `public` in a closed run, and what an open one cannot do."""
        public = config.public
        if not config.layout.reserved_stages:
            for name, value in vars(public).items():
                if value != getattr(PublicConfig(), name):
                    raise ConfigError(f"public.{name}={value} is for an open run. Set layout.reserved_stages=[-1].")
            return
        _check_reserved_stages(config)
        if config.train.patience:
            raise ConfigError("With train.patience, contributors could end an open run by false losses. Leave it out.")
        for key, address in (("listen", public.listen), *(("doors", door) for door in public.doors)):
            try:
                split_address(address)
            except ValueError as error:
                raise ConfigError(f"public.{key}: {error}.") from None

    def round_notes(self, config: RunConfig) -> Iterator[str]:
        """Say why rounds do not flow although that is asked for."""
        if not config.averaging.flowing:
            return
        if config.averaging.interval == 1:
            yield _without_rounds(config)
        elif not has_flowing_rounds(StepSections(**StepSections.taken_from(config))):
            yield (
                "averaging.flowing has no effect, so rounds wait for their slowest member: it needs the last stage in "
                "layout.reserved_stages, consensus.liars=0, and no preference pairs."
            )

    def check_places(self, config: RunConfig) -> None:
        """The page has the run's history, and the lab edits the list of accounts while the run lasts."""
        check_outside_job("public.page", config.public.page)
        check_outside_job("public.accounts", _list_file(config.public.accounts), ONLY_A_COPY)

    def check_added_sources(self, config: RunConfig, sources: Sequence[str]) -> None:
        """A path would make contributors read their own disks."""
        if not config.layout.reserved_stages:
            return
        for source in sources:
            if not is_off_this_machine(source):
                raise ConfigError(
                    f"data.mix: contributors would look for '{source}' on their own disks. Write it to a bucket with "
                    "`tessera tokenize`, and name that URL."
                )

    def with_absolute_paths(self, config: RunConfig) -> RunConfig:
        """Complete the folder of the page, and the file of accounts."""
        public = replace(config.public, page=absolute_url(config.public.page, "public.page"))
        if file := _list_file(public.accounts):
            public = replace(public, accounts=f"list:{absolute_folder(file, 'public.accounts')}")
        return replace(config, public=public)

    def own_settings(self, config: RunConfig) -> Collection[str]:
        """An open run has holders, gets trustees by itself, and grows in its own way."""
        if not config.layout.reserved_stages:
            return ()
        of_the_run = ["layout.holders", "layout.max_replicas", "checkpoint.trustee_timeout_s"]
        return [*of_the_run, "limits.cards"] if config.mesh.has_ticket else of_the_run

    def unused_settings(self, config: RunConfig) -> Iterator[SettingNotApplied]:
        """Yield the texts of a page that is not written, and a limit of replicas."""
        if not (config.layout.reserved_stages and config.site.trains):
            return
        if not config.public.page:
            yield from if_given(config, "there is no public.page", *(f"public.{name}" for name in _OF_THE_PAGE))
        yield from if_given(config, "this run grows by those who join it", "layout.max_replicas")


def _without_rounds(config: RunConfig) -> str:
    holders = ", and holders compute the optimizer's step on their CPUs" if has_holders(config.layout) else ""
    return (
        "With averaging.interval=1, every step waits for the slowest member"
        f"{holders}. Flowing rounds need averaging.interval=2 or more."
    )


def _check_reserved_stages(config: RunConfig) -> None:
    layout = config.layout
    if wrong := [stage for stage in layout.reserved_stages if not -layout.stages <= stage < layout.stages]:
        raise ConfigError(f"layout.reserved_stages names stage {wrong[0]}, but there are 0 to {layout.stages - 1}.")
    if len(layout.reserved) == layout.stages:
        raise ConfigError("layout.reserved_stages leaves no stage for contributors. Reserve fewer, or use more stages.")
    if config.mesh.hosted:
        raise ConfigError("layout.reserved_stages is for `tessera train`: a club stays closed. Leave it out.")


def _list_file(accounts: str) -> str:
    """Return the file that `public.accounts` names; empty if it names a plug-in, or nothing."""
    kind, _, file = accounts.partition(":")
    return file if kind == "list" else ""


def _is_own(manifest: Manifest) -> bool:
    """Whether this account has the owner's key of a checkpoint's run. That of an open run outlives it."""
    try:
        return (owner_folder(manifest.run) / "owner.key").exists()
    except ValueError:  # the run's id cannot be the name of a folder
        return False


EXTENSION = OpenRunSettings()


def report_style(settings: Mapping[str, Any]) -> ReportStyle | None:
    """Return the style of an open run's report."""
    return ReportStyle(shows_all_settings=True) if _is_open(settings) else None
