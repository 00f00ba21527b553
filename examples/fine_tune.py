"""Fine-tunes one model at two sites on this machine, and compares that with training alone.

python examples/fine_tune.py
python examples/fine_tune.py --model gpt2 --text ours.txt theirs.txt --steps 400 --lora

The first command takes a few minutes on a laptop. One site trains on Python's manual, the other on
Python code. Each site runs `trainer.py`, which you can copy and adapt. This script prints every
command it runs. On two machines, use the same commands, but pass `--address HOST` to `atoll init`.
"""

from __future__ import annotations

import argparse
import json
import shlex
import signal
import socket
import subprocess
import sys
import sysconfig
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

SITES = ("site-a", "site-b")
TRAINED_SHARE = 0.9
"""The share of each text to train on. The rest is for comparing the models."""
WINDOW, NUM_WINDOWS = 128, 32
"""The length of a test window in tokens, and the number of windows from each text."""
ATOLL = (sys.executable, "-m", "atoll")
TRAINER = (sys.executable, str(Path(__file__).with_name("trainer.py")))


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Fine-tune a model at two sites, together and then each alone.",
        epilog="Other options, such as --lora, go to trainer.py.",
    )
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name or folder")
    parser.add_argument("--text", type=Path, nargs=2, help="a file of text for each site")
    parser.add_argument(
        "--steps", type=int, default=80, help="steps to merge, counted over both sites"
    )
    parser.add_argument("--dir", type=Path, help="a new folder for all results")
    options, more = parser.parse_known_args()
    folder = options.dir or Path("runs") / time.strftime("tuned-%Y%m%d-%H%M%S")
    texts = [file.read_text() for file in options.text] if options.text else pythons_own()
    ends = [round(TRAINED_SHARE * len(text)) for text in texts]
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stops the sites, like Ctrl-C
    try:
        begin(folder, options.steps)
        for name, text, end in zip(SITES, texts, ends, strict=True):
            (folder / f"{name}.txt").write_text(text[:end])
        train_together(folder, ["--model", options.model, *more])
        train_alone(folder, ["--model", options.model, *more])
        held_out = [text[end:] for text, end in zip(texts, ends, strict=True)]
        compare(folder, options.model, held_out)
    except KeyboardInterrupt:
        sys.exit(130)


def pythons_own() -> list[str]:
    """Two different texts that come with Python: its manual, and the library's code."""
    from pydoc_data.topics import topics

    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    return ["\n\n".join(topics.values()), "\n\n".join(file.read_text() for file in files)]


# ---------------------------------------------------------------- the commands


def begin(folder: Path, num_steps: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    budget = ("--sites", len(SITES), "--steps", num_steps)
    words = show(*ATOLL, "init", folder, "--address", address, *budget)
    if subprocess.run(words, stdout=subprocess.DEVNULL, check=False).returncode:
        sys.exit(1)  # atoll has printed the reason


def train_together(folder: Path, options: list[str]) -> None:
    """At real sites, you would run each of these commands in its own terminal."""
    commands = {"syncer": [*ATOLL, "syncer", folder / f"{folder.name}.toml"]}
    for name in SITES:
        who = ["--invite", folder / "run.invite", "--name", name]
        what = ["--text", folder / f"{name}.txt", "--out", folder / name]
        commands[name] = [*TRAINER, *who, *what, *options]
    run(folder, commands, [*ATOLL, "watch", folder])
    run(folder, {}, [*ATOLL, "export", folder, "--out", folder / "together"])


def train_alone(folder: Path, options: list[str]) -> None:
    print("\nNow each site alone, for as many steps as in the run:")
    commands = []
    for name in SITES:
        state = json.loads((folder / name / "trainer_state.json").read_text())
        what = ["--text", folder / f"{name}.txt", "--out", folder / f"{name}-alone"]
        commands.append([*TRAINER, "--steps", state["global_step"], *what, *options])
    shown, other = commands
    run(folder, {"site-b-alone": other}, shown)


def run(folder: Path, others: dict[str, list[Any]], shown: list[Any]) -> None:
    """Run commands in parallel, and wait for all of them to exit.

    `shown` prints to the terminal, the others to log files. If one fails, or after Ctrl-C, all are
    stopped.
    """
    started = {}
    try:
        for name, command in {**others, "": shown}.items():
            log = (folder / f"{name}.log").open("wb") if name else None
            started[name] = subprocess.Popen(show(*command), stdout=log, stderr=log)
        while any(process.poll() is None for process in started.values()):
            for name, process in started.items():
                if process.poll():
                    sys.exit(f"{name} failed: see {folder / name}.log" if name else 1)
            time.sleep(0.1)
    finally:
        for process in started.values():
            process.send_signal(signal.SIGINT)
        for process in started.values():
            with suppress(subprocess.TimeoutExpired):
                process.wait(10)
            process.kill()


def show(*command: object) -> list[str]:
    """Print a command as you would type it."""
    words = [str(word) for word in command]
    text = shlex.join(words).replace(f"{sys.executable} -m atoll", "atoll")
    print("$", text.replace(sys.executable, "python"), flush=True)
    return words


# ---------------------------------------------------------------- the comparison


def compare(folder: Path, base: str, texts: list[str]) -> None:
    """Compare all models on held-out text: their loss, and how they continue a line of it."""
    import torch  # deferred, so that the first command starts immediately
    from transformers import AutoModelForCausalLM, AutoTokenizer, logging

    logging.set_verbosity_error()
    logging.disable_progress_bar()
    tokenizer = AutoTokenizer.from_pretrained(base)
    models = {"before": base, **{f"{name} alone": folder / f"{name}-alone" for name in SITES}}
    models["together"] = folder / "together"
    samples: dict[str, list[str]] = {first_line(text): [] for text in texts}
    print("\nLoss on text that nobody trained on (lower is better):\n")
    print(f"{'':14}", *(f"{name + ' text':>12}" for name in SITES), f"{'mean':>8}")
    for name, path in models.items():
        model: Any = AutoModelForCausalLM.from_pretrained(path)
        losses = []
        for text in texts:
            ids = torch.tensor(tokenizer(text, verbose=False)["input_ids"][: WINDOW * NUM_WINDOWS])
            windows = ids[: len(ids) // WINDOW * WINDOW].view(-1, 1, WINDOW)
            with torch.no_grad():
                window_losses = [model(input_ids=each, labels=each).loss for each in windows]
            losses.append(torch.stack(window_losses).mean().item())
        mean = sum(losses) / len(losses)
        print(f"{name:14}", *(f"{loss:12.3f}" for loss in losses), f"{mean:8.3f}", flush=True)
        for line, sample in samples.items():
            torch.manual_seed(1)
            begun = tokenizer(line, return_tensors="pt")
            ids = model.generate(**begun, max_new_tokens=60, do_sample=True, top_k=20)[0]
            more = tokenizer.decode(ids[begun["input_ids"].shape[1] :])
            sample.append(f"{name:14} {' '.join(more.split())}")
    for line, sample in samples.items():
        print(f"\nHow they continue {line!r}:\n", *sample, sep="\n")
    print(f"\nThe model is in {folder / 'together'}.")


def first_line(text: str) -> str:
    """A line for the models to continue. It is long enough to show what kind of text this is."""
    lines = (line for line in text.splitlines() if len(line) > 40 and not line[0].isspace())
    return next(lines, text[:40])


if __name__ == "__main__":
    main()
