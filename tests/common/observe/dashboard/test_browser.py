"""The page in a real browser, with a real syncer that is killed and restarted."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from atoll.common.observe.dashboard import SiteOutput, saved
from atoll.launcher.config.run_folder import free_port
from common.observe.dashboard.made_up import history_of
from syncer.client import Client, Merger, begun, settings_of, until
from syncer.processes import running, syncer

CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")
DRIVER = shutil.which("chromedriver")
pytestmark = [
    pytest.mark.heavy,
    pytest.mark.skipif(
        not (CHROMIUM and DRIVER),
        reason="needs chromium and chromedriver: apt-get install chromium chromium-driver",
    ),
]
HOSTILE = "<img src=x onerror=\"document.title='taken'\">"


@pytest.fixture
def page(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    webdriver = pytest.importorskip("selenium.webdriver", reason="needs selenium")
    options = webdriver.ChromeOptions()
    options.binary_location = CHROMIUM
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    for argument in ("--headless=new", "--disable-background-networking", "--window-size=1280,900"):
        options.add_argument(argument)
    options.add_argument("--host-resolver-rules=MAP reef.example.org 127.0.0.1")
    if os.geteuid() == 0:
        options.add_argument("--no-sandbox")  # which it cannot have as root
    monkeypatch.setenv("NO_PROXY", "*")
    driver = webdriver.Chrome(options, webdriver.ChromeService(DRIVER))
    try:
        yield driver
    finally:
        driver.quit()


def complaints(page: Any) -> list[str]:
    """Errors of the page. Those of the browser about a missing syncer don't count."""
    said = [each["message"] for each in page.get_log("browser") if each["level"] == "SEVERE"]
    return [each for each in said if "net::ERR_" not in each]


def text(page: Any, selector: str) -> str:
    found = page.execute_script(f"return document.querySelector('{selector}')?.innerText ?? ''")
    return str(found)


def test_page_follows_a_run_through_a_restart(tmp_path: Path, page: Any) -> None:
    port = free_port()
    settings = settings_of(port=port)
    with running(syncer(tmp_path, settings, "--new")) as process:
        process.ready()
        page.get(f"http://127.0.0.1:{port}/")
        anna = begun(port, "anna")
        ben = Client(port, "ben", f"1 on {HOSTILE}")
        ben.hello()
        ben.train()
        merger = Merger(anna)
        merger.round()
        until(lambda: "training" in text(page, "#learners tr"), "anna, merged")
        until(lambda: "ben" in text(page, "#learners"), "ben")
        assert HOSTILE in text(page, "#learners"), "a text, and nothing more"
        steps = text(page, "#totals")
        merger.round()
        until(lambda: text(page, "#totals") != steps, "figures that move")

        lost_s = time.monotonic()
        ben.close()
        until(lambda: "away" in text(page, "#learners"), "ben, away")
        assert time.monotonic() - lost_s < 3
        assert "1 of 2 sites connected" in text(page, "#why")
        process.popen.kill()
        until(lambda: text(page, "#state").lower() == "unknown", "that nothing is known")
        anna.close()
    with running(syncer(tmp_path, settings)) as process:
        process.ready()
        until(lambda: "restarted" in text(page, "#events"), "the syncer's return")
        anna.greet()
        anna.await_welcome()
        until(lambda: text(page, "#learners tr").count("away") == 0, "anna's return")
        anna.close()
    assert complaints(page) == []
    assert "taken" not in page.title


def test_page_without_its_password_says_how_to_open_it(tmp_path: Path, page: Any) -> None:
    with running(syncer(tmp_path, settings_of(), "--new")) as process:
        page.get(f"http://reef.example.org:{process.ready()['port']}/")
        until(lambda: text(page, "#state").lower() == "unknown", "that it can't be shown")
        fix = "open it with `atoll watch RUN --open`"
        assert text(page, "#why") == f"this page needs a password: {fix}"


@pytest.mark.parametrize("num_islands", [3, 64])
def test_a_saved_run_opens_without_a_syncer(tmp_path: Path, page: Any, num_islands: int) -> None:
    file = tmp_path / "run.html"
    outputs = {"island-0": SiteOutput("python train.py", HOSTILE)}
    file.write_text(saved(history_of(tmp_path, num_islands, 400), outputs), encoding="utf-8")
    page.get(file.as_uri())
    assert text(page, "#state").lower() == "healthy"
    point = "const m = document.getElementById('moment'); m.value = arguments[0];"
    page.execute_script(f"{point} m.dispatchEvent(new Event('input'))", "500")
    until(lambda: "inputs, loss" in text(page, "#then"), "what was at that moment")
    assert ("island-2" if num_islands == 3 else "median") in text(page, "#loss .u-legend")
    assert ("island-2" in text(page, "#heldOut .u-legend")) == (num_islands == 3)
    assert text(page, "#loss .u-legend").startswith("steps")
    assert "python train.py" in text(page, "#printed") and HOSTILE in text(page, "#printed")
    assert "grad_norm" in text(page, "#training")
    smooth = "const s = document.getElementById('smoothing'); s.value = arguments[0];"
    legends = set()
    for value in ("0", "100"):
        page.execute_script(f"{smooth} s.dispatchEvent(new Event('input'))", value)
        legends.add(text(page, "#then") + text(page, "#loss .u-legend"))
    assert len(legends) == 2
    assert complaints(page) == []


def test_charts_go_on_after_the_count_of_steps_has_fallen(tmp_path: Path, page: Any) -> None:
    """As when a second founder has twice the batch."""
    past, file = history_of(tmp_path, 3, 400), tmp_path / "run.html"
    for index in range(len(past.figures) * 3 // 4, len(past.figures)):
        past.figures[index] = past.figures[index]._replace(steps=past.figures[index].steps // 2)
    file.write_text(saved(past, {}), encoding="utf-8")
    page.get(file.as_uri())
    point = "const m = document.getElementById('moment'); m.value = arguments[0];"
    shown = []
    for moment in (500, 700, 800, 990):
        page.execute_script(f"{point} m.dispatchEvent(new Event('input'))", moment)
        time.sleep(0.3)
        number, *unit = text(page, "#loss .u-value").split()
        shown.append(float(number) * (1000 if unit else 1))
    assert shown == sorted(set(shown)) and complaints(page) == []
