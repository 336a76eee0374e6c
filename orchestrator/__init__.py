"""The user's side: command line, config, data, launching, telemetry, simulation, benchmarks."""
