"""The model: its partition into stages, and the computation of one stage."""

import sys

from sharding.compat import RenamedImporter

sys.meta_path.append(RenamedImporter())
