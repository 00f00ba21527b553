"""What `atoll up` decides from the file alone, before it contacts any machine."""

from __future__ import annotations

import io
import json
import subprocess
import tarfile
import tomllib
from pathlib import Path

import pytest

from atoll.cli.up_run_file import job_table, run_file_text
from atoll.core.settings import SettingsError
from atoll.launcher.config.plan_file import read_setup
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import sites_in
from atoll.launcher.config.ssh_command import read_place
from atoll.launcher.engines import label_of
from atoll.launcher.working_folder import pack_working_folder
from atoll.simulator.predict import predict
from cli.served import command

NO_RUN = RunFolder(Path("unused"))
HEAD = '[launch]\ncommand = "python train.py"\n'
BOX = '[[site]]\nname = "box"\non = "ssh://me@box"\n'
CLOUD = '[[site]]\nname = "cloud"\non = "sky://aws"\ngpus = "A100:8"\n'


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        (BOX, "site box has nothing to run"),
        (HEAD + BOX + BOX, "the name 'box' is taken"),
        (
            HEAD + BOX.replace("ssh://me@", ""),
            "'box' isn't a place: for a machine with SSH, write ssh://box",
        ),
        (HEAD + BOX.replace("me@box", "-oProxyCommand=x"), "write HOST, USER@HOST or"),
        (HEAD + BOX + "gpu = 8", "[site box] unknown setting 'gpu': did you mean 'gpus'?"),
        (HEAD + BOX + "options.time = 1", "box: `options` means nothing on ssh://me@box"),
        (HEAD + BOX.replace("me@box", "a,b"), "box has 2 nodes, which would each train alone"),
        (HEAD + 'secrets = ["NOT_SET"]\n' + BOX, "need the secret NOT_SET, but it isn't set here"),
        (HEAD + 'secrets = ["TOKEN=hf_1"]\n' + BOX, "need names of variables, such as HF_TOKEN"),
        (HEAD + BOX + "spot = true", "syncer (ssh://me@box) may lose its machine, and the run's"),
        (HEAD + CLOUD, "the syncer (sky://aws) may lose its machine"),
        (HEAD + 'at = "/shared"\n' + CLOUD, "(sky://aws) can't see a folder"),
        (
            HEAD + BOX + "[service]\nmax_cost = 9",
            "max_cost needs price_per_gb, or a price_per_hour",
        ),
        (HEAD + BOX + '[service]\nray = "auto"', "mergers on Ray need a store"),
        (HEAD + 'at = "s3://b"\n' + CLOUD.replace("aws", "slurm"), "use slurm:// instead"),
    ],
    ids=lambda each: "" if "\n" in each else each[:30],
)
def test_mistake_is_refused_with_its_fix(
    text: str, says: str, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("reef.toml").write_text(text)
    assert command("up", "reef.toml") == 2
    said = " ".join(capsys.readouterr().err.split())
    assert says in said and "hf_1" not in said
    assert not Path(".atoll").exists()


def test_print_shows_every_engine_without_secrets(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TOKEN", "hf_secret")
    places = ["here", "slurm://me@login.example.org/gpu", "ssh://me@10.0.0.7:2222", "here"]
    places += ["k8s://arn:aws:eks:eu:1:cluster/big/team", "ray://head", "sky://gcp"]
    options = ["--name", "reef", "--secret", "TOKEN", "--gpus", "A100:8", "--image", "ours:1"]
    options += [word for each in places for word in ("--site", each)]
    assert command("up", *options, "--print", "--", "torchrun", "my train.py", "--json") == 0
    said = capsys.readouterr().out
    file, *parts = said.split("# ======== ")[1:]
    names = [each.name for each in sites_in(tomllib.loads(file.partition("\n")[2])).sites]
    assert names == ["here", "login", "10-0-0-7", "here-2", "arn", "head", "gcp"]
    assert parts[0].startswith("syncer on ssh://me@10.0.0.7:2222")
    assert "#SBATCH --gres=gpu:A100:8" in parts[2]
    job = json.loads(parts[5].split("---\n")[-1])
    assert job["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"]
    assert "hf_secret" not in said and not Path(".atoll").exists()


def test_plan_reads_the_same_file() -> None:
    text = f"params = 1e9\n[run]\nbudget_tokens = 5_000_000_000\n{HEAD}[syncer]\ncores = 8\n"
    Path("reef.toml").write_text(f"{text}{BOX}count = 2\nstep_s = 3\nprice_per_hour = 2")
    setup = read_setup(Path("reef.toml"))
    assert [(each.name, each.price_per_hour) for each in setup.sites] == [("box", 2), ("box-2", 2)]
    assert (setup.tokens, setup.syncer.cores) == (5e9, 8)
    assert command("plan", "reef.toml") == command("up", "reef.toml", "--print") == 0


@pytest.mark.slow
def test_plan_takes_a_length_in_steps_and_a_link_that_is_as_fast_both_ways() -> None:
    text = f"params = 2e7\n[run]\nbudget_steps = 1400\n{HEAD}{BOX}count = 2\n"
    Path("reef.toml").write_text(text)
    with pytest.raises(SettingsError, match="step_s = 2 and up_mbit_s"):
        read_setup(Path("reef.toml"))
    Path("reef.toml").write_text(f"{text}step_s = 0.4\nup_mbit_s = 20")
    setup = read_setup(Path("reef.toml"))
    assert [site.down_mbit_s for site in setup.sites] == [20, 20]
    version_0_s = 2 * 16
    assert predict(setup).hours * 3600 == pytest.approx(version_0_s + 700 * 0.4, rel=0.1)


def test_names_stay_different_in_a_form_that_any_engine_takes() -> None:
    names = ["site-a", "Site_A", "site_a", "x" * 70, "x" * 71]
    labels = [label_of(each) for each in names]
    assert labels[0] == "site-a" and len({*labels}) == 5 and max(map(len, labels)) <= 63


def packed_names(commands: str = "") -> set[str]:
    with tarfile.open(fileobj=io.BytesIO(pack_working_folder(Path.cwd(), commands).packed)) as tar:
        return {*tar.getnames()}


@pytest.mark.parametrize("is_repository", [True, False])
def test_working_folder_travels_without_keys_environments_and_ignored_files(
    is_repository: bool,
) -> None:
    kept = {".gitignore", "train.py", "conf/sft.yaml"}
    left = {"data/big", "runs/a/run.invite", "runs/a/keys/secret", "b.invite", "env/pyvenv.cfg"}
    for name in kept | left | {"env/bin/python", "a-model/atoll.json", "conf/a.log"}:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text("data/\n*.log")
    if is_repository:
        subprocess.run(["git", "init", "-q"], check=True)
    assert packed_names() == kept
    assert Path(".git").exists() == is_repository


def test_gitignore_counts_without_git_and_in_subfolders(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    for name in ("a.log", "own/a.log", "own/b.log", "own/big", "big"):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).touch()
    Path(".gitignore").write_text("*.log\n.gitignore")
    Path("own/.gitignore").write_text("!a.log\n/big")
    assert packed_names() == {"own/a.log", "big"}


def test_env_files_only_travel_if_they_are_named() -> None:
    for name in (".env", ".env.prod", "train.py"):
        Path(name).touch()
    Path(".gitignore").write_text(".env")
    assert packed_names("python train.py") == {".gitignore", "train.py"}
    assert packed_names("set -a; . ./.env; python train.py") == {".gitignore", "train.py", ".env"}
    assert pack_working_folder(Path.cwd(), "source .env").withheld == [Path(".env.prod")]


@pytest.mark.parametrize("name", ["conf/${STAGE}.env", "*.env", "$(hostname).env", '"$A".env'])
def test_end_of_another_name_does_not_name_the_env_file(name: str) -> None:
    Path(".env").touch()
    assert not packed_names(f"source {name}; train")
    assert packed_names("export $(cat '.env')") == {".env"}


def test_private_keys_only_travel_if_they_are_named() -> None:
    for name, kind in {"box.pem": "RSA PRIVATE KEY", "id": "OPENSSH PRIVATE KEY"}.items():
        Path(name).write_text(f"# for the box\n-----BEGIN {kind}-----\n" + "A" * 100_000)
    Path("ca.pem").write_text("-----BEGIN CERTIFICATE-----\n")
    assert packed_names() == {"ca.pem"}
    assert packed_names("ssh -i id git@host") == {"ca.pem", "id"}


def test_nothing_travels_if_git_fails_in_a_repository() -> None:
    subprocess.run(["git", "init", "--quiet"], check=True)
    Path(".git/index").write_text("damaged")
    with pytest.raises(SettingsError, match="Git can't say"):
        packed_names()


def test_corrections_become_the_job_table() -> None:
    table = job_table(["training=supervised", 'model = "Net"', "rows=30"])
    tables = {"run": {"run": "reef"}, "job": table, "launch": {"command": "train"}}
    job = (
        sites_in(tomllib.loads(run_file_text(tables, [read_place("here")], "", "reef", NO_RUN)))
        .syncer_settings()
        .job
    )
    assert (job.training, job.model, job.rows) == ("supervised", "Net", 30)
    with pytest.raises(SettingsError, match="KEY=VALUE"):
        job_table(["supervised"])


def test_site_can_add_words_to_the_command() -> None:
    tables = {"run": {"run": "reef"}, "launch": {"command": "train --batch 8"}}
    text = run_file_text(
        tables, [*map(read_place, ["here", "here --batch '2'"])], "", "reef", NO_RUN
    )
    commands = [site.command for site in sites_in(tomllib.loads(text)).sites]
    assert commands == ["train --batch 8", "train --batch 8 --batch '2'"]
