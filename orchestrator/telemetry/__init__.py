"""Distributes a run's commits, events and status to displays, report files, Ray metrics and wandb."""
