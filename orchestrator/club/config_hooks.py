"""The defaults and checks of the settings that only a club has."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from actors.run_events.settings import SettingNotApplied
from actors.transport.connections.address import check_reachable, split_optional_port
from checkpoint.format.manifest import Manifest
from orchestrator.club.formats.tickets import is_of_club
from orchestrator.config.extension import ConfigExtension, RunKind, if_given
from orchestrator.config.fine_tuning import schedule_defaults, tuning_defaults
from orchestrator.config.given import Given
from orchestrator.config.optimizer_checks import check_built_in_schedule
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.validation import typed
from orchestrator.telemetry.format.style import ReportStyle

_OWN_SETTINGS = (
    *("data.share_mb", "shares.data_weight", "limits.disk_gb", "limits.state_dir", "serve.lan"),
    "data.mix[].weight",  # a club makes its own mix
    *("layout.max_model_share", "consensus.check_share"),  # its stages and replicas depend on who comes
    "telemetry.live_page_port",  # its lobby takes a free port itself
    *("layout.spares", "checkpoint.trustee_timeout_s"),  # it gives its own reason
)


class ClubSettings(ConfigExtension):
    """See `ConfigExtension` for when each method is called."""

    def run_kind(self, config: RunConfig) -> RunKind | None:
        """Host and members see the same kind of run."""
        if not config.mesh.hosted:
            return None
        from orchestrator.club.run_kind import ClubRun

        return ClubRun()

    def renewal_advice(self, settings: Mapping[str, Any], issuer: str) -> str:
        """A member keeps her name and her stage, so she needs no new ticket."""
        return f" If you have used it here, {issuer} adds --renew." if is_of_club(settings) else ""

    def with_begun_model(self, config: RunConfig, given: Given) -> RunConfig:
        """A later host gets the club's model whole, but only those other settings that the first host has named."""
        is_successor = config.mesh.hosted and config.site.manages and config.site.trains
        if not is_successor:
            return config
        defaults = tuning_defaults(config, given)
        given = {key: value for key, value in defaults.items() if not key.startswith("model.")} | given
        return typed(schedule_defaults(typed(given), given) | given)

    def check(self, config: RunConfig) -> None:
        """Refuse relays outside a club, and those that its members could not reach, and a club's custom schedule."""
        mesh = config.mesh
        if mesh.hosted:
            check_built_in_schedule(config.optimizer.schedule, "a club")
        if mesh.relay and (mesh.has_ticket or not mesh.hosted):
            raise ConfigError("mesh.relay is only for `tessera host`. Guests find the relay by their tickets.")
        if mesh.relays and not (mesh.hosted or mesh.has_ticket):
            raise ConfigError("mesh.relays is only for the members of a club, which `tessera host` starts.")
        for relay in mesh.relays:
            try:
                check_reachable([split_optional_port(relay)[0]])
            except ValueError as error:
                raise ConfigError(f"mesh.relays: {error}.") from None

    def may_change_validation(self, config: RunConfig) -> bool:
        """Each version of a club has its own validation."""
        return bool(config.checkpoint.keepers or config.checkpoint.club)

    def has_agreed_changes(self, config: RunConfig, manifest: Manifest) -> bool:
        """Labs that go on with another cut have signed their changes, which include those after the checkpoint."""
        rules = config.checkpoint
        return bool(config.layout.majority_cuts and rules.club and rules.resume_manifest == manifest.digest)

    def model_line(self, config: RunConfig, commit: int) -> str:
        """No member's folder has the whole model."""
        if not config.checkpoint.keepers:
            return ""
        by_files = "" if config.serve.after_training else " --request export.request"  # no member stays connected
        export = f"`tessera export {config.run_id} my-model{by_files}` asks its trustees for it"
        return f"The model of step {commit} is sealed on the members' disks. {export}."

    def opens_to_home_network(self, config: RunConfig) -> bool:
        """A member may use her page from other devices."""
        return config.serve.lan

    def goes_on_after_training(self, config: RunConfig) -> bool:
        """A club serves its model."""
        return config.serve.after_training and config.model.can_be_served

    def own_settings(self, config: RunConfig) -> Collection[str]:
        """Return those that mean more, or something else, in a club."""
        return _OWN_SETTINGS if config.mesh.hosted else ()

    def unused_settings(self, config: RunConfig) -> Iterator[SettingNotApplied]:
        """A club takes the members that come, and waits for them."""
        if config.mesh.hosted and config.site.trains:
            yield from if_given(
                config, "only a run that starts all its participants itself starts spares", "layout.spares"
            )
            yield from if_given(config, "a club waits for its trustees without a limit", "checkpoint.trustee_timeout_s")


EXTENSION = ClubSettings()


def report_style(settings: Mapping[str, Any]) -> ReportStyle | None:
    """Return the style of a club's report. A member has one percentage, which also weighs stages and answers."""
    if not settings.get("mesh", {}).get("hosted"):
        return None
    return ReportStyle(announces_page=False, own_work_note="your page shows your credit")


def continues_cut(settings: Mapping[str, Any]) -> bool:
    """Whether labs go on training with another cut. A stored ledger lacks a section that has only defaults."""
    checkpoint = settings.get("checkpoint", {})
    if not (checkpoint.get("keepers") and checkpoint.get("resume_manifest")) or settings.get("serve", {}).get("only"):
        return False
    return bool(settings["layout"].get("majority_cuts"))
