"""Keeps the modules and names importable that earlier releases gave to users, with a warning.

The table is here because `checkpoint` imports no other package of the project.
"""

from __future__ import annotations

import importlib
import sys
import warnings
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any

MODULES = {
    "actors.membership.state.unproven": "actors.membership.statement_handler",
    "actors.transport.overlay.envelopes": "actors.transport.aside_router",
    "checkpoint.catalogue": "checkpoint.catalog",
    "checkpoint.errors": "checkpoint.format.errors",
    "checkpoint.format.dcp_metadata": "checkpoint.commit",
    "checkpoint.manifest": "checkpoint.format.manifest",
    "checkpoint.names": "checkpoint.format.names",
    "checkpoint.parts": "checkpoint.write_part",
    "checkpoint.receipts": "checkpoint.format.receipts",
    "checkpoint.slices": "checkpoint.format.slices",
    "checkpoint.store": "checkpoint.storage.store",
    "checkpoint.writer": "checkpoint.part_writer",
    "orchestrator.cli.joining.background": "orchestrator.run.joining.background",
    "orchestrator.cli.joining.packages": "orchestrator.run.joining.packages",
    "orchestrator.cli.joining.join_lock": "orchestrator.run.local.join_lock",
    "orchestrator.cli.reference": "orchestrator.run.reference.command",
    "orchestrator.club.folder.clock": "orchestrator.run.joining.clock",
    "orchestrator.telemetry.ledger.chain": "orchestrator.artifacts.verification.proven_run",
    "orchestrator.planning.layouts.configured": "orchestrator.planning.run_plan",
    "orchestrator.planning.layouts.large_models": "orchestrator.planning.compat.large_models",
    "orchestrator.planning.layouts.loss_table": "orchestrator.planning.compat.loss_table",
    "orchestrator.run.checkpoints.changed_settings": "orchestrator.artifacts.saved.changed_settings",
    "orchestrator.run.checkpoints.format_1": "orchestrator.artifacts.saved.format_1",
    "orchestrator.run.checkpoints.pretrained_folders": "orchestrator.artifacts.saved.pretrained_folders",
    "orchestrator.run.checkpoints.saved_tokenizer": "orchestrator.artifacts.saved.saved_tokenizer",
    "tests.worlds.elastic_seeds": "tests.worlds.elastic.seeds",
    "tests.worlds.membership_seeds": "tests.worlds.membership.seeds",
    "tests.worlds.step_seeds": "tests.worlds.steps.seeds",
    "orchestrator.telemetry.format.files": "orchestrator.environment.output.files",
    "orchestrator.telemetry.format.ranges": "orchestrator.environment.output.ranges",
}
"""Old module -> the module that has its names. Those of `orchestrator` also run with `python -m`."""
MERGED = {
    "actors.limits.allowance": "watch",
    "actors.membership.failure_detector": "partition_detector",
    "actors.membership.state.context": "awareness",
    "actors.messaging.receiver": "gossip_receiver",
    "actors.participant.event_log": "recent_records",
    "actors.run_events.participant": "processors",
    "actors.shards.memory_fit": "free_memory",
    "actors.shards.profiler": "timeline_recorder",
    "actors.shards.ray_group": "shard_room",
    "actors.steps.dispatcher": "reorder_buffer",
    "actors.steps.planning.signed_averages": "disputed_averages",
    "actors.steps.state_transfer.chunk_fetch": "transfers",
    "actors.steps.view_change.rollback": "disputed_parameters",
    "actors.transport.connections.acceptor": "handshake_limits",
    "actors.transport.gossip.access_link": "dial_back outside_host speed_test",
    "actors.transport.link_table": "open_connections",
    "actors.transport.links.busy_time": "byte_counter",
    "actors.transport.links.link": "delayed_ack rate",
    "actors.transport.links.outbox": "backpressure",
    "actors.transport.memory.memory_transport": "memory_hub memory_gossip",
    "actors.transport.relay.forwarding": "budget",
    "actors.transport.relay.relayed": "choice",
    "actors.transport.security.vouchers": "delegate renewal",
    "actors.transport.tcp": "notifications",
    "checkpoint.catalog": "completeness",
    "checkpoint.reader": "read_ahead",
    "orchestrator.cli.joining.owner": "delegate renew revoke",
    "orchestrator.cli.stop": "leave",
    "orchestrator.run.doctor.machine": "network software",
    "orchestrator.run.doctor.path": "speed",
    "orchestrator.run.doctor.reachability": "participants",
    "orchestrator.environment.output.stream": "characters",
    "orchestrator.planning.layouts.forecasts": "estimates",
    "orchestrator.planning.machines.participants_file": "gpus",
    "orchestrator.planning.plan_text": "timeline",
    "orchestrator.planning.run_plan": "setting_changes",
    "orchestrator.planning.steps.planned_step": "routes",
    "orchestrator.run.cluster.machines": "reservation",
    "orchestrator.run.participants.launcher": "answers",
    "orchestrator.testing.faults": "scheduled_faults",
    "tests.worlds.lies.liar": "mutation double_voter",
    "tests.worlds.membership.world": "message_sizes fault_injector",
    "orchestrator.testing.runtime.invariants": "liveness",
    "orchestrator.testing.runtime.world": "simulated_links",
    "orchestrator.testing.steps.invariants": "liveness",
    "orchestrator.testing.steps.stores": "disks checkpoint_store",
    "orchestrator.telemetry.incidents.arrivals": "start",
    "orchestrator.telemetry.incidents.log": "notices pauses",
    "orchestrator.telemetry.incidents.run_history": "step_times",
    "orchestrator.telemetry.page.charts": "scale",
    "orchestrator.telemetry.page.timeline": "step_timeline time_bars",
    "orchestrator.telemetry.report.report": "participant_timelines",
    "orchestrator.telemetry.report.step_series": "step_table",
    "orchestrator.telemetry.terminal.mesh_map": "time_table",
    "orchestrator.telemetry.terminal.progress": "lines live",
    "sharding.codecs.coefficients.quantizers": "bit_allocation planes level_tables matrix_quantizer rotated_quantizer",
    "sharding.engine.process_group": "without_compiler",
}
"""Module -> its former neighbours, whose names it has now."""
MODULES |= {f"{new.rpartition('.')[0]}.{old}": new for new, olds in MERGED.items() for old in olds.split()}
STEPS = {
    "averaging.flow_round": "rounds.flowing.part_rules",
    "averaging.replica_round": "rounds.replica_round",
    "flow": "rounds.flowing",
    "flow.holder_rates": "rounds.flowing.holder_rates",
    "flow.ledger": "rounds.flowing.ledger",
    "flow.memory": "rounds.flowing.memory",
    "flow.messages": "pipeline.messages",
    "flow.pace": "rounds.flowing.pace",
    "flow.route_losses": "rounds.flowing.route_losses",
    "flow.speed": "rounds.flowing.speed",
    "flow.standings": "rounds.flowing.standings",
    "flow.trace": "rounds.flowing.trace",
    "flow.worker": "rounds.flowing.work",
    "leadership.average_phase": "rounds.shared.average_phase",
    "leadership.cut_orders": "rounds.shared.cut_orders",
    "leadership.flow_phases": "rounds.flowing.phases",
    "leadership.leader_broadcast": "rounds.shared.led_slot",
    "leadership.leader_phase": "rounds.shared.leader_phase",
    "leadership.led_slot": "rounds.shared.led_slot",
    "leadership.switch_offs": "rounds.shared.switch_offs",
    "leadership.vote_phase": "rounds.shared.leader_phase",
    "leadership.work_phase": "rounds.shared.work_phase",
    "pipeline.stage_worker": "rounds.stage_worker",
    "planning.averaging_rounds": "rounds.shared.averages",
    "planning.flow_averages": "rounds.flowing.averages",
    "planning.flow_planner": "rounds.flowing.planner",
    "planning.merged_plan": "rounds.exact.merged_plan",
    "planning.planner": "rounds.exact.planner",
}
"""Module of `actors.steps` in version 0.8.0 -> the one that has most of its names."""
MODULES |= {f"actors.steps.{old}": f"actors.steps.{new}" for old, new in STEPS.items()}
HOSTING = {
    "folder.club_folder": "membership",
    "folder.host_record": "training",
    "folder.settings": "settings",
    "folder.start": "member",
    "folder.stored_state": "standing",
    "folder.version_results": "version_results",
    "formats.charters": "charters",
    "formats.notice": "notice",
    "formats.versions": "phase",
    "life.driver": "life_driver",
    "life.events": "life_events",
    "life.goals": "goals",
    "life.guest_life": "guest_life",
    "life.host_life": "host_life",
    **{f"network.{name}": name for name in ("asking", "lobby", "port")},
    **{f"people.{name}": name for name in ("consents", "governance", "leaving")},
    "succession": "take_over",
    **{f"versions.{name}": name for name in ("contributions", "fallback", "feedback", "file_check", "next_version")},
    **{f"versions.{name}": name for name in ("shared_text", "starts", "version_data", "version_sources")},
}
"""Module of `orchestrator.club` -> its name in version 0.6.0, which had no subfolders."""
MODULES |= {f"orchestrator.club.{old}": f"orchestrator.club.{new}" for new, old in HOSTING.items()}
RUN = {
    "control": "owner_orders run_connection setting_orders",
    "ending": "errors interrupts stopping",
    "features": "averaging_advice evaluations missed_records",
    "monitoring": "driver_faults monitor scheduled_churn",
    "preparation": "data_sizes data_summary new_tokens pretrained_start resolve round_notes",
}
"""Folder of `orchestrator.run` -> its modules that version 0.7.0 had beside the driver."""
MODULES |= {f"orchestrator.run.{name}": f"orchestrator.run.{new}.{name}" for new in RUN for name in RUN[new].split()}
MODULES |= {
    "orchestrator.run.commit_order": "orchestrator.run.monitoring.monitor",
    "orchestrator.run.local_steps_reference": "orchestrator.run.reference.local_steps",
    "orchestrator.run.reference": "orchestrator.run.reference.training",
    "orchestrator.run.reference_driver": "orchestrator.run.reference.command",
    "orchestrator.run.round_routes": "orchestrator.run.reference.routes",
}
NAMES = {
    "actors.run_events.storage.AcceptorStateStale": "actors.run_events.storage.AcceptorStateNotSaved",
    "actors.transport.memory.memory_hub.MemoryPeer": "actors.transport.memory.memory_transport.MemoryTransport",
    "checkpoint.catalogue.Found": "checkpoint.catalog.CatalogEntry",
    "checkpoint.catalogue.State": "checkpoint.catalog.CheckpointState",
    "checkpoint.catalogue.catalogue": "checkpoint.catalog.catalog",
    "checkpoint.catalogue.next_history": "checkpoint.catalog.next_timeline",
    "checkpoint.commit.seal_stage": "checkpoint.commit.finalize_stage",
    "checkpoint.slices.Slice": "checkpoint.format.slices.TensorSlice",
    "checkpoint.slices.gap": "checkpoint.format.slices.coverage_error",
    "orchestrator.cli.arguments.ADDRESS_HELP": "orchestrator.cli.declaring.ADDRESS_HELP",
    "orchestrator.planning.layouts.search.MAX_MICROBATCHES": "orchestrator.planning.layouts.ranking.MAX_MICROBATCHES",
    "orchestrator.planning.layouts.search.REFINEMENTS": "orchestrator.planning.layouts.candidates.REFINEMENTS",
    "orchestrator.cli.arguments.LAN_HELP": "orchestrator.cli.declaring.LAN_HELP",
    "orchestrator.cli.arguments.OWNER_HELP": "orchestrator.cli.declaring.OWNER_HELP",
    "orchestrator.cli.arguments.RUN_HELP": "orchestrator.cli.declaring.RUN_HELP",
    "orchestrator.cli.arguments.Subcommands": "orchestrator.cli.declaring.Subcommands",
    "orchestrator.cli.config_commands.run_config_command": "orchestrator.cli.main.run_command",
    "orchestrator.cli.joining.command.run_joining_command": "orchestrator.cli.main.run_command",
    "orchestrator.config.ConfigError": "orchestrator.config.run_config.ConfigError",
    "orchestrator.config.RunConfig": "orchestrator.config.run_config.RunConfig",
    "orchestrator.config.as_dict": "orchestrator.config.loading.as_dict",
    "orchestrator.config.as_yaml": "orchestrator.config.loading.as_yaml",
    "orchestrator.config.load": "orchestrator.config.loading.load",
    "orchestrator.data.corpus.rows.begins_with_row": "orchestrator.data.corpus.json_rows.begins_with_row",
    "orchestrator.data.corpus.rows.read_csv": "orchestrator.data.corpus.tables.read_csv",
    "orchestrator.data.corpus.rows.read_json": "orchestrator.data.corpus.json_rows.read_json",
    "orchestrator.data.corpus.rows.read_parquet": "orchestrator.data.corpus.parquet.read_parquet",
    "orchestrator.club.duties.log": "orchestrator.club.life.driver.log",
    "orchestrator.club.goals.Wish": "orchestrator.club.life.goals.HostRequest",
    "orchestrator.club.host.SucceededError": "orchestrator.club.host_site.SucceededError",
    "orchestrator.club.host.loaded_for_host": "orchestrator.club.host_config.loaded_for_host",
    "orchestrator.club.membership.Membership": "orchestrator.club.folder.club_folder.ClubFolder",
    "orchestrator.club.standing.Standing": "orchestrator.club.folder.stored_state.StoredState",
    "orchestrator.club.member_page.answering.SHOW_S": "orchestrator.club.member_page.streaming.SHOW_S",
    "orchestrator.club.member_page.answering.answer_states": "orchestrator.club.member_page.streaming.answer_states",
    "orchestrator.telemetry.report.report.validates_only": "orchestrator.telemetry.report.totals.validates_only",
}
"""Old name -> new name, where `MODULES` does not say it."""
SAVER_PARTS = {
    "checkpoint_writers": "COLLECTORS MAX_NAMED",
    "last_save": "LAST_SAVE_BYTES_PER_S LAST_SAVE_TIMEOUTS SLOWEST_WRITER UPLINK_FACTOR",
    "part_writing": "REWRITE_S",
}
"""Module of `actors.steps.durability` -> its names that `checkpoint_saver` had."""
NAMES |= {
    f"actors.steps.durability.checkpoint_saver.{name}": f"actors.steps.durability.{new}.{name}"
    for new, names in SAVER_PARTS.items()
    for name in names.split()
}
LIFE = {
    "driver.SimulatedDriver": "retired",
    "driver.Watcher": "retired",
    **{f"seams.{name}": "retired" for name in ("GUEST", "HOST", "HOSTING")},
    **{f"seams.{name}": "system" for name in ("MemoryLobby", "StartsAgain")},
}
"""A name below `tests.worlds.life` -> the module there that has it now."""
NAMES |= {f"tests.worlds.life.{old}": f"tests.worlds.life.{new}.{old.partition('.')[2]}" for old, new in LIFE.items()}
JOINING = {
    "cli.joining.former_contributor": "Contributor END_S",
    "joining.contributor": "MAX_FAILURES NEWS_S STEADY_S",
    "joining.door_queue": "LOW_RATES MAX_SILENCE_S MEASUREMENTS RETRY_S",
}
"""Module of `orchestrator` -> its names that `orchestrator.cli.joining.contributor` had."""
NAMES |= {
    f"orchestrator.cli.joining.contributor.{name}": f"orchestrator.{new}.{name}"
    for new, names in JOINING.items()
    for name in names.split()
}
NAMES |= {
    f"orchestrator.club.life.driver.{name}": f"orchestrator.run.joining.clock.{name}"
    for name in ("Given", "JOIN_S", "logging_failures")
}
NAMES |= {
    f"orchestrator.run.driver.{name}": f"orchestrator.run.site_ending.{name}" for name in ("CLEAN_UP_S", "STOP_REASON")
}
NAMES |= {
    f"orchestrator.planning.machines.participants_file.{name}_SHARE": (
        f"orchestrator.planning.machines.known_cards.{name}_SHARE"
    )
    for name in ("TRAINING", "GEFORCE", "PRODUCT", "GEFORCE_PRODUCT", "FP32_PRODUCT", "MEMORY")
}
NAMES["orchestrator.planning.traffic_settings.RATIO_EXCESS"] = "orchestrator.planning.compat.loss_table.RATIO_EXCESS"
NAMES["benchmarks.devices.tasks.STEPS"] = "benchmarks.devices.engine_driver.STEPS"
ROUNDS = {
    "averaging.flow_round.FlowingRound": "compat.rounds",
    "flow.standings.RECOVERED_UPLINK": "compat.rounds",
    "flow.worker.FlowWorker": "compat.rounds",
    "leadership.average_phase.AveragePhase": "steps.rounds.exact.phases",
    "leadership.led_slot.LedSlot": "compat.rounds",
    "leadership.work_phase.LAST_SAVE_TIMEOUTS": "steps.durability.last_save",
    "leadership.work_phase.WorkPhase": "steps.rounds.exact.phases",
    "pipeline.stage_worker.InnerSteps": "steps.rounds.exact.work",
    "pipeline.stage_worker.PROBE_GROWTH": "steps.rounds.shared.work",
    "pipeline.stage_worker.SPEED_CHANGE": "steps.rounds.exact.work",
    "planning.averaging_rounds.AveragingRounds": "steps.rounds.exact.averages",
    "planning.flow_averages.FlowAverages": "compat.rounds",
    "planning.flow_planner.FlowPlanner": "compat.rounds",
    "planning.merged_plan.merge_plans": "compat.rounds",
    "planning.planner.VALIDATED_LEVEL": "steps.rounds.shared.planner",
}
"""A name below `actors.steps` -> the module of `actors` that has it now."""
NAMES |= {f"actors.steps.{old}": f"actors.{new}.{old.rpartition('.')[2]}" for old, new in ROUNDS.items()}
FAULTS = {
    "Cause": "steps.core.fault_kinds.Fault",
    "FIRST_ROUNDS_OUT": "compat.rounds.FIRST_ROUNDS_OUT",
    "FORGIVEN_AFTER": "steps.core.fault_record.REMEMBERED_ROUNDS",
    "MAX_LEAD": "steps.core.claim_memory.MAX_LEAD",
    "MAX_ROUNDS_OUT": "steps.core.fault_record.LONGEST_HOLD",
}
"""A former name of the module `standings` -> its place below `actors`."""
for module in ("actors.steps.flow.standings", "actors.steps.rounds.flowing.standings"):
    NAMES |= {f"{module}.{old}": f"actors.{new}" for old, new in FAULTS.items()}
NAMES |= {
    "actors.steps.member.glitches.FIRST_SUSPENSION": "actors.steps.core.fault_kinds.FIRST_SUSPENSION",
    "actors.steps.member.glitches.LONGEST_SUSPENSION": "actors.steps.core.fault_record.LONGEST_SUSPENSION",
}
RETIRED = {
    "actors.inference.accounting.messages": "VocabularyPart",
    "actors.steps.consensus.transfer_messages": "RosterPage RosterRequest",
    "actors.steps.state_transfer.messages": "WeightsChunk WeightsChunkRequest",
}
"""Module -> its messages that are not sent any more."""
NAMES |= {f"{old}.{name}": f"actors.steps.schema.retired.{name}" for old in RETIRED for name in RETIRED[old].split()}


def warn(old: str, new: str, stacklevel: int = 3) -> None:
    """Tell the caller of the calling function that a name has changed."""
    warnings.warn(f"{old} is now {new}.", FutureWarning, stacklevel=stacklevel)


def deprecated(name: str) -> None:
    """Tell the caller of the calling function that only programs of earlier releases use it."""
    warnings.warn(f"{name} is deprecated.", FutureWarning, stacklevel=3)


def moved_name(module: str, name: str) -> Any:
    """Return what a module had under this name; for its `__getattr__`. Raises AttributeError."""
    if name == "__all__":
        return _all_names(module)
    old = f"{module}.{name}"
    new = NAMES.get(old, f"{MODULES[module]}.{name}" if module in MODULES and not name.startswith("__") else "")
    if not new:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    new_module, _, new_name = new.rpartition(".")
    found = getattr(importlib.import_module(new_module), new_name)
    warn(old, new, stacklevel=4)
    return found


def _all_names(module: str) -> list[str]:
    """Return what `from module import *` gives: the names that are there now, and those that have moved away."""
    present = vars(importlib.import_module(MODULES.get(module, module)))
    moved = [name for place, _, name in (old.rpartition(".") for old in NAMES) if place == module]
    return [*(name for name in present if not name.startswith("_")), *moved]


class Importer:
    """Finds and loads the old modules, after all real ones."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in MODULES:
            return None
        is_package = any(old.startswith(f"{name}.") for old in MODULES)
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = lambda name: moved_name(module.__name__, name)

    def get_code(self, name: str) -> CodeType:
        """Return what `python -m` runs."""
        warn(name, MODULES[name], stacklevel=2)
        return compile(f"import sys, {MODULES[name]} as moved; sys.exit(moved.main())", name, "exec")


def install() -> None:
    """Let Python find the old modules."""
    if not any(isinstance(finder, Importer) for finder in sys.meta_path):
        sys.meta_path.append(Importer())
