"""How a machine takes part: one runner, and a role for each kind of participant.

- `runner.py` locks the folder, waits for the allowed hours, runs the participant, and starts the command again.
- `role.py` is what the runner asks of a role. `ticket_holder.py` is the core's, and the extensions have those of a
  club's members and of a contributor.
- `system.py` and `clock.py` are all that they need of the machine. Simulations hand in their own.

Only founders need `model.pretrained`. In a full fine-tuning, the state that a joiner fetches has
all weights. With LoRA, a joiner also needs its stage's frozen weights. It looks for them first in its own folder, then
in the model's files, and finally asks the replicas.

A ticket names a Hub model by its commit, and never a folder. A guest with a copy sets `model.pretrained=FOLDER`; the
files must have the run's hash.
"""
