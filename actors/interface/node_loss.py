"""Defines the timeouts on which the participants of a Ray cluster and their driver rely when a node is lost."""

from __future__ import annotations

LEASE_S = 10.0
"""A participant takes part in steps only for this long after Ray's head has last counted its node as alive.

A node that Ray has declared dead may only be cut off. After this time it certainly does nothing, so the driver can go
on without it. With less, a busy head pauses the training; with more, a run without a quorum recovers later."""
ASSUMED_NOTICE_S = 30.0
"""The notice period assumed for a warning without a deadline: the default grace period of Kubernetes and Slurm."""
