"""Layouts of a run: what stages cost, who serves them, how long a step takes, and the search for the best.

The planner tries numbers of stages, replicas and microbatches that keep the config's tokens per step, and that `tessera
train` accepts for that many members. Participants and layers are placed so that the slowest stage is fastest, within
memory and `layout.max_model_share`. Machines with slow links or devices are also left out, class by class. Participants
that are left over join the slowest stage, and `train.max_in_flight` is doubled where that helps. An open run has at
most as many stages as the lab has machines.

If a chat would get fewer than 5 tokens per second with a type of frozen weights, that type has to be faster by the root
of the shortfall, too. Three machines never get wider weights if two of them would be faster with narrower ones.
"""
