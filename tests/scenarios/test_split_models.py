"""Sites that split one model in different ways, under `atoll up` and on software GPUs.

Pieces in the wrong places can still cover every value. So each export is also scored without any
splitting, and compared with the sites' own results and with a run at one site. torchtitan's layouts
and a larger case of FSDP1 are rows of `make test-trainers`.
"""

from __future__ import annotations

import contextlib
import json
import os
import pydoc_data.topics
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import tomli_w
import torch
from safetensors.torch import load_file

import soft_gpu
import warm

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = Path(__file__).with_name("split")
MEGATRON_PACKAGES = ("megatron-core==0.21.0", "triton==3.7.1")
LEAST_SHARE = 0.9
TORCHRUN = "torchrun --standalone --nproc-per-node {}"
TRAINER = (
    "with_trainer.py --output_dir out-{site} --num_train_epochs 1 --learning_rate 6e-3 "
    "--gradient_accumulation_steps 2 --per_device_train_batch_size 8 --optim adamw_torch "
    "--eval_strategy steps --eval_steps 40 --save_steps 60 --report_to none"
)
FSDP1 = "--fsdp --fsdp_config fsdp1.json"
pytestmark = [pytest.mark.heavy, pytest.mark.timeout(1500)]


class Lab:
    """A folder with the user's files, in which commands see eight software GPUs."""

    def __init__(self, folder: Path):
        self.folder = folder
        shutil.copytree(SCRIPTS, folder, dirs_exist_ok=True)
        text = "".join(pydoc_data.topics.topics.values()).encode()
        blocks = [text[start : start + 1024] for start in range(0, 160_000, 1024)]
        (folder / "held_out.txt").write_bytes(b"".join(blocks[::10]))
        del blocks[::10]
        (folder / "text.txt").write_bytes(b"".join(blocks))
        # Every Python process gets the software GPUs, and the probe's late start and kill.
        startup = folder / "startup"
        startup.mkdir()
        (startup / "sitecustomize.py").write_text("import probe, without_gpu")
        self.paths = [startup, ROOT / "tests/trainers/inside", ROOT / "tests"]

    def run(self, command: str, code: int = 0, **variables: str) -> str:
        own = soft_gpu.environment(8) | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": os.pathsep.join(map(str, self.paths)),
            "CUDA_VISIBLE_DEVICES": "0,1,2,3,4,5,6,7",
            "OMP_NUM_THREADS": "1",
        }
        done = subprocess.run(
            shlex.split(command),
            cwd=self.folder,
            env=warm.cold() | own | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        print(f"$ {command}\n{done.stdout[-6000:]}")
        assert done.returncode == code
        return " ".join(done.stdout.split())

    def train(self, name: str, commands: list[str], code: int = 0, **variables: str) -> str:
        """Run a site for each command, called a and b. The export is in NAME-model."""
        sites = [
            {"name": site, "on": "here", "command": command}
            for site, command in zip("ab", commands, strict=False)
        ]
        file = self.folder / f"{name}.toml"
        file.write_text(tomli_w.dumps({"run": {"run": name}, "site": sites}))
        (probe := self.folder / name / "probe").mkdir(parents=True)
        try:
            return self.run(f"atoll up {file}", code, PROBE_FOLDER=str(probe), **variables)
        finally:
            if (self.folder / ".atoll/runs" / name).exists():  # a failed start leaves nothing
                self.run(f"atoll down {file} {'--discard' if code else '--fp32'}")

    def weights(self, folder: str) -> dict[str, torch.Tensor]:
        return load_file(next((self.folder / folder).glob("*.safetensors")))


@pytest.fixture
def lab(tmp_path: Path) -> Lab:
    if obstacle := soft_gpu.obstacle():
        pytest.skip(obstacle)
    return Lab(tmp_path)


# ---------------------------------------------------------------- transformers and accelerate


def save_model(lab: Lab, kind: str) -> None:
    import transformers

    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "vocab_size": 256}
    heads = {"num_attention_heads": 4, "num_key_value_heads": 2, "num_local_experts": 4}
    config = transformers.AutoConfig.for_model(
        kind, **sizes, **heads, tie_word_embeddings=kind == "llama"
    )
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(lab.folder / "model")


def loaded(lab: Lab, folder: str) -> Any:
    """Compare models after loading them: transformers renames experts' tensors when it saves."""
    import transformers

    with contextlib.chdir(lab.folder):  # an adapter names its base model by a relative path
        return transformers.AutoModelForCausalLM.from_pretrained(folder)


def loss_of(lab: Lab, folder: str) -> float:
    windows = torch.tensor(list((lab.folder / "held_out.txt").read_bytes())).unfold(0, 32, 32)
    with torch.no_grad():
        return float(loaded(lab, folder)(windows, labels=windows).loss)


def assert_keeps_the_gain(untrained: float, alone: float, together: float) -> None:
    share = (untrained - together) / (untrained - alone)
    print(f"held-out loss {untrained:.3f} -> {together:.3f}, {share:.0%} of one site's gain")
    assert alone < untrained - 0.1 and share >= LEAST_SHARE


@pytest.mark.parametrize(
    ("kind", "both", "split", "fsdp_config"),
    [
        ("llama", "", FSDP1, {"use_orig_params": False, "reshard_after_forward": "shard_grad_op"}),
        ("llama", "--lora", FSDP1, {"use_orig_params": False}),
        ("llama", "--lora", FSDP1, {"use_orig_params": True, "cpu_offload": True}),
        ("mixtral", "", "--tp 2 --per_device_train_batch_size 16 --save_only_model", {}),
    ],
    ids=["fsdp1", "fsdp1-lora", "fsdp1-lora-offloaded", "packed-tp"],
)
def test_unedited_trainer_beside_ddp(
    lab: Lab, kind: str, both: str, split: str, fsdp_config: dict[str, Any]
) -> None:
    save_model(lab, kind)
    (lab.folder / "fsdp1.json").write_text(json.dumps({"version": 1, **fsdp_config}))
    ddp = f"{TORCHRUN.format(2)} {TRAINER} {both}"
    lab.run(ddp.replace("{site}", "alone"))
    lab.train("pair", [f"{ddp} {split}", ddp], PROBE_LATE_SITE="b")
    export = loaded(lab, "pair-model").state_dict()
    for site in "ab":
        torch.testing.assert_close(loaded(lab, f"out-{site}").state_dict(), export, rtol=0, atol=0)
    assert_keeps_the_gain(*(loss_of(lab, each) for each in ("model", "out-alone", "pair-model")))


def test_unedited_accelerate_loop_with_fsdp1_beside_ddp(lab: Lab) -> None:
    save_model(lab, "llama")
    launch = "accelerate launch --num_processes 2 --main_process_port 0 {} with_accelerate.py"
    fsdp1 = launch.format(
        "--use_fsdp --fsdp_version 1 --fsdp_auto_wrap_policy TRANSFORMER_BASED_WRAP"
    )
    lab.train("alone", [launch.format("--multi_gpu")])
    lab.train("pair", [fsdp1, launch.format("--multi_gpu")], PROBE_LATE_SITE="b")
    assert_keeps_the_gain(*(loss_of(lab, each) for each in ("model", "alone-model", "pair-model")))


# ---------------------------------------------------------------- Megatron


@pytest.fixture
def megatron(lab: Lab) -> Lab:
    """Megatron gets a folder of its own. It imports triton, which torch's CPU build lacks."""
    folder = ROOT / "build" / "-".join(MEGATRON_PACKAGES).replace("==", "-")
    if not folder.exists():
        options = ["--quiet", "--no-deps", f"--target={folder}"]
        subprocess.run(
            [sys.executable, "-m", "pip", "install", *options, *MEGATRON_PACKAGES], check=True
        )
    lab.paths += [folder, ROOT / "examples/megatron_core"]
    return lab


def megatron_command(options: str, num_processes: int = 2) -> str:
    return f"{TORCHRUN.format(num_processes)} megatron_site.py text.txt {options}"


def results_of(lab: Lab, site: str) -> list[dict[str, Any]]:
    return [torch.load(path) for path in sorted(lab.folder.glob(f"{site}.*.pt"))]


@pytest.mark.parametrize(
    ("both", "first", "num_processes", "second", "kill_step"),
    [
        ("", "--tp 2 --bf16", 2, "--pp 2", "30"),
        ("", "--tp 2 --bf16 --distributed-optimizer --overlap", 4, "--pp 2 --vp 2", ""),
        ("--experts 4", "--ep 2 --bf16 --distributed-optimizer", 2, "--pp 2", ""),
        ("--experts 4", "--tp 2", 2, "--pp 2", ""),
    ],
    ids=["tp-pp-killed", "distributed-optimizer", "experts-ep", "experts-tp"],
)
def test_megatron_sites_train_one_model(
    megatron: Lab, both: str, first: str, num_processes: int, second: str, kill_step: str
) -> None:
    lab = megatron
    lab.train("alone", [megatron_command(both, 1)])
    (alone,) = results_of(lab, "a")
    commands = [
        megatron_command(f"{both} {first}", num_processes),
        megatron_command(f"{both} {second}"),
    ]
    lab.train("pair", commands, PROBE_LATE_SITE="b", PROBE_KILL_STEP=kill_step)
    assert (lab.folder / "pair/killed").exists() == bool(kill_step)
    assert 'rule = "lifted"' in (lab.folder / "pair-output/syncer.log").read_text()

    export = lab.weights("pair-model")
    lab.run(megatron_command(both, 1), MODE="score", EXPORT="pair-model")
    (unsplit,) = results_of(lab, "scored")
    for site, options in ("a", first), ("b", second):
        results = results_of(lab, site)
        for name, positions, values in (piece for each in results for piece in each["pieces"]):
            assert torch.equal(values, export[name].flatten()[positions]), (site, name)
        tolerance = 0.01 if "bf16" in options else 1e-4
        assert results[-1]["loss"] == pytest.approx(unsplit["loss"], abs=tolerance)
    assert_keeps_the_gain(alone["untrained"], alone["loss"], unsplit["loss"])


@pytest.mark.parametrize(
    ("mode", "options", "says"),
    [
        ("unedited", "--tp 2 --bf16", "the command trains with Megatron"),
        ("whole", "--tp 2", "has different values in the processes 0 and 1"),
    ],
)
def test_megatron_without_its_pieces_is_stopped(
    megatron: Lab, mode: str, options: str, says: str
) -> None:
    said = megatron.train("pair", [megatron_command(options)], code=2, MODE=mode)
    assert says in said and "docs/guides/split-models.md" in said
