"""Virtual time: clock, network, nodes and random faults. One seed replays a run exactly."""

from checkpoint.compat.moved import install

install()
