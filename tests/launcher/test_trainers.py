"""`atoll run` with the real trainers, from their ordinary configs."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from statistics import median

import pytest
import torch
from safetensors.torch import load_file

from examples.test_examples import wait_until
from integrations.test_examples_of_libraries import tiny_gpt2
from launcher.sites import Run, run

__all__ = ["run"]  # a fixture
pytestmark = [pytest.mark.heavy, pytest.mark.timeout(900), pytest.mark.filterwarnings("ignore")]
BUILD = Path(__file__).resolve().parents[2] / "build"
OLDEST = BUILD / "oldest/bin/python"
TRL = (sys.executable, "-c", "from trl.cli import main; main()")
TEXTS = {"ann": "to be, or not to be: ", "bob": "that is the question. "}


def write_rows(path: Path, text: str, num_rows: int) -> None:
    path.parent.mkdir(exist_ok=True)
    rows = (json.dumps({"text": (3 * text)[at % len(text) :][:32]}) for at in range(num_rows))
    path.write_text("\n".join(rows))


def write_config(path: Path, **settings: object) -> str:
    path.write_text("".join(f"{key}: {value}\n" for key, value in settings.items()))
    return path.name


def assert_equal(saved: Path, exported: Path) -> None:
    torch.testing.assert_close(load_file(saved), load_file(exported), rtol=0, atol=0)


def assert_one_curve(folder: Path, tag: str, length: int) -> None:
    """TensorBoard shows one curve for both lives of a site, over the run's steps."""
    event = pytest.importorskip("tensorboardX.proto.event_pb2").Event
    paths, steps = sorted(folder.rglob("events.out.*")), []
    assert len(paths) > 1 and len({each.parent for each in paths}) == 1
    for path in paths:
        raw = path.read_bytes()
        while len(raw) >= 16 + (size := int.from_bytes(raw[:8], "little")):
            found, raw = event.FromString(raw[12 : 12 + size]), raw[16 + size :]
            steps += [found.step for each in found.summary.value if each.tag == tag]
    assert steps == sorted(steps) and steps[-1] > 0.9 * length


def test_trl_adds_up_the_sites_epochs_and_saves_the_merged_adapter(run: Run) -> None:
    pytest.importorskip("trl")
    # Neither can finish alone, and the run doesn't grow if one of them is slower.
    base, sites = tiny_gpt2(run.begin(K="2", data="iid").home), []
    for name, text in TEXTS.items():
        write_rows(run.home / name / "train.json", text, 400)
        write_rows(run.home / name / "test.json", text, 4)
        config = write_config(
            run.home / f"{name}.yaml",
            model_name_or_path=base,
            dataset_name=name,
            output_dir=f"out-{name}",
            num_train_epochs=2,
            per_device_train_batch_size=2,
            warmup_steps=100,
            learning_rate=0.01,
            logging_steps=5,
            eval_strategy="steps",
            eval_steps=100,
            use_peft=True,
            use_cpu=True,
            bf16=False,
        )
        more = {"HF_DATASETS_CACHE": str(run.home / "cache")}
        sites.append(run.site(name, *TRL, "sft", "--config", config, **more))
    said = [each.exits_with(0) for each in sites]
    assert "it has reached its full length" in said[0] and "800/800" in said[0]
    exported = run.export() / "adapter_model.safetensors"
    for name in TEXTS:
        assert_equal(run.home / f"out-{name}" / exported.name, exported)
    logged = re.findall(r"'learning_rate': '(\S+)',.*'run_progress': '(\S+)',", "".join(said))
    late = [(float(rate), 800 * float(share)) for rate, share in logged if float(share) > 0.6]
    # One machine's schedule: 100 steps of warm-up, then linear. A merge may fall between the two.
    assert median(abs(rate - 0.01 * (800 - step) / 700) for rate, step in late) < 1e-4
    first, *_, last = re.findall(r"'eval_loss': '(\S+)',", said[0])
    wait_until(lambda: f"{run.held_out('ann')[-1]:.4g}" == last)
    assert f"{run.held_out('ann')[0]:.4g}" == first, "the page shows what trl measured"


TRAINER = """
import sys, time, torch
from transformers import AutoModelForCausalLM, HfArgumentParser, Trainer, TrainingArguments

def collate(rows):
    time.sleep(0.03)
    return {"input_ids": torch.stack(rows), "labels": torch.stack(rows)}

(args,) = HfArgumentParser(TrainingArguments).parse_args_into_dataclasses()
rows = list((torch.arange(200)[:, None] + torch.arange(8)) % 10)
trainer = Trainer(AutoModelForCausalLM.from_pretrained("base"), args, collate, rows, rows[:4])
trainer.train()
trainer.save_model()
trainer.log_metrics("eval", trainer.evaluate())
"""


@pytest.mark.parametrize("is_oldest", [False, True], ids=["accelerate launch", "oldest"])
def test_script_with_a_trainer_continues_its_curves(run: Run, is_oldest: bool) -> None:
    if is_oldest and not OLDEST.exists():
        pytest.skip("needs `make setup-oldest`")
    tiny_gpt2(run.begin("--learners", 1).home)
    accelerate = (sys.executable, "-m", "accelerate.commands.launch", "--num_processes", 1)
    options = "--output_dir out --num_train_epochs 4 --per_device_train_batch_size 2 --use_cpu"
    options += " --learning_rate 0.01 --logging_steps 5 --report_to"
    words: list[object] = [OLDEST] if is_oldest else [*accelerate]
    words += [run.script(TRAINER)[1], *options.split(), "all" if is_oldest else "tensorboard"]
    site = run.site("ann", *words, WANDB_MODE="offline")
    site.crash()
    assert "it has reached its full length" in site.exits_with(0)
    assert_equal(run.home / "out/model.safetensors", run.export() / "model.safetensors")
    assert_one_curve(run.home / "out", "train/run_progress", 400)
    wait_until(lambda: bool(run.held_out("ann")))
    assert run.held_out("ann")[0] < 0.1, "the script evaluates after training, and has learned"
    if is_oldest:
        first, second = sorted(run.home.glob("wandb/offline-run-*/*.wandb"))
        assert first.name == second.name, "the same id"
        assert b"train/run_progress" in second.read_bytes()


LIGHTNING = """
import sys, time, torch, {package} as lightning
from {package} import callbacks, loggers

class Doubles(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.body = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Linear(16, 8))

    def training_step(self, batch):
        time.sleep(0.02)
        self.log("loss", loss := (self.body(batch) - 2 * batch).square().mean())
        return loss

    def validation_step(self, batch):
        self.log("val_loss", (self.body(batch) - 2 * batch).square().mean())

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters())
        steps = self.trainer.estimated_stepping_batches
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.02, total_steps=steps)
        return [optimizer], [dict(scheduler=schedule, interval="step")]

lightning.seed_everything(0)
loader = torch.utils.data.DataLoader(torch.randn(800, 8), 16, shuffle=True)
logger = [loggers.CSVLogger("out", version=0), loggers.TensorBoardLogger("board")]
more = [callbacks.ModelCheckpoint("out", "last", enable_version_counter=False), callbacks.{bar}()]
trainer = lightning.Trainer(max_epochs=12, logger=logger, callbacks=more, log_every_n_steps=5)
trainer.fit(Doubles(), loader, [torch.randn(16, 8)], ckpt_path="last")
print("last val_loss", float(trainer.callback_metrics["val_loss"]))
"""


@pytest.mark.parametrize(
    ("package", "bar"),
    [("lightning.pytorch", "RichProgressBar"), ("pytorch_lightning", "TQDMProgressBar")],
)
def test_lightning_resumes_and_saves_the_merged_model(run: Run, package: str, bar: str) -> None:
    pytest.importorskip("lightning")
    script = run.begin("--learners", 1).script(LIGHTNING.format(package=package, bar=bar))
    site = run.site("ann", *script)
    site.crash()
    said = site.exits_with(0)
    assert "it has reached its full length" in said and re.search(r"Run\b.* 600/600", said)
    assert_one_curve(run.home / "board", "run_progress", 600)
    wait_until(lambda: f"last val_loss {run.held_out('ann')[-1]}" in said)
    saved = torch.load(run.home / "out/last.ckpt", weights_only=False)["state_dict"]
    torch.testing.assert_close(dict(saved), load_file(run.export() / "model.safetensors"))
    assert (saved["body.1.weight"] @ saved["body.0.weight"] - 2 * torch.eye(8)).abs().max() < 0.1
    header, *rows = (run.home / "out/lightning_logs/version_0/metrics.csv").read_text().split()
    last = dict(zip(header.split(","), rows[-1].split(","), strict=True))
    assert int(last["step"]) == pytest.approx(600 * float(last["run_progress"]), abs=1)
