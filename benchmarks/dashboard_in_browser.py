"""How fast a run's dashboard is in a browser, with 64 learners and an hour of data.

It measures the dashboard's size without data, the time until the largest part is shown, and how
long drawing takes for new data (once per second) and while the slider moves (every frame). The
browser is Chromium without a GPU.

    python benchmarks/dashboard_in_browser.py [--islands 64] [--seconds 3600]
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from _common import machine, write_results
from selenium import webdriver

from atoll.common.observe.dashboard import document, standalone_html

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))
from common.observe.dashboard.made_up import history_of

PAINTED = """
const done = arguments[0];
new PerformanceObserver((list) => done(list.getEntries().at(-1).startTime))
  .observe({ type: "largest-contentful-paint", buffered: true });
"""
DRAWN = """
const [what, done] = arguments;
const slider = document.getElementById("moment");
const taken = [];
(async () => {
  for (let turn = 0; turn < 50; turn += 1) {
    await new Promise(requestAnimationFrame);
    const began = performance.now();
    if (what === "news") document.dispatchEvent(new Event("visibilitychange"));
    else {
      slider.value = 20 * turn;
      slider.dispatchEvent(new Event("input"));
    }
    await new Promise(queueMicrotask); // uPlot draws in one
    await new Promise(queueMicrotask);
    document.body.getBoundingClientRect(); // the layout too
    taken.push(performance.now() - began);
  }
  done(taken);
})();
"""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--islands", type=int, default=64)
    parser.add_argument("--seconds", type=int, default=3600)
    arguments = parser.parse_args()
    options = webdriver.ChromeOptions()
    options.binary_location = shutil.which("chromium") or shutil.which("google-chrome") or ""
    for each in ("--headless=new", "--no-sandbox", "--window-size=1280,900"):
        options.add_argument(each)
    driver = webdriver.Chrome(options, webdriver.ChromeService(shutil.which("chromedriver")))
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "run.html"
        past = history_of(Path(folder), arguments.islands, arguments.seconds)
        file.write_text(standalone_html(past), encoding="utf-8")
        first_ms = []
        for _ in range(5):
            driver.get(file.as_uri())
            time.sleep(1.0)
            first_ms.append(driver.execute_async_script(PAINTED))
        news_ms, slider_ms = (
            driver.execute_async_script(DRAWN, what) for what in ("news", "slider")
        )
    driver.quit()
    report = {
        "machine": machine(),
        **vars(arguments),
        "dashboard_bytes": len(document().html.encode()),
        "first_picture_ms": median(first_ms),
        "news_ms": median(news_ms),
        "slider_ms": median(slider_ms),
        "slowest_ms": max(news_ms + slider_ms),
    }
    print({key: value for key, value in report.items() if key != "machine"})
    write_results("dashboard_in_browser", report["machine"]["processor"], report)


if __name__ == "__main__":
    main()
