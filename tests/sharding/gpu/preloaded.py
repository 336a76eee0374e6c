"""Importing this gives the process a pretended GPU. Only the fork server of `processes.py` does so."""

import gc

gc.disable()

from benchmarks.devices.pretended_gpu import pretend  # noqa: E402
from sharding.engine.process_group import import_deepspeed  # noqa: E402

GPU = pretend()
import_deepspeed("cuda")

import orchestrator.run.doctor.device_trials  # noqa: E402, F401
import tests.sharding.gpu.training  # noqa: E402, F401

gc.freeze()
gc.enable()
