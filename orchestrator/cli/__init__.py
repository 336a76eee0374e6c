"""The `tessera` command.

Imports: actors.interface, actors.limits, actors.steps.consensus, checkpoint, checkpoint.storage,
    orchestrator.cli.joining, orchestrator.config, orchestrator.data.samples, orchestrator.doctor,
    orchestrator.installation, orchestrator.output, orchestrator.planning, orchestrator.run, orchestrator.run.local,
    orchestrator.run.participants, orchestrator.scenarios, orchestrator.telemetry, orchestrator.telemetry.terminal,
    orchestrator.verification.
"""
