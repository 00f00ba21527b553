"""A command that trains without a torch optimizer is stopped early. A preparation isn't."""

from __future__ import annotations

from pathlib import Path

import pytest

from cli.served import command
from launcher.sites import Run, run
from learner.unedited.test_any_command import LOOP

__all__ = ["run"]  # a fixture
pytestmark = pytest.mark.slow
# Through `.data`, as fastai does it, torch doesn't count the change.
BY_HAND = """
for step in range(300):
    model[0](rows[:16]).square().mean().backward()
    model(rows[:16]).square().mean().backward()
    for weight in model.parameters():
        weight.data -= 0.01 * weight.grad
        weight.grad = None
    print("update", step)
"""
MASTER_WEIGHTS = """
masters = [weight.detach().clone() for weight in model.parameters()]
of_masters = torch.optim.SGD(masters, 0.01)
for step in range(300):
    model(rows[:16]).square().mean().backward()
    for master, weight in zip(masters, model.parameters()):
        master.grad, weight.grad = weight.grad, None
    of_masters.step()
    for master, weight in zip(masters, model.parameters()):
        weight.data.copy_(master)
"""
GRADIENTS = """
for batch in loader:
    model(batch).square().mean().backward()
"""
ADVERSARIAL_INPUT = """
for step in range(100):
    noisy = rows[:16].clone().requires_grad_()
    model(noisy).square().mean().backward()
    rows[:16] += 0.001 * noisy.grad.sign()
"""
ODD_WAYS = """
table = torch.nn.Parameter(torch.eye(4).to_sparse())
torch.sparse.sum(table).backward()
compiled = torch.compile(lambda batch: model(batch).sum().backward(), backend="eager")
for batch in rows.split(128):
    compiled(batch)
"""
JOINS_LATER = f"{BY_HAND}\nimport atoll\natoll.attach(model, optimizer)"


def test_updates_by_hand_are_stopped_early_unless_the_user_says_otherwise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EPOCHS", "1")
    Path("train.py").write_text(LOOP.replace("# before", BY_HAND).replace("4096", "640"))
    site = "--site", "here", "--", "python", "train.py"
    assert command("up", *site) == 2
    said = " ".join(capsys.readouterr().err.split())
    assert "without a torch optimizer" in said and "--wait-for-optimizer" in said
    assert "update 19" in said and "update 20" not in said
    assert command("up", "--wait-for-optimizer", *site) == 0


def test_optimizer_of_copies_does_not_let_a_site_train_alone(run: Run) -> None:
    script = run.begin("--steps", 30).script(LOOP.replace("# before", MASTER_WEIGHTS))
    run.site("ann", "--", *script).exits_with(2)


@pytest.mark.parametrize(
    ("preparation", "options"),
    [
        (GRADIENTS + ADVERSARIAL_INPUT + ODD_WAYS, ()),
        (JOINS_LATER, ()),
        (BY_HAND, ("--wait-for-optimizer",)),
    ],
    ids=["only gradients", "joins by itself", "the user says so"],
)
def test_preparation_is_not_stopped(run: Run, preparation: str, options: tuple[str, ...]) -> None:
    script = run.begin("--steps", 30, "--learners", 1).script(LOOP.replace("# before", preparation))
    run.site("ann", *options, "--", *script).exits_with(0)
