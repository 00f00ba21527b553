"""The examples for other libraries, with the real libraries."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any, cast

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import atoll
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import invite_to
from atoll.launcher.config.run_folder import RunFolder
from atoll.learner.errors import JoinError
from atoll.learner.model_files import files_of
from atoll.tensors.describe import tensors_of
from cli.served import LIMIT_S, command, served
from examples.test_examples import EXAMPLES, run_file, wait_until
from learner.dataloader.test_dealing import own_order
from syncer.client import RUN, SECRET, serving, settings_of

pytestmark = pytest.mark.heavy
TEXT = "to be, or not to be: that is the question.\n\n" * 600


class Example:
    """An example as a process. `name` is that of its log."""

    def __init__(self, folder: Path, script: str, name: str, *options: object):
        self.log = folder / f"{name}.log"
        command = [sys.executable, str(EXAMPLES / script), *map(str, options)]
        with self.log.open("a") as log:
            env = dict(os.environ, HF_HUB_OFFLINE="1", PYTHONUNBUFFERED="1")
            self.process = subprocess.Popen(
                command, stdout=log, stderr=log, cwd=folder, env=env, start_new_session=True
            )

    def has_said(self, text: str) -> bool:
        assert self.process.poll() in (None, 0), self.log.read_text()
        return text in self.log.read_text()

    def ended(self) -> str:
        """Wait for its end. Returns the output of all processes with this name."""
        assert self.process.wait(LIMIT_S) == 0, self.log.read_text()
        return self.log.read_text()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(LIMIT_S)


def tiny_gpt2(folder: Path) -> Path:
    """Save a small model with a tokenizer for letters."""
    transformers, tokenizers = (pytest.importorskip(n) for n in ("transformers", "tokenizers"))
    letters = {letter: number for number, letter in enumerate(["<end>", *sorted(set(TEXT))])}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(letters, []))
    tokenizer.decoder = tokenizers.decoders.Fuse()
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, eos_token="<end>", model_max_length=128
    ).save_pretrained(folder / "base")
    config = transformers.GPT2Config(
        vocab_size=len(letters), n_positions=128, n_embd=32, n_layer=2, n_head=2
    )
    transformers.GPT2LMHeadModel(config).save_pretrained(folder / "base")
    return folder / "base"


@pytest.mark.filterwarnings("ignore")  # those of the packages that are used here
def test_killed_trainer_comes_back_and_all_save_the_same_model(tmp_path: Path) -> None:
    pytest.importorskip("accelerate")
    folder = RunFolder(tmp_path / "reef")
    base = tiny_gpt2(tmp_path)
    (tmp_path / "input.txt").write_text(TEXT)
    with served(run_file(tmp_path, 10**9), folder.root), ExitStack() as stack:

        def start(name: str) -> Example:
            options = ["--invite", folder.invite, "--model", base, "--text", "input.txt"]
            options += ["--name", name, "--out", f"out-{name}"]
            started = Example(tmp_path, "trainer.py", name, *options)
            stack.callback(started.kill)
            return started

        ann, bob = start("ann"), start("bob")
        wait_until(lambda: ann.has_said("'loss'") and bob.has_said("'loss'"))
        wait_until(lambda: (tmp_path / "out-bob/_atoll/bob.0.model/0.safetensors").exists())
        bob.kill()
        before = len(bob.log.read_text())
        bob = start("bob")
        wait_until(lambda: "'loss'" in bob.log.read_text()[before:])
        assert "starts fresh, with a warm-up" in bob.log.read_text()
        assert command("down", "--only-stop", folder.root) == 0
        assert all("the run is over: stopped" in each.ended() for each in (ann, bob))
    models = [(tmp_path / f"out-{name}/model.safetensors").read_bytes() for name in ("ann", "bob")]
    assert models[0] == models[1]
    assert command("export", folder.root, "--out", tmp_path / "model") == 0
    transformers = pytest.importorskip("transformers")
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "model")
    exported = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    saved = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out-ann")
    inputs = tokenizer("to be", return_tensors="pt")
    assert exported(**inputs).logits.equal(saved(**inputs).logits)
    continued = exported.generate(**inputs, max_new_tokens=4, do_sample=False)
    assert tokenizer.decode(continued[0]).startswith("to be")


@pytest.mark.filterwarnings("ignore")
def test_best_model_is_saved_and_a_run_without_progress_is_stopped(
    tmp_path: Path,
) -> None:
    pytest.importorskip("accelerate")
    folder, base = RunFolder(tmp_path / "reef"), tiny_gpt2(tmp_path)
    (tmp_path / "input.txt").write_text(TEXT)
    # Its letters are as frequent, which is learned first; their order is not what is learned then.
    (tmp_path / "held-out.txt").write_text(TEXT[:450][::-1])
    with served(run_file(tmp_path, 10**9), folder.root), ExitStack() as stack:
        options = ["--invite", folder.invite, "--model", base, "--name", "ann"]
        more: tuple[str, ...] = ("--text", "input.txt", "--out", "tuned")
        learner = Example(tmp_path, "trainer.py", "ann", *options, *more)
        stack.callback(learner.kill)
        options = ["--invite", folder.root, "--model", base]
        more = ("--text", "held-out.txt", "--out", "best", "--patience", "5")
        judge = Example(tmp_path, "best_model.py", "judge", *options, *more)
        stack.callback(judge.kill)
        wait_until(lambda: learner.has_said("'loss'"))
        assert "the run is over: stopped" in learner.ended()
        said = judge.ended()
    losses = [float(line.split()[-1]) for line in said.splitlines() if ": loss " in line]
    assert losses[0] > min(losses) < losses[-1] and said.endswith("the best model is best\n")
    transformers = pytest.importorskip("transformers")
    assert transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "best")


@pytest.mark.filterwarnings("ignore")
def test_model_of_two_different_sites_beats_both_alone(
    tmp_path: Path,
) -> None:
    pytest.importorskip("accelerate")
    base, texts = tiny_gpt2(tmp_path), (tmp_path / "forwards.txt", tmp_path / "backwards.txt")
    for file, text in zip(texts, (TEXT, TEXT[::-1]), strict=True):
        file.write_text(text)
    options = ["--dir", "tuned", "--model", base, "--text", *texts, "--rate", "0.01"]
    with ExitStack() as stack:
        shown = Example(tmp_path, "fine_tune.py", "tuned", *options)
        stack.callback(shown.process.wait, LIMIT_S)
        stack.callback(shown.process.terminate)  # it ends its own then
        wait_until(lambda: shown.has_said("Now each site alone"))
        wait_until(lambda: shown.has_said("Loss on text"))
        said = shown.ended()
    names = ("site-a alone", "site-b alone", "together")
    alone_a, alone_b, together = (said.partition(f"\n{name} ")[2].split() for name in names)
    assert float(together[2]) < min(float(alone_a[2]), float(alone_b[2])), "the mean of both texts"


def test_ctrl_c_stops_both_sites(tmp_path: Path) -> None:
    pytest.importorskip("accelerate")
    (tmp_path / "input.txt").write_text(TEXT)
    options = ["--dir", "tuned", "--model", tiny_gpt2(tmp_path), "--steps", 10**6]
    shown = Example(tmp_path, "fine_tune.py", "tuned", *options, "--text", *2 * ["input.txt"])
    site = tmp_path / "tuned/site-a.log"
    wait_until(lambda: site.exists() and "'loss'" in site.read_text())
    os.killpg(shown.process.pid, signal.SIGINT)  # as a terminal does
    assert shown.process.wait(LIMIT_S) == 130, shown.log.read_text()
    with pytest.raises(ProcessLookupError):
        os.killpg(shown.process.pid, 0)


@pytest.mark.filterwarnings("ignore")
def test_adapter_has_the_tensor_names_of_peft(
    tmp_path: Path,
) -> None:
    peft, transformers = pytest.importorskip("peft"), pytest.importorskip("transformers")
    base = transformers.AutoModelForCausalLM.from_pretrained(tiny_gpt2(tmp_path))
    config = peft.LoraConfig(target_modules=["c_attn"], modules_to_save=["lm_head"])
    model = peft.get_peft_model(base, config)
    compiled = cast(torch.nn.Module, torch.compile(model))
    files = files_of(compiled, tensors_of(compiled))
    model.save_pretrained(tmp_path / "adapter")
    saved = load_file(tmp_path / "adapter/adapter_model.safetensors")
    assert {files.names.get(name, name) for name in tensors_of(model)} == set(saved)
    assert files.is_adapter and files.architecture == "GPT2LMHeadModel"


@pytest.mark.filterwarnings("ignore")
def test_a_site_whose_tokenizer_differs_is_refused(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    base = tiny_gpt2(tmp_path)
    model, same = (transformers.AutoModelForCausalLM.from_pretrained(base) for _ in range(2))
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    file = base / "tokenizer.json"
    plain = json.loads(file.read_text())
    words = plain["model"]["vocab"]
    plain["model"]["vocab"] = dict(zip(words, reversed(words.values()), strict=True))
    file.write_text(json.dumps(plain))
    another = transformers.AutoTokenizer.from_pretrained(base)
    with serving(tmp_path / "state", settings_of(), new=True) as service:
        invite = invite_to(RUN, (Address("127.0.0.1", service.address.port),), "", SECRET)
        with atoll.join(model, invite=invite, name="ann", tokenizer=tokenizer):
            with pytest.raises(JoinError, match="Use the same tokenizer, labels"):
                atoll.join(same, invite=invite, name="bob", tokenizer=another)
            atoll.join(same, invite=invite, name="bob", tokenizer=tokenizer).close()


@pytest.mark.filterwarnings("ignore")
def test_nested_model_keeps_its_names_unless_there_are_other_layers(
    tmp_path: Path,
) -> None:
    transformers = pytest.importorskip("transformers")
    part = transformers.AutoModelForCausalLM.from_pretrained(tiny_gpt2(tmp_path))
    whole = nn.ModuleDict({"inside": part})
    files = files_of(whole, tensors_of(whole))
    assert files.architecture == "GPT2LMHeadModel"
    assert {files.names[name] for name in tensors_of(whole)} == set(tensors_of(part))
    whole["head"] = nn.Linear(2, 2)
    assert not files_of(whole, tensors_of(whole)).texts


@pytest.mark.parametrize(
    ("script", "library", "options"),
    [
        ("lightning_module.py", "lightning", ("--text", "input.txt")),
        ("accelerated.py", "accelerate", ("--text", "input.txt")),
        ("jax_loop.py", "optax", ()),
    ],
)
def test_library_loop_ends_with_the_run(
    tmp_path: Path, script: str, library: str, options: tuple[str, ...]
) -> None:
    pytest.importorskip(library)
    folder = RunFolder(tmp_path / "reef")
    (tmp_path / "input.txt").write_text(TEXT)
    with served(run_file(tmp_path, 60_000), folder.root):
        options = ("--invite", str(folder.invite), "--name", "ann", *options)
        learner = Example(tmp_path, script, "ann", *options)
        said = learner.ended()
    assert "the run is over: it has reached its full length" in said
    assert float(said.rpartition("loss ")[2].split()[0].rstrip(",")) < 4.5, "of 5.5 or more"


@pytest.mark.filterwarnings("ignore")
def test_trainer_shuffles_with_the_learners_seed() -> None:
    pytest.importorskip("transformers")
    accelerate = pytest.importorskip("accelerate")
    from atoll.integrations.transformers import AtollCallback

    config = accelerate.DataLoaderConfiguration(use_seedable_sampler=True)  # as Trainer has it

    def order(seed: int) -> list[int]:
        torch.manual_seed(42)
        loader = torch.utils.data.DataLoader(cast(Any, range(50)), shuffle=True)
        loader = accelerate.Accelerator(dataloader_config=config).prepare(loader)
        with own_order(loader, seed):
            return [int(item) for item in loader]

    assert order(1) == order(1) != order(2)
    AtollCallback("run.invite").on_log(None, None, None, {"eval_loss": 1.0})  # before it trains
