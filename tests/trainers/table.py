"""The two tables in docs/reference/trainers.md, and the brief one in the README.

Each run of a row is recorded in `runs.json`, and replaces the row's line in the first two tables.
That line has the range of all its runs with this version. The third table is made from the first.
"""

from __future__ import annotations

import json
import re
import subprocess
from typing import TYPE_CHECKING

import atoll
import write_reference
from trainers.row import HERE, Row, all_rows
from trainers.verdict import Alone, Together, judge, share_of_different

if TYPE_CHECKING:  # it needs the extras, and the test of the README has none
    from trainers.play import Player

PAGE = HERE.parents[1] / "docs" / "reference" / "trainers.md"
README = HERE.parents[1] / "README.md"
RUNS = HERE / "runs.json"
RESULTS = (
    "trainer",
    "result",
    "runs",
    "samples per site",
    "distinct samples",
    "gain: export / own files",
)
DETAILS = ("trainer", "versions", "example", "replaced", "samples", "loss alone", "rounds")
LIBRARIES = ("transformers", "accelerate")
"""Their versions matter to Atoll as much as the trainer's."""
LONGEST_REASON = 90
IN_BRIEF = {
    "works with `{": "works with one placeholder",
    "works with `atoll.share`": "works with one more line, and one placeholder",
    "works with half": "works if you split its files among the sites",
    "works": "works as it is",
    "**silently wrong**: the model is worse": "runs, but **its model is worse**",
}
"""The README's words for a result that begins like this. Any other is shown as it is."""


def cells_of(player: Player, alone: Alone, together: Together) -> dict[str, str]:
    """A row's cells, by their headings. Shares are of one machine's result."""
    verdict, reason = judge(alone, together)
    result = f"**{verdict}**" if verdict == "silently wrong" else verdict
    if player.row.needs:
        result += f" with {player.row.needs}"
    if reason is not None:
        result += f": {reason[:LONGEST_REASON]}".replace("|", "/")
    counts, num_rows = sorted(together.received.rows_by_site().values()), alone.received.num_rows
    cells = dict.fromkeys(RESULTS + DETAILS, "–") | {
        "trainer": player.row.title,
        "runs": "1, with a kill" if player.row.kill_step else "1",
        "result": result,
        "versions": _versions(player),
        "example": player.row.example,
        "replaced": player.row.replaced,
        "samples": f"{num_rows:,}",
        "loss alone": f"{alone.untrained_loss:.2f} → {alone.loss:.2f}",
    }
    if together.export_loss is not None:
        exported = alone.share_of_gain(together.export_loss)
        saved = min(map(alone.share_of_gain, together.saved_losses))
        cells["samples per site"] = " + ".join(f"{count / num_rows:.0%}" for count in counts)
        cells["distinct samples"] = f"{share_of_different(alone, together):.0%}"
        cells["gain: export / own files"] = f"{exported:.0%} / {saved:.0%}"
        cells["rounds"] = str(together.num_rounds)
    return cells


def _versions(player: Player) -> str:
    row, environment = player.row, player.environment
    if row.script is None:
        own = environment.version_of(row.packages[0])
    else:
        folder = (player.scripts / row.script).parent
        asked = ["git", "-C", str(folder), "rev-parse", "--short=7", "HEAD"]
        own = subprocess.run(asked, capture_output=True, text=True, check=False).stdout.strip()
    others = [
        f"{name} {version}" for name in LIBRARIES if (version := environment.version_of(name))
    ]
    return ", ".join([own or "not from Git", *others])


def _recorded() -> dict[str, list[dict[str, str]]]:
    """The cells of each row's runs with this version of Atoll."""
    return json.loads(RUNS.read_text()).get(atoll.__version__, {}) if RUNS.exists() else {}


def num_runs(row: Row) -> int:
    return len(_recorded().get(row.name, []))


def record(row: Row, cells: dict[str, str]) -> None:
    """Add a run to `runs.json`, and update the tables."""
    runs = _recorded()
    runs.setdefault(row.name, []).append({heading: cells[heading] for heading in RESULTS[1:]})
    RUNS.write_text(json.dumps({atoll.__version__: runs}, indent=1, sort_keys=True) + "\n")
    _write(cells | summary_of(runs[row.name]))


def summary_of(runs: list[dict[str, str]]) -> dict[str, str]:
    """The cells for several runs of one row: their worst result, and the range of each number."""
    results = [run["result"] for run in runs]
    worst = next((result for result in results if not result.startswith("works")), results[0])
    if results.count(worst) < len(runs):
        worst += f" ({results.count(worst)} of {len(runs)} runs)"
    cells = {"result": worst, "runs": runs[-1]["runs"].replace("1", str(len(runs)))}
    for heading in RESULTS[3:]:
        texts = [run[heading] for run in runs if "%" in run[heading]] or ["–"]
        numbers = zip(*(map(int, re.findall(r"(-?\d+)%", text)) for text in texts), strict=False)
        ranges = (" to ".join(map(str, sorted({min(each), max(each)}))) for each in numbers)
        cells[heading] = re.sub(r"-?\d+%", "{}%", texts[0]).format(*ranges)
    return cells


def _write(cells: dict[str, str]) -> None:
    lines = PAGE.read_text().split("\n")
    titles = [row.title for row in all_rows()]
    for headings in (RESULTS, DETAILS):
        first = lines.index(_line(headings)) + 2
        end = lines.index("", first)
        by_title = {line.split("|")[1].strip(): line for line in lines[first:end]}
        by_title[cells["trainer"]] = _line(tuple(cells[heading] for heading in headings))
        lines[first:end] = [by_title[title] for title in titles if title in by_title]
    PAGE.write_text("\n".join(lines))
    README.write_text(readme())


def readme() -> str:
    """The README as it should be. Its table has a line for each result, the most common first."""
    lines = PAGE.read_text().split("\n")
    first = lines.index(_line(RESULTS)) + 2
    names: dict[str, list[str]] = {}
    gains: dict[str, list[int]] = {}
    for line in lines[first : lines.index("", first)]:
        title, result, *_, gain = line.strip("| ").split(" | ")
        result = next((IN_BRIEF[start] for start in IN_BRIEF if result.startswith(start)), result)
        names.setdefault(result, []).append(title.partition(",")[0])
        gains.setdefault(result, []).extend(map(int, re.findall(r"-?\d+", gain.partition("/")[0])))
    table = [_line(("trainer", "result", "share of one machine's gain")), "|---|---|---|"]
    for result in sorted(names, key=lambda result: -len(names[result])):
        ends = sorted({min(gains[result]), max(gains[result])}) if gains[result] else []
        gain = f"{' to '.join(map(str, ends))}%" if ends else "–"
        table.append(_line((", ".join(dict.fromkeys(names[result])), result, gain)))
    return write_reference.filled(README, {"trainers": "\n".join(table)})


def _line(cells: tuple[str, ...]) -> str:
    return f"| {' | '.join(cells)} |"
