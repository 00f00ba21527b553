"""TRL's GRPOTrainer, whose sampler has its own random generator."""

from __future__ import annotations

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from atoll.launcher.config.run_folder import RunFolder
from cli.served import atoll, command, served
from examples.test_examples import run_file, wait_until
from integrations.test_examples_of_libraries import Example, tiny_gpt2
from learner.dataloader.test_dealing import own_order

pytestmark = pytest.mark.heavy
trl = pytest.importorskip("trl")
datasets = pytest.importorskip("datasets")
GENERATIONS = 4


@pytest.mark.filterwarnings("ignore")
def test_learners_get_different_prompts_each_repeated(tmp_path: Path) -> None:
    rows = datasets.Dataset.from_dict({"prompt": [f"to be {n}" for n in range(100)]})
    asked = trl.GRPOConfig(
        str(tmp_path),
        per_device_train_batch_size=2 * GENERATIONS,
        num_generations=GENERATIONS,
        use_cpu=True,
        bf16=False,
        report_to="none",
    )
    base = str(tiny_gpt2(tmp_path))

    def prompts(seed: int) -> list[str]:
        trainer = trl.GRPOTrainer(base, lambda **_: [0.0], asked, train_dataset=rows)
        loader = trainer.get_train_dataloader()
        with own_order(loader, seed):
            return [row["prompt"] for row in next(iter(loader))]

    ann, bob = prompts(1), prompts(2)
    assert ann == prompts(1) and not set(ann) & set(bob)
    assert [ann.count(each) for each in ann] == [GENERATIONS] * len(ann)
    assert ann == sorted(ann, key=ann.index), "those of one prompt stand together"


@pytest.mark.filterwarnings("ignore")
def test_two_sites_train_with_grpo_and_report_rewards(tmp_path: Path) -> None:
    folder, base = RunFolder(tmp_path / "reef"), tiny_gpt2(tmp_path)
    with served(run_file(tmp_path, 10**9), folder.root), ExitStack() as stack:
        sites = []
        for name in ("ann", "bob"):
            (tmp_path / name).mkdir()
            options: tuple[str | Path, ...] = (
                "--invite",
                folder.invite,
                "--name",
                name,
                "--model",
                base,
            )
            sites.append(Example(tmp_path / name, "grpo.py", name, *options))
            stack.callback(sites[-1].kill)

        def rewarded() -> bool:
            assert all(each.process.poll() is None for each in sites), sites[0].log.read_text()
            status = json.loads(atoll("watch", folder.root, "--json", "--once").stdout)
            shown = [each["figures"] for each in status["sites"].values()]
            return len(shown) == 2 and all("reward" in each for each in shown)

        wait_until(rewarded)
        options = ("--invite", folder.invite, "--model", base, "--prompt", "to be")
        generating = Example(tmp_path, "rollouts.py", "rollouts", *options)
        stack.callback(generating.kill)

        def versions() -> set[int]:
            assert generating.process.poll() is None, generating.log.read_text()
            lines = generating.log.read_text().splitlines()
            return {json.loads(each)["version"] for each in lines if each.startswith("{")}

        wait_until(lambda: len(versions()) > 2)
        assert command("down", "--only-stop", folder.root) == 0
        assert all("the run is over: stopped" in each.ended() for each in sites)
        generating.ended()
    models = [*tmp_path.glob("*/taught-here/model.safetensors")]
    assert len({each.read_bytes() for each in models}) == 1 and len(models) == 2
