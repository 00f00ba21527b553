"""The program that runs inside the trainer's process, and makes it one learner of a run.

    unedited/     hooks that attach Atoll to a training command without any change to its code
    adapter/      `Site` and `attach`: the API that adapters for trainers are written with
    dataloader/   gives each site its share of a `DataLoader`'s batches
    distributed/  sites with several processes: DDP, FSDP and ZeRO
    join.py       `atoll.join`, which returns a `Learner` (`learner.py`), the loop's public API
    runtime.py    what a learner does in the training thread, between two steps
    driver.py     the background thread that talks to the syncer

Atoll changes the model's parameters only inside calls such as `join()` and `Learner.step()`, never
in the background. `step()` never waits for the syncer or other learners. `join()` and `close()` may
wait, up to a deadline.

This file imports nothing, because `unedited/` is loaded by processes that never import torch.
"""
