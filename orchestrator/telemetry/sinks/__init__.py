"""Telemetry outputs: report files, Ray metrics and wandb."""
