"""Telemetry outputs: the report files, the live page, Ray metrics and wandb."""
