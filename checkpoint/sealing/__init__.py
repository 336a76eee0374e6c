"""Sealed checkpoints: keys of trustees, shares of layer keys, encrypted blocks.

The manifest of a run's last checkpoint is signed only by the member that has written it. If a writer's part does not
open at all, that part is named. Anybody who may add files to the store can forge records of who has held which layers,
so that a resume refuses to give those members other layers.

- A layer's key is split by Shamir's scheme. HPKE encrypts each key share to its trustee, bound to the owner, run,
  trustees, allowed share of the model, checkpoint, writer and layer.
- Hashes are those of the ciphertext. So `--verify` needs no key, but it cannot check the values. A sealed checkpoint
  has no `.metadata`.
- Decisions name the hashes of the last four manifests. Outside a club, a rollback takes one of the last four, or the
  resumed checkpoint. No decision follows a stop, so the writer of a manifest signs it, too. A resume or an export skips
  a checkpoint that has neither proof, unless you name its commit.

Each writer encrypts each layer of its part with a fresh AES-128-GCM key, in blocks of 256 KiB.

A resume learns from records in the store who has got which layers since its checkpoint. It forgets that if those
records never reached the store, or were deleted, and it remembers only 1,500 keys.
"""

HOOK_MODULES = (
    "checkpoint.sealing.blocks",
    "checkpoint.sealing.format.keys",
    "checkpoint.sealing.requests",
    "checkpoint.sealing.sealed_writer",
    "checkpoint.sealing.stored_keys",
)
