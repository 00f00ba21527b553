"""Under `atoll up`, what a plain script saves after its loop is the run's final model."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from cli.served import command

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
SCRIPT = """
import os, time, torch
from torch import nn
name = os.environ["ATOLL_NAME"]
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Linear(16, 8))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
loader = torch.utils.data.DataLoader(torch.randn(1600, 8), 32, shuffle=True)

def train():
    model.train()
    losses = []
    for rows in loader:
        optimizer.zero_grad()
        losses.append((model(rows) - 2 * rows).square().mean())
        losses[-1].backward()
        optimizer.step()
        time.sleep(0.01 if name == "here" else 0.02)
    return sum(losses) / len(losses)

@torch.inference_mode()
def test():
    model.eval()
    return [(model(rows) - 2 * rows).square().mean().item() for rows in loader]

def count():
    return sum(len(rows) for rows in loader)

for epoch in range(8):
    train()
    test()
    torch.save(model, f"{name}-epoch.pt")
torch.save({"losses": test(), "weights": model.state_dict(), "rows": count()}, f"{name}.pt")
torch.save(model, f"{name}-whole.pt")
with torch.serialization.safe_globals([nn.Sequential, nn.Linear, nn.BatchNorm1d]):
    for whole in (f"{name}-whole.pt", f"{name}-epoch.pt"):
        torch.load(whole)  # it would refuse any hook
torch.export.export(model, (torch.randn(4, 8),))
print("all is saved")
"""


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def up(script: str, *options: object) -> int:
    Path("train.py").write_text(script)
    sites = ("--site", "here", "--site", "here")
    return command("up", "--name", "reef", *sites, *options, "--", "python", "train.py")


def test_script_saves_the_final_model(capsys: pytest.CaptureFixture[str]) -> None:
    assert up(SCRIPT) == 0
    shown = [line for line in capsys.readouterr().err.splitlines() if line.startswith("  | ")]
    assert "a slice of" in shown[0] and shown[-1] == "  | all is saved"
    # By the time that `up` looks, the slices may follow the sites' speeds. Each then has its line.
    batches = "\n".join(shown).partition("| steps")[0]
    rows = [int(each) for each in re.findall(r"a slice of (\d+) of the 32 samples", batches)]
    assert rows == [16] or (len(rows) == 2 and sum(rows) == 32), shown
    assert command("down", "reef") == 0
    export = load_file("reef-model/model.safetensors")
    for name in ("here", "here-2"):
        saved = torch.load(f"{name}.pt")
        assert len(saved["losses"]) == 50 and max(saved["losses"]) < 0.5  # at first it is over 4
        assert saved["rows"] == 1600
        floats = {key: value for key, value in export.items() if value.is_floating_point()}
        assert "1.running_mean" in floats
        torch.testing.assert_close({key: saved["weights"][key] for key in floats}, floats)


@pytest.mark.extended
def test_script_can_go_back_to_its_best_checkpoint() -> None:
    script = SCRIPT.replace(
        "for epoch in range(8)", "best = copy.deepcopy(model)\nfor epoch in (0, 1)"
    )
    script = script.replace(
        "torch.save({", "model.load_state_dict(best.state_dict())\ntorch.save({"
    )
    assert up(f"import copy\n{script}") == 0
    assert command("down", "reef") == 0
    assert min(torch.load("here.pt")["losses"]) > 2, "it is the untrained one"
    best, export = torch.load("here.pt")["weights"], load_file("reef-model/model.safetensors")
    assert (best["2.weight"] - export["2.weight"]).abs().max() > 0.1


@pytest.mark.extended
def test_moving_average_that_is_copied_into_the_model_is_saved_but_not_sent() -> None:
    """Its "average" is far from the trained weights, so sending it would ruin the run's model."""
    uncounted = "epochs = [0, 1]\nwhile epochs and epochs.pop() >= 0"
    script = SCRIPT.replace("for epoch in range(8)", uncounted)
    swap = "for weight in model.parameters():\n    weight.data.fill_(7)\ntorch.save({"
    assert up(script.replace("torch.save({", swap)) == 0
    assert command("down", "reef") == 0
    assert (torch.load("here.pt")["weights"]["2.weight"] == 7).all()
    assert load_file("reef-model/model.safetensors")["2.weight"].abs().max() < 2


@pytest.mark.extended
def test_advice_about_the_base_model_can_be_followed_after_down(
    capsys: pytest.CaptureFixture[str],
) -> None:
    freeze = (
        "model[0].requires_grad_(False)\nsave_file(model[0].state_dict(), f'{name}.safetensors')"
    )
    script = SCRIPT.replace("optimizer = ", f"{freeze}\noptimizer = ").replace(
        "range(8)", "range(1)"
    )
    assert up(f"from safetensors.torch import save_file\n{script}") == 0
    assert command("down", "reef") == 0
    advice = re.search(r"atoll (export .*)", capsys.readouterr().out)[1]
    assert command(*advice.replace("BASE", "here.safetensors").split()) == 0
    whole, saved = load_file("FOLDER/model.safetensors"), torch.load("here.pt")["weights"]
    del saved["1.num_batches_tracked"]
    torch.testing.assert_close(whole, dict(saved), rtol=0, atol=0)


def test_up_says_if_the_last_lines_cannot_run(capsys: pytest.CaptureFixture[str]) -> None:
    assert up(SCRIPT.replace("for epoch in range(8)", "while True"), "--steps", 200) == 0
    said = " ".join(capsys.readouterr().err.split())
    assert "its last lines won't run" in said, "at the first step"
    assert "its last lines don't run. Get the merged model with `atoll down`" in said
    assert not Path("here.pt").exists()
