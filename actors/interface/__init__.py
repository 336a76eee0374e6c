"""What participants and the orchestrator share: specs, status, fault schedules, report sinks."""
