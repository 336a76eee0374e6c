"""Virtual time: clock, network, nodes and random faults. One seed replays a run exactly."""
