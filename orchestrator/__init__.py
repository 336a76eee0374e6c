"""The user's side: command line, config, data, launching, telemetry, simulation."""

import sys

from orchestrator.compat.old_modules import LabImporter, RenamedImporter

sys.meta_path.insert(0, LabImporter())  # first: a leftover __pycache__ would make the old folder a package
sys.meta_path.append(RenamedImporter())
