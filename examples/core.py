"""Tessera's whole idea in plain PyTorch, in one process and without a network. Run it with `python core.py`.

A model is cut into stages, and each stage has replicas. One replica dies in the middle of a step, and no loss changes.
Each comment names the module that does its part for real.
"""

import copy

import torch
from torch import nn


class Replica:
    """One participant, which holds one stage and nothing else: sharding/engine/engine.py."""

    def __init__(self, stage, lr):
        self.stage = copy.deepcopy(stage)
        self.optimizer = torch.optim.AdamW(self.stage.parameters(), lr, betas=(0.9, 0.95), weight_decay=0.0)
        self.counted = set()  # the microbatches whose gradients are in this replica's sum


def send_through(route, index, tokens, weight, repeated):
    """Pass one microbatch along its route, and its gradient back: actors/steps/rounds/stage_worker.py."""
    inputs, outputs = [tokens[:, :-1]], []
    for replica in route:
        outputs.append(replica.stage(inputs[-1]))
        inputs.append(outputs[-1].detach().requires_grad_())  # only values cross a link: sharding/codecs/
    loss = nn.functional.cross_entropy(inputs[-1].flatten(0, 1), tokens[:, 1:].flatten())
    (weight * loss).backward()  # its share of the step's tokens, whoever computes it: actors/shards/shard.py
    for stage, replica in reversed(list(enumerate(route))):
        # A stage that has counted the microbatch before only passes its gradient on.
        parameters = [] if stage in repeated else list(replica.stage.parameters())
        if wanted := parameters + ([inputs[stage]] if stage else []):
            outputs[stage].backward(inputs[stage + 1].grad, inputs=wanted)
        if parameters:
            replica.counted.add(index)
    return loss.item()


def train_step(mesh, microbatches, dying=None):
    """Do one step, as its leader directs it: actors/steps/member/leader.py. `mesh` has each stage's replicas."""
    losses = {}
    waiting = list(range(len(microbatches)))
    while waiting:
        index = waiting.pop(0)
        # A real route prefers fast replicas: actors/steps/shared/route_choice.py.
        route = [replicas[index % len(replicas)] for replicas in mesh]
        repeated = {stage for stage, replicas in enumerate(mesh) if any(index in one.counted for one in replicas)}
        losses[index] = send_through(route, index, microbatches[index], 1 / len(microbatches), repeated)
        if dying in route:  # gossip notices that: actors/membership/
            mesh[route.index(dying)].remove(dying)
            waiting += dying.counted  # its sum is lost with it: actors/steps/pipeline/member_reports.py

    # The replicas of each stage add their weighted gradients to the average: actors/steps/averaging/allreduce.py.
    averages = []
    for replicas in mesh:
        copies = zip(*(replica.stage.parameters() for replica in replicas), strict=True)
        averages.append([sum(one.grad for one in same if one.grad is not None) for same in copies])

    # The commit. The leader proposes it once each stage has counted each microbatch once, with the factor that clips
    # the gradient: actors/steps/rounds/commit_proposal.py. Voters then agree on it: actors/steps/consensus/paxos.py.
    # Until then nothing has changed, so any failure can be repaired.
    for replicas in mesh:
        assert sorted(index for replica in replicas for index in replica.counted) == sorted(losses)
    norm = torch.stack([gradient.norm() for average in averages for gradient in average]).norm()
    clip = min(1.0, 1.0 / (norm.item() + 1e-6))

    # All apply the decided update, so the replicas of a stage stay equal: sharding/engine/weight_update.py.
    for replicas, average in zip(mesh, averages, strict=True):
        for replica in replicas:
            for parameter, gradient in zip(replica.stage.parameters(), average, strict=True):
                parameter.grad = gradient * clip
            replica.optimizer.step()
            replica.optimizer.zero_grad()
            replica.counted.clear()
    return sum(losses.values()) / len(losses)


def train(stages, steps, lr=0.01, death_at=None):
    """Return each step's loss. Each stage has two replicas, and one of the last stage dies in step `death_at`."""
    mesh = [[Replica(stage, lr), Replica(stage, lr)] for stage in stages]
    return [train_step(mesh, batch, mesh[-1][1] if step == death_at else None) for step, batch in enumerate(steps)]


if __name__ == "__main__":
    torch.manual_seed(0)
    stages = [nn.Embedding(50, 32), nn.Sequential(nn.Linear(32, 32), nn.GELU()), nn.Linear(32, 50)]
    counting = (torch.randint(50, (10, 4, 8, 1)) + torch.arange(17)) % 50  # steps, microbatches, rows, tokens
    for step, losses in enumerate(zip(train(stages, counting), train(stages, counting, death_at=4), strict=True)):
        print("step {}: loss {:.5f}, and with a death in step 4: {:.5f}".format(step, *losses))
