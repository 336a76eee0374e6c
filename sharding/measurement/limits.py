"""The former place of `sharding.limits`."""

from sharding.limits import allowed_cores as allowed_cores
from sharding.limits import available_memory as available_memory
from sharding.limits import total_memory as total_memory
from sharding.limits import usable_cores as usable_cores
