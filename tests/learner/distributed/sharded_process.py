"""A site that trains a small Llama with a real library, on its own half of the questions.

Arguments: the run's folder, the site's name, the library, and options. Site b is plain torch, and
keeps step with site a. Each process ends by writing the accuracy of its model on both halves.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
import transformers
from torch import Tensor, nn

import atoll
from atoll.learner.errors import JoinError, LearnerOverError
from atoll.learner.scaled_steps import ScaledSteps

VOCABULARY, LENGTH, RATE = 32, 4, 0.005


def new_model(options: list[str]) -> Any:
    """Its embedding is tied, and its sizes are odd, so that shards end inside blocks."""
    torch.manual_seed(0)
    sizes = {"hidden_size": 36, "intermediate_size": 51, "num_attention_heads": 2}
    config = transformers.LlamaConfig(
        vocab_size=VOCABULARY, num_hidden_layers=2, tie_word_embeddings=True, **sizes
    )
    model = transformers.LlamaForCausalLM(config).bfloat16().float()  # like a real checkpoint
    if "frozen" in options:
        model.model.layers[0].mlp.requires_grad_(False)
    return model


def questions(site: str, num: int) -> dict[str, Tensor]:
    """Random tokens, one of this site's, and the answer for that one."""
    rows = torch.randint(VOCABULARY, (num, LENGTH))
    rows[:, -2] = rows[:, -2] // 2 + VOCABULARY // 2 * (site == "b")
    rows[:, -1] = (5 * rows[:, -2] + 3) % VOCABULARY
    return {"input_ids": rows, "labels": rows.where(torch.arange(LENGTH) == LENGTH - 1, -100)}


@torch.no_grad()
def accuracies(model: nn.Module) -> list[float]:
    rows = [questions(site, 256)["input_ids"] for site in "ab"]
    return [float((model(e).logits[:, -2].argmax(-1) == e[:, -1]).float().mean()) for e in rows]


def zero_config(options: list[str]) -> dict[str, Any]:
    zero: dict[str, Any] = {"stage": next(int(each) for each in options if each.isdigit())}
    zero |= dict.fromkeys(["reduce_bucket_size", "allgather_bucket_size"], 10**4)
    zero["stage3_param_persistence_threshold"] = 100
    zero["stage3_gather_16bit_weights_on_model_save"] = True
    if "offload" in options:
        zero |= {"offload_optimizer": {"device": "cpu"}, "offload_param": {"device": "cpu"}}
    return {
        "zero_optimization": zero,
        "zero_force_ds_cpu_optimizer": False,  # that one would have to be compiled
        "bf16": {"enabled": "bf16" in options},
        "train_micro_batch_size_per_gpu": 16,
        "gradient_accumulation_steps": 1,
    }


class Site:
    def __init__(self) -> None:
        home, self.name, self.library, *self.options = sys.argv[1:]
        self.home, self.model = Path(home), new_model(self.options)
        kept = atoll.SiteOptions(checkpoint=self.home)
        self.who: Any = {"invite": self.home / "run.invite", "name": self.name, "options": kept}
        self.optimizer = torch.optim.AdamW(self.model.parameters(), RATE)
        self.seen: dict[str, Any] = {}

    def note_step(self) -> None:
        if dist.get_rank() == 0:
            with (self.home / "steps").open("ab") as file:
                file.write(b".")
        time.sleep(0.02)

    def plain(self) -> None:
        steps = self.home / "steps"
        with atoll.attach(self.model, self.optimizer, **self.who) as learner:
            for step in range(10**6):
                while steps.stat().st_size <= step and not learner.has_ended:
                    learner.step(tokens=0, applied=False)
                    time.sleep(0.005)
                self.model(**questions("b", 32)).loss.backward()
                self.optimizer.step()
                self.optimizer.zero_grad()

    def engine(self) -> None:
        import deepspeed

        config = zero_config(self.options)
        engine = deepspeed.initialize(model=self.model, optimizer=self.optimizer, config=config)[0]
        spy = patch.object(ScaledSteps, "warm_up", autospec=True, side_effect=ScaledSteps.warm_up)
        with spy as warm_up, atoll.attach(engine, engine.optimizer, **self.who):
            self.seen["warms_up"] = warm_up.called
            while True:
                engine.backward(engine(**questions("a", 16)).loss)
                engine.step()
                self.note_step()

    def unedited(self) -> None:
        """For `atoll run`."""
        import deepspeed

        config = zero_config(self.options)
        engine = deepspeed.initialize(model=self.model, optimizer=self.optimizer, config=config)[0]
        while True:
            engine.backward(engine(**questions("a", 16)).loss)
            engine.step()
            self.note_step()

    def refusals(self) -> None:
        import deepspeed

        def initialize(*options: str) -> Any:
            given = {"model": self.model, "optimizer": self.optimizer}
            return deepspeed.initialize(**given, config=zero_config([*options]))[0]

        try:
            with atoll.join(self.model, **self.who) as learner:
                engine = initialize("2")
                learner.step(tokens=1)
        except LearnerOverError as error:
            self.seen["late"] = str(error)
        self.model = new_model([])
        self.optimizer = torch.optim.AdamW(self.model.parameters(), RATE)
        engine = initialize("0", "bf16")
        try:
            atoll.join(engine, **self.who)
        except JoinError as error:
            self.seen["stage 0"] = str(error)

    def accelerate(self) -> None:
        from accelerate import Accelerator, DeepSpeedPlugin

        plugin = DeepSpeedPlugin(hf_ds_config=zero_config(self.options))
        accelerator = Accelerator(deepspeed_plugin=plugin)
        model, optimizer = accelerator.prepare(self.model, self.optimizer)
        with atoll.attach(model, optimizer, **self.who):
            while True:
                accelerator.backward(model(**questions("a", 16)).loss)
                optimizer.step()
                self.note_step()

    def trainer(self) -> None:
        from atoll.integrations.transformers import AtollCallback

        if "fsdp" in self.options:
            shard_on_cpus()
            how = {"use_cpu": True, "fsdp": True, "fsdp_config": {"version": 2}}
            how |= {"per_device_train_batch_size": 8, "gradient_accumulation_steps": 4}
        else:
            how = {"deepspeed": zero_config(self.options), "max_grad_norm": 0.0, "bf16": True}
            how |= {"per_device_train_batch_size": 16}
            transformers.training_args.is_torch_bf16_gpu_available = lambda: True
        arguments = transformers.TrainingArguments(
            str(self.home / "out"),
            max_steps=500,
            learning_rate=RATE,
            eval_strategy="steps",
            eval_steps=40,
            save_strategy="no",
            **{"optim": "adamw_torch", "report_to": "none", "disable_tqdm": True, **how},
        )
        state, rank = arguments.distributed_state, dist.get_rank()  # without GPUs, it counts one
        state.num_processes, state.process_index, state.local_process_index = 2, rank, rank
        table = questions("a", 4096)
        rows = [{key: table[key][n] for key in table} for n in range(4096)]
        paced = transformers.TrainerCallback()
        paced.on_step_end = lambda *_, **__: self.note_step()
        trainer = transformers.Trainer(
            self.model,
            arguments,
            None,
            rows,
            rows[:16],
            callbacks=[AtollCallback(**self.who), paced],
        )
        trainer.train()
        trainer.save_model(str(self.home / "saved"))
        self.model = trainer.model


def shard_on_cpus() -> None:
    """accelerate ignores its FSDP plugin unless it has GPUs."""
    from accelerate.state import AcceleratorState, DistributedType, PartialState

    init = AcceleratorState.__init__

    def with_plugin(state: Any, *args: Any, fsdp_plugin: Any = None, **more: Any) -> None:
        init(state, *args, fsdp_plugin=fsdp_plugin, **more)
        if fsdp_plugin is not None:
            state.fsdp_plugin = fsdp_plugin
            state.distributed_type = PartialState().distributed_type = DistributedType.FSDP

    AcceleratorState.__init__ = with_plugin


def main() -> None:
    if "WORLD_SIZE" in os.environ:
        os.environ |= {"DS_ACCELERATOR": "cpu", "LOCAL_RANK": os.environ["RANK"]}
        dist.init_process_group("gloo")
    site = Site()
    if dist.is_initialized() and "fsdp" not in site.options:
        import deepspeed

        deepspeed.ops.__compatible_ops__.clear()  # or it compiles a helper for shared memory
    getattr(site, site.library)()
    with (site.home / f"{site.name}.jsonl").open("a") as out:
        record = {"accuracies": accuracies(site.model), **site.seen}
        out.write(json.dumps(record) + "\n")  # one write, because all ranks append to this file
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
