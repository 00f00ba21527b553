"""The dashboard in a real browser, with a real syncer that is killed and restarted."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from atoll.common.observe.dashboard import SiteOutput, standalone_html
from atoll.launcher.config.ports import free_port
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
def dashboard(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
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


def complaints(dashboard: Any) -> list[str]:
    """Errors of the dashboard. Those of the browser about a missing syncer don't count."""
    said = [each["message"] for each in dashboard.get_log("browser") if each["level"] == "SEVERE"]
    return [each for each in said if "net::ERR_" not in each]


def text(dashboard: Any, selector: str) -> str:
    found = dashboard.execute_script(
        f"return document.querySelector('{selector}')?.innerText ?? ''"
    )
    return str(found)


def test_dashboard_follows_a_run_through_a_restart(tmp_path: Path, dashboard: Any) -> None:
    port = free_port()
    settings = settings_of(port=port)
    with running(syncer(tmp_path, settings, "--new")) as process:
        process.ready()
        dashboard.get(f"http://127.0.0.1:{port}/")
        anna = begun(port, "anna")
        ben = Client(port, "ben", f"1 on {HOSTILE}")
        ben.hello()
        ben.train()
        merger = Merger(anna)
        merger.round()
        until(lambda: "training" in text(dashboard, "#learners tr"), "anna, merged")
        until(lambda: "ben" in text(dashboard, "#learners"), "ben")
        assert HOSTILE in text(dashboard, "#learners"), "a text, and nothing more"
        assert not text(dashboard, "#totals"), "it is folded away"
        dashboard.find_element("css selector", "#expert > summary").click()
        width = "return document.querySelector('#traffic canvas').clientWidth"
        until(lambda: dashboard.execute_script(width) > 300, "an unfolded chart")
        steps = text(dashboard, "#totals")
        merger.round()
        until(lambda: text(dashboard, "#totals") != steps, "numbers that move")

        lost_s = time.monotonic()
        ben.close()
        until(lambda: "away" in text(dashboard, "#learners"), "ben, away")
        assert time.monotonic() - lost_s < 3
        assert "1 of 2 sites connected" in text(dashboard, "#why")
        process.popen.kill()
        until(lambda: text(dashboard, "#state").lower() == "unknown", "that nothing is known")
        anna.close()
    with running(syncer(tmp_path, settings)) as process:
        process.ready()
        until(lambda: "restarted" in text(dashboard, "#events"), "the syncer's return")
        anna.greet()
        anna.await_welcome()
        until(lambda: text(dashboard, "#learners tr").count("away") == 0, "anna's return")
        anna.close()
    assert complaints(dashboard) == []
    assert "taken" not in dashboard.title


def test_dashboard_without_its_password_says_how_to_open_it(tmp_path: Path, dashboard: Any) -> None:
    with running(syncer(tmp_path, settings_of(), "--new")) as process:
        dashboard.get(f"http://reef.example.org:{process.ready()['port']}/")
        until(lambda: text(dashboard, "#state").lower() == "unknown", "that it can't be shown")
        fix = "open it with `atoll watch RUN --open`"
        assert text(dashboard, "#why") == f"this dashboard needs a password: {fix}"


@pytest.mark.parametrize("num_islands", [3, 64])
def test_a_saved_run_opens_without_a_syncer(
    tmp_path: Path, dashboard: Any, num_islands: int
) -> None:
    file = tmp_path / "run.html"
    outputs = {"island-0": SiteOutput("python train.py", HOSTILE)}
    file.write_text(
        standalone_html(history_of(tmp_path, num_islands, 400), outputs), encoding="utf-8"
    )
    dashboard.get(file.as_uri())
    assert text(dashboard, "#state").lower() == "healthy"
    point = "const m = document.getElementById('moment'); m.value = arguments[0];"
    dashboard.execute_script(f"{point} m.dispatchEvent(new Event('input'))", "500")
    until(lambda: "inputs, loss" in text(dashboard, "#then"), "what was at that moment")
    assert ("island-2" if num_islands == 3 else "median") in text(dashboard, "#loss .u-legend")
    assert ("island-2" in text(dashboard, "#heldOut .u-legend")) == (num_islands == 3)
    assert text(dashboard, "#loss .u-legend").startswith("steps")
    assert "python train.py" in text(dashboard, "#printed") and HOSTILE in text(
        dashboard, "#printed"
    )
    assert "grad_norm" in text(dashboard, "#metrics")
    smooth = "const s = document.getElementById('smoothing'); s.value = arguments[0];"
    legends = set()
    for value in ("0", "100"):
        dashboard.execute_script(f"{smooth} s.dispatchEvent(new Event('input'))", value)
        legends.add(text(dashboard, "#then") + text(dashboard, "#loss .u-legend"))
    assert len(legends) == 2
    assert complaints(dashboard) == []


def test_charts_go_on_after_the_count_of_steps_has_fallen(tmp_path: Path, dashboard: Any) -> None:
    """As when a second founder has twice the batch."""
    past, file = history_of(tmp_path, 3, 400), tmp_path / "run.html"
    for index in range(len(past.points) * 3 // 4, len(past.points)):
        past.points[index] = past.points[index]._replace(steps=past.points[index].steps // 2)
    file.write_text(standalone_html(past, {}), encoding="utf-8")
    dashboard.get(file.as_uri())
    point = "const m = document.getElementById('moment'); m.value = arguments[0];"
    shown = []
    for moment in (500, 700, 800, 990):
        dashboard.execute_script(f"{point} m.dispatchEvent(new Event('input'))", moment)
        time.sleep(0.3)
        number, *unit = text(dashboard, "#loss .u-value").split()
        shown.append(float(number) * (1000 if unit else 1))
    assert shown == sorted(set(shown)) and complaints(dashboard) == []
