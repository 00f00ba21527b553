"""An ordinary training script for a Llama with random weights. It doesn't import Atoll.

    train.py JOB           train. JOB is a `Job` as JSON
    train.py JOB MODEL     only score the model or the adapter in this folder

It appends its steps and results to SITE.events, where SITE is "alone" without Atoll.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
import warnings
from contextlib import nullcontext
from pathlib import Path
from types import FrameType
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
import transformers
from torch import Tensor, nn
from torch.distributed import fsdp
from torch.utils.data import DataLoader, DistributedSampler

from gpu.corpus import samples
from gpu.job import SHAPES, Job

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
SITE = os.environ.get("ATOLL_NAME", "alone")
RANK, NUM_RANKS = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
NUM_SCORED = 128
NOT_CALLERS = ("torch", "warnings", "_py_warnings", "soft_gpu")
"""A wait for the GPU belongs to the innermost function outside these packages."""


def log(kind: str, value: object) -> None:
    if RANK == 0:
        with Path(f"{SITE}.events").open("a") as file:
            print(json.dumps([kind, value]), file=file)


class Steps(transformers.TrainerCallback):  # type: ignore[misc]
    """Logs the time of each step, and the step in which Atoll has waited for the GPU."""

    def __init__(self, job: Job) -> None:
        self.job, self.step = job, 0

    def on_step_end(self, *_: object, **__: object) -> None:
        """Call this after each optimizer step."""
        time.sleep(self.job.pace_s)
        self.step += 1
        log("step", time.time())
        is_due = self.job.feature == "killed" and self.step == self.job.steps // 5
        if is_due and SITE == "here-2" and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def watch_waits(self) -> None:
        """Torch warns when an operation waits for the GPU, but not if it is asked to wait."""

        def note(frame: FrameType | None) -> None:
            while frame and frame.f_globals["__name__"].split(".")[0] in NOT_CALLERS:
                frame = frame.f_back
            if frame and frame.f_globals["__name__"].startswith("atoll."):
                place = f"{frame.f_globals['__name__']}:{frame.f_code.co_qualname}"
                log("wait", [place, self.step])

        def on_warning(message: Warning | str, *details: Any) -> None:
            if "synchronizing CUDA operation" not in str(message):
                show_warning(message, *details)
            elif threading.current_thread() is threading.main_thread():
                note(sys._getframe(1))  # noqa: SLF001

        def on_call(frame: FrameType, event: str, function: Any) -> None:
            if event == "c_call" and "synchronize" in function.__name__:
                note(frame)

        show_warning, warnings.showwarning = warnings.showwarning, on_warning  # type: ignore[assignment]
        warnings.filterwarnings("always", ".*synchronizing CUDA operation")
        torch.cuda.set_sync_debug_mode("warn")
        if "compile" not in self.job.feature:  # the compiler would try to compile `on_call`
            sys.setprofile(on_call)


def new_model(job: Job) -> Any:
    transformers.set_seed(0)
    config = transformers.LlamaConfig(**SHAPES[job.shape]._asdict())
    torch.set_default_dtype(getattr(torch, job.weights))
    with torch.device(DEVICE):
        model = transformers.LlamaForCausalLM(config)
    torch.set_default_dtype(torch.float32)
    if job.feature == "QLoRA":  # only a saved model can be quantized
        if not Path("base").exists():
            model.save_pretrained("base")
        nf4 = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
        model = transformers.LlamaForCausalLM.from_pretrained("base", quantization_config=nf4)
    return model


def with_adapter(model: Any, job: Job, folder: str) -> Any:
    import peft

    if folder:
        return peft.PeftModel.from_pretrained(model, folder)
    lora = peft.LoraConfig(r=job.lora_rank, target_modules="all-linear", task_type="CAUSAL_LM")
    return peft.get_peft_model(model, lora)


@torch.no_grad()
def held_out_loss(model: nn.Module, held_out: np.ndarray) -> float:
    ids = torch.from_numpy(held_out[:NUM_SCORED]).long().to(DEVICE)
    return round(float(model(input_ids=ids, labels=ids).loss), 4)


def train_with_trainer(job: Job, model: nn.Module, rows: Tensor, steps: Steps) -> None:
    arguments = transformers.TrainingArguments(
        output_dir="out",
        max_steps=job.steps,
        per_device_train_batch_size=job.batch_size,
        gradient_accumulation_steps=job.accumulation,
        learning_rate=job.lr,
        warmup_steps=job.steps // 10,
        optim="adamw_bnb_8bit" if job.feature == "8-bit Adam" else "adamw_torch_fused",
        bf16=DEVICE == "cuda",
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    dataset = [{"input_ids": row, "labels": row} for row in rows]
    transformers.Trainer(model, arguments, train_dataset=dataset, callbacks=[steps]).train()


def wrapped(model: Any, job: Job) -> Any:
    """The model, compiled or spread over the processes."""
    feature = job.feature
    if feature == "compile":
        return torch.compile(model, backend=job.compiler)
    if feature == "compile with CUDA graphs":
        return torch.compile(model, mode="reduce-overhead")
    if feature == "DDP":
        return nn.parallel.DistributedDataParallel(model)
    if feature in ("FSDP2", "CPU offloading"):
        offload = fsdp.OffloadPolicy() if feature == "FSDP2" else fsdp.CPUOffloadPolicy()
        mesh = dist.device_mesh.init_device_mesh(DEVICE, (NUM_RANKS,))
        for module in (*model.model.layers, model):
            fsdp.fully_shard(module, mesh=mesh, offload_policy=offload)
    return model


def train_in_a_loop(job: Job, model: Any, rows: Any, steps: Steps) -> None:
    """Nothing here waits for the GPU, except for the loss scaler."""
    sampler = DistributedSampler[Tensor](rows) if NUM_RANKS > 1 else None
    loader = DataLoader[Tensor](
        rows,
        job.batch_size // NUM_RANKS,
        shuffle=sampler is None,
        sampler=sampler,
        pin_memory=DEVICE == "cuda",
    )
    is_fp16, is_compiled = job.feature == "fp16", job.feature == "compiled optimizer"
    rate = torch.tensor(job.lr) if is_compiled else job.lr  # a new float would compile it again
    optimizer = torch.optim.AdamW(model.parameters(), rate)
    schedule = transformers.get_linear_schedule_with_warmup(optimizer, job.steps // 10, job.steps)
    if is_compiled:
        optimizer.step = torch.compile(optimizer.step, backend=job.compiler)  # type: ignore[method-assign]
    # The scale grows so often that many steps overflow, and are skipped.
    scaler = torch.amp.GradScaler(DEVICE, 2.0**20, growth_interval=10, enabled=is_fp16)
    for batch in loader:
        ids = batch.to(DEVICE, non_blocking=True)
        with torch.autocast(DEVICE, torch.float16 if is_fp16 else torch.bfloat16):
            loss = model(input_ids=ids, labels=ids).loss
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        schedule.step()
        steps.on_step_end()


def main(job: Job, saved: str = "") -> None:
    log("pid", os.getpid())
    if NUM_RANKS > 1:
        # NCCL refuses two ranks on one GPU, unless it takes them to be on different hosts.
        os.environ.update(NCCL_HOSTID=f"rank-{RANK}", NCCL_SOCKET_IFNAME="lo", NCCL_IB_DISABLE="1")
        dist.init_process_group("cuda:nccl,cpu:gloo" if job.feature == "CPU offloading" else None)
    held_out, training = samples(job.length)
    model = new_model(job)
    if job.lora_rank:
        model = with_adapter(model, job, saved)
    elif saved:
        model = transformers.AutoModelForCausalLM.from_pretrained(saved).to(DEVICE)
    if job.is_checked:
        log("loss", held_out_loss(model, held_out))
    if saved:
        return

    log("num_trained", sum(each.numel() for each in model.parameters() if each.requires_grad))
    num_samples = job.steps * job.batch_size * job.accumulation
    rows = torch.from_numpy(np.resize(training, (num_samples, job.length))).long()
    steps, stream = Steps(job), nullcontext[Any]()
    if job.feature == "own stream":
        torch.cuda.synchronize()
        stream = torch.cuda.stream(torch.cuda.Stream())  # type: ignore[assignment, no-untyped-call]
    if job.is_checked and DEVICE == "cuda":
        steps.watch_waits()
    with stream:
        train = train_with_trainer if job.loop == "Trainer" else train_in_a_loop
        train(job, wrapped(model, job), rows, steps)
        log("gpu_bytes", torch.cuda.max_memory_allocated() if DEVICE == "cuda" else 0)
        if job.is_checked:
            log("loss", held_out_loss(model, held_out))
    if NUM_RANKS > 1:
        dist.destroy_process_group()


if __name__ == "__main__":
    main(Job(**json.loads(sys.argv[1])), *sys.argv[2:])
