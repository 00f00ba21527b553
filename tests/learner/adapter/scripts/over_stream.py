"""An unedited loop over one kind of stream. It notes which packages its process has imported."""

import argparse
import random
import sys
from functools import partial
from pathlib import Path

import reef
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

BATCH_SIZE = reef.BATCH_SIZE * reef.ACCUMULATION


class Shuffled(IterableDataset[int]):
    def __init__(self, has_seed: bool = True) -> None:
        self.has_seed = has_seed

    def __iter__(self):
        worker = get_worker_info()
        rows = reef.ROWS[worker.id :: worker.num_workers] if worker else reef.ROWS
        return iter((random if self.has_seed else random.Random()).sample(rows, len(rows)))


def generated():
    yield from torch.randperm(reef.NUM_ROWS).split(BATCH_SIZE)


def batches_of(kind: str):
    if kind == "webdataset":  # it shuffles by the clock, and collates twice
        import webdataset as wds

        stages = wds.batched(64, None), wds.filters.unlisted(), wds.shuffle(500)
        source = partial(iter, reef.ROWS)  # a worker that isn't forked can't get a lambda
        dataset = wds.DataPipeline(source, *stages, wds.batched(BATCH_SIZE, torch.tensor))
        return DataLoader(dataset, None, num_workers=1)
    if kind == "spawned":
        return DataLoader(Shuffled(), BATCH_SIZE, num_workers=2, multiprocessing_context="spawn")
    if kind == "generator":
        return generated()
    return DataLoader(Shuffled(has_seed=kind != "unseeded"), BATCH_SIZE)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("kind")
    batches = batches_of(parser.parse_args().kind)
    model = reef.Net()
    optimizer = torch.optim.Adam(model.parameters(), reef.RATE)
    reef.start_together()
    for rows in batches:
        model(rows).backward()
        optimizer.step()
        optimizer.zero_grad()
    reef.save(model.state_dict())
    Path("modules.txt").write_text("\n".join(sys.modules))


if __name__ == "__main__":
    main()
