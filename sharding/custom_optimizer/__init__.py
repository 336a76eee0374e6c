"""Lets a run train with the user's own `torch.optim.Optimizer`. Only such a run imports it.

`optimizer.py` makes one, and `whole_updates.py` steps it in a shard. `optimizer_trial.py` tries it before the run.
"""

HOOK_MODULES = (
    "sharding.custom_optimizer.optimizer_hooks",
    "sharding.custom_optimizer.optimizer_trial",
    "sharding.custom_optimizer.remarks",
)
