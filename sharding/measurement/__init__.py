"""Measures one shard: seconds by activity, and the speed and memory of its device."""
