// Draws a run's dashboard (dashboard.html): its state, tables and charts.
//
// All data is in `past`, a `Past` from history.py. It is either embedded in the document (#saved), or
// long-polled from the syncer, which has something new about once a second. `draw` then updates everything.
//
// Some strings, such as names, come from learners, so never insert a string as markup.

const $ = (id) => document.getElementById(id);
const SILENT_S = 5; // after this long without an answer, the state is unknown
const MAX_POINTS = 5000; // beyond this, reload the history, which the syncer has thinned out
const MAX_EVENTS = 300;
const NAMED = 12; // with more learners than this, the charts have no room for names
const NOTHING = { at: 0, status: null, contributed: {}, figures: [], events: [], changes: [] };
// `past.figures` has a row for each point in time. These are its columns, in the order of `Point` in history.py.
const [
  AT,
  TRAINED,
  MERGED,
  LOSS,
  LOWEST,
  HIGHEST,
  HELD_OUT,
  MERGED_S,
  ASKED_S,
  IN_ROUNDS,
  LIVE,
  RECEIVED,
  SENT,
  WAITED_S,
  GRACE_S,
  SHOWN,
  STEPS,
  SITES,
] = Array(18).keys();

const saved = $("saved") && JSON.parse($("saved").textContent);
const outputs = saved ? JSON.parse($("outputs").textContent) : {};
const best = saved ? JSON.parse($("best").textContent) : "";
const token = location.hash.slice(1);
let past = saved || NOTHING;
let heard_ms = performance.now();
let trouble = "";
let moment = 0; // the time selected with the slider or pointer; 0 means the present

// ------------------------------------------------------------------ numbers as text

const clockFace = new Intl.DateTimeFormat([], { timeStyle: "medium", hour12: false }); // slow to create
const clock = (at) => clockFace.format(at * 1000);
const percent = (share) => (share === null ? "–" : `${Math.round(100 * share)}%`);
const stamp = (shown_s) => {
  const day = shown_s < 86400 ? {} : { month: "short", day: "numeric" };
  const parts = { hour: "2-digit", minute: "2-digit", ...(shown_s < 600 && { second: "2-digit" }), ...day };
  return (at) => new Date(at * 1000).toLocaleString([], { hour12: false, ...parts });
};
const digits = (number, count = 3) => number?.toFixed(count) ?? "–";

function scaled(count, units) {
  const [size, unit] = units.find(([size]) => count >= 0.9995 * size) || [1, ""];
  return `${Number((count / size).toFixed(size > 1 ? 1 : 0))}${size > 1 ? " " : ""}${unit}`;
}
const short = (count) =>
  scaled(count, [
    [1e12, "T"],
    [1e9, "B"],
    [1e6, "M"],
    [1e3, "k"],
  ]);
const bytes = (count) =>
  scaled(count, [
    [1e9, "GB"],
    [1e6, "MB"],
    [1e3, "kB"],
    [1, " B"],
  ]);

function time(seconds) {
  if (seconds < 99.5) return `${Math.round(seconds)} s`;
  const minutes = Math.round(seconds / 60);
  if (minutes < 60) return `${minutes} min`;
  if (minutes < 1440) return `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
  const hours = Math.round(seconds / 3600);
  return `${Math.floor(hours / 24)} days ${hours % 24} h`;
}

const ago = (seconds) => (seconds < 1.5 ? "just now" : `${time(seconds)} ago`);
const isCalm = (doing) => ["training", "finished"].includes(doing);
const speed = (bytes_s) => (bytes_s === null ? "–" : `${bytes(bytes_s)}/s`);
const byName = new Intl.Collator("en", { numeric: true }).compare;

// ------------------------------------------------------------------ from the syncer

// Poll the syncer forever, and redraw after each answer.
async function follow() {
  for (;;) {
    const after = past.figures.length > MAX_POINTS ? 0 : past.at;
    try {
      const headers = token ? { Authorization: `Bearer ${token}` } : {};
      const options = { headers, cache: "no-store", signal: AbortSignal.timeout(15000) };
      const answer = await fetch(`api/history?after=${after}`, options);
      const news = await answer.json();
      if (answer.ok) {
        heard_ms = performance.now();
        trouble = "";
        take(news, after);
      } else if (answer.status === 401) trouble = "this dashboard needs a password: open it with `atoll watch RUN --open`";
      else trouble = news.sentence;
    } catch {
      trouble = "the syncer isn't responding";
    }
    if (trouble) await new Promise((wake) => setTimeout(wake, 1000));
    draw();
  }
}

// Add an answer to `past`. With `after`, the answer only has what is newer than that time.
function take(news, after) {
  if (after && (news.at < after || news.status.run !== past.status.run)) {
    past = NOTHING; // this address now serves a different run, so start over
    return;
  }
  const joined = (key) => (after ? past[key].concat(news[key]) : news[key]);
  past = { ...news, figures: joined("figures"), events: joined("events"), changes: joined("changes") };
}

// ------------------------------------------------------------------ elements

function html(tag, kind, text) {
  const element = document.createElement(tag);
  if (kind) element.className = kind;
  element.textContent = text;
  return element;
}

// Change an element only if its value has changed. Otherwise selected text would be deselected, and
// screen readers would read everything again.
function ifChanged(element, value, change) {
  const key = JSON.stringify(value);
  if (element.dataset.shows !== key) {
    element.dataset.shows = key;
    change();
  }
}

const setText = (element, text) => ifChanged(element, text, () => (element.textContent = text));

// Fill a table. Each cell is a string or an array: [text, smaller text below it, state that sets the
// dot's colour, tooltip].
function fill(id, rows) {
  const body = $(id);
  while (body.rows.length > rows.length) body.deleteRow(-1);
  rows.forEach((cells, index) => {
    const row = body.rows[index] || body.insertRow();
    cells.forEach((value, column) => {
      const cell = row.cells[column] || row.insertCell();
      ifChanged(cell, value, () => {
        const [text, below, state, more] = [value].flat();
        cell.replaceChildren(html("span", state ? `dot ${state}` : "", text));
        if (below) cell.append(html("small", "", below));
        cell.title = more || below || "";
      });
    });
  });
}

// ------------------------------------------------------------------ the current state

// The headline: the run's health and progress, or "unknown" if the syncer is silent.
function drawHead() {
  const { status } = past;
  const silent_s = saved ? 0 : (performance.now() - heard_ms) / 1000;
  const isOver = ["ended", "suspended"].includes(status?.phase);
  if (!status || (silent_s > SILENT_S && !isOver)) {
    const state = silent_s > SILENT_S || trouble ? "unknown" : "connecting";
    $("head").dataset.state = state;
    setText($("state"), state);
    setText($("progress"), state === "unknown" ? `for ${time(silent_s)}` : "");
    setText($("why"), state === "unknown" ? trouble || "the syncer isn't responding" : "");
    document.title = `${state} · Atoll`;
    return;
  }
  const { health } = status;
  const sites = Object.values(status.learners || {});
  const there = sites.filter((site) => site.state !== "away");
  const details = [];
  if (!isOver && sites.length) {
    details.push(`${there.length} of ${status.expected} sites connected`);
    if (health.tokens_per_s) details.push(`${short(health.tokens_per_s)} ${inputs()}/s`);
    if (health.last_merge_s !== null) details.push(`last merge ${ago(health.last_merge_s)}`);
  }
  if (status.cost) {
    const rate = status.price_per_hour ? ` (${status.price_per_hour.toFixed(2)} an hour)` : "";
    details.push(`cost ${status.cost.toFixed(2)}${rate}`);
  }
  const progress = status.length === "unknown" ? `${short(status.merged_steps)} steps` : percent(health.progress);
  const words = [progress];
  if (["degraded", "stopped"].includes(health.state) && health.for_s >= 1) words.unshift(`for ${time(health.for_s)}`);
  if (health.left_s !== null) words.push(`${time(health.left_s)} left`);
  $("head").dataset.state = health.state;
  setText($("run"), status.run + (saved ? `, saved on ${new Date(past.at * 1000).toLocaleString()}` : ""));
  setText($("state"), health.state);
  setText($("progress"), words.join(", "));
  setText($("why"), [health.why, details.join(", ")].filter(Boolean).join("\n"));
  document.title = `${health.state} ${progress} · ${status.run}`;
}

// What each learner was doing at a given time, and since when.
function states(at) {
  const current = new Map();
  for (const [since, name, doing] of past.changes) {
    if (since > at) break;
    if (doing === "gone") current.delete(name);
    else current.set(name, { doing, since });
  }
  return new Map([...current].sort(([a], [b]) => byName(a, b)));
}

function drawTables() {
  const { status } = past;
  const learners = status.learners || {};
  const stepTimes = Object.values(learners)
    .map((each) => each.step_s)
    .filter(Boolean)
    .sort((a, b) => a - b);
  const usual_s = stepTimes[(stepTimes.length - 1) >> 1];
  const rows = [...states(past.at)]
    .filter(([name]) => name in learners)
    .map(([name, { doing, since }]) => {
      const each = learners[name];
      const slower = each.step_s / usual_s;
      const isSlow = doing === "training" && slower > 2;
      const merged = past.contributed[name];
      const { loss, ...shown } = each.figures;
      const others = Object.entries(shown).map(([metric, value]) => `${metric} ${value.toPrecision(3)}`);
      const left = each.step && doing !== "finished" ? (each.tokens - each.merged) / (each.tokens / each.step) : 0;
      return [
        [name, each.process.split(" on ").slice(1).join(" on ")],
        isSlow
          ? ["slow", `${slower.toFixed(1)} times slower than the median`, "slow"]
          : [doing, isCalm(doing) ? "" : `since ${clock(since)}`, doing, each.trouble],
        each.step_s ? `${each.step_s.toPrecision(2)} s` : "–",
        [
          each.arrive_s ? `${digits(each.arrive_s, 2)} / ${digits(each.fetch_s, 2)} s` : "–",
          (past.carried[name] || []).map(bytes).join(" / "),
        ],
        [digits(loss), "", "", others.join(", ")],
        merged ? ago(past.at - merged) : "–",
        `${Math.round(left)} steps`,
      ];
    });
  // If there are many learners, those with a problem come first.
  const calm = ([, [, , state]]) => Number(isCalm(state));
  fill("learners", rows.length > NAMED ? rows.sort((a, b) => calm(a) - calm(b)) : rows);
  setText($("waiting"), status.waiting);
  setText($("merging"), status.merging || "");
  setText($("counting"), status.counting || "");
  $("changed").hidden = !status.changes?.length;
  setText($("changes"), (status.changes || []).join("\n"));
  fill(
    "fragments",
    (status.fragments || []).map((each) => [
      each.fragment,
      each.version,
      each.doing || ["", "waiting for the next round"],
    ]),
  );
  const events = past.events.slice(-MAX_EVENTS).reverse();
  fill(
    "events",
    events.map(([at, kind, name, text]) => [clock(at), [`${name} ${text}`.trim(), "", kind]]),
  );
  ifChanged($("notes"), status.notes, () =>
    $("notes").replaceChildren(...status.notes.map((text) => html("li", "", text))),
  );
  if (status.tally) fill("totals", totals(status));
  if (status.account) drawAccount(status.account);
}

// Each site's share and cost, and the time of the fastest site alone. account.py computes the same for the terminal.
function drawAccount(account) {
  const sites = Object.entries(account.sites).sort(([a], [b]) => byName(a, b));
  const work = sites.reduce((sum, [, site]) => sum + site.work, 0);
  $("worth").hidden = !work;
  fill(
    "shares",
    sites.map(([name, site]) => [name, percent(site.work / work), site.cost ? site.cost.toFixed(2) : "–"]),
  );
  const lines = [`the run has trained for ${time(account.at - account.training_since)}`];
  const timed = sites.filter(([, site]) => site.work_per_s).sort(([, a], [, b]) => b.work_per_s - a.work_per_s);
  if (timed.length > 1) {
    const [name, { work_per_s, price_per_hour }] = timed[0];
    const cost = price_per_hour ? `, and cost ${((price_per_hour * work) / work_per_s / 3600).toFixed(2)}` : "";
    lines.push(`${name} alone would have taken about ${time(work / work_per_s)}${cost}`);
  }
  if (best) lines.push(`the best checkpoint is ${best}`);
  setText($("alone"), lines.join("\n"));
}

// Each site's command and last output. Only a dashboard that `atoll down` has saved has them, because
// the syncer never sees what a site prints.
function drawOutputs() {
  for (const name of Object.keys(outputs).sort(byName)) {
    const [figure, caption] = [html("figure", "", ""), html("figcaption", "", name)];
    caption.append(html("code", "", outputs[name].command));
    figure.append(caption, html("pre", "", outputs[name].last_lines));
    $("sites").append(figure);
    $("printed").hidden = false;
  }
}

function totals({ tally, ...status }) {
  const last = past.figures.at(-1);
  const [unit, merged, budget] = status.budget_steps
    ? ["steps", status.merged_steps, status.budget_steps]
    : ["tokens", status.merged, status.budget];
  const dropped = Object.entries(tally.dropped).map(([why, count]) => `${count} ${why.replaceAll("_", " ")}`);
  return [
    [`${unit} merged`, short(merged) + (merged < budget ? ` of ${short(budget)}` : "")],
    ["share of the training merged", percent(Math.min(1, status.merged / status.trained || 0))],
    ["merges", tally.merges],
    ["merges with only one site", tally.solo],
    ["rounds without a merge", tally.abandoned],
    ["pseudo-gradients not merged", dropped.join(", ") || "none"],
    ["time spent waiting for slow sites", `${time(tally.waited_s)} of ${time(tally.grace_s)} allowed`],
    ["total time of all sites", time(last[ASKED_S])],
    ["share of that time in merged steps (goodput)", percent(Math.min(1, last[MERGED_S] / last[ASKED_S] || 0))],
    ["received from sites", bytes(last[RECEIVED])],
    ["sent to sites", bytes(last[SENT])],
    ["epochs over the data", status.data_pass],
    ["samples repeated", status.repeated_items],
    ["syncer starts", status.epoch],
    ["Atoll version", status.version],
  ];
}

// ------------------------------------------------------------------ over time

// The last row at or before a time, found by binary search.
function rowAt(at) {
  let [low, high] = [0, past.figures.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if (past.figures[middle][AT] <= at) low = middle + 1;
    else high = middle;
  }
  return past.figures[low - 1];
}

// Every row repeats the last held-out loss. Keep it only where it was new, so that it is drawn as a point.
function whereNew(values) {
  let last = null;
  return values.map((value) => {
    if (value === null || value === last) return null;
    last = value;
    return value;
  });
}

// Columns for the charts. Rates are averages over a window, which is longer if the charts show more time.
// The loss and the user's own metrics are smoothed, because they jump between steps. Missing rows
// leave a gap in the lines.
function columns() {
  const from = past.at - (Number($("span").value) || Infinity);
  const rows = past.figures.filter((row) => row[AT] >= from);
  const shown_s = rows.length ? rows.at(-1)[AT] - rows[0][AT] : 0;
  const window_s = Math.min(60, Math.max(10, shown_s / 20));
  // The slider's end averages over a tenth of the chart. It is squared for finer steps at the low end.
  const smooth_s = (($("smoothing").value / 100) ** 2 * shown_s) / 10;
  // With too many sites for a curve each, the syncer sends none.
  const names = Object.keys(rows.at(-1)?.[SITES] ?? {}).length
    ? Object.keys(Object.assign({}, ...rows.map((row) => row[SITES])))
    : [];
  const sites = names.slice(-NAMED).sort(byName);
  const table = {
    rows,
    sites: sites.map((name) => ({
      name,
      loss: [],
      heldOut: rows.map((row) => row[SITES][name]?.[1] ?? null),
    })),
    at: [],
    loss: [],
    lowest: [],
    highest: [],
    heldOut: [],
    goodput: [],
    participation: [],
    grace: [],
    received: [],
    sent: [],
    // Other metrics that the training loops report, by name.
    own: Object.fromEntries(
      Object.keys(Object.assign({}, ...rows.map((row) => row[SHOWN]))).map((name) => [name, []]),
    ),
  };
  let first = 0;
  rows.forEach((row, index) => {
    const step_s = index ? row[AT] - rows[index - 1][AT] : 0;
    const isGap = step_s > Math.max(20, shown_s / 100);
    if (isGap) first = index;
    while (first < index - 1 && rows[first + 1][AT] <= row[AT] - window_s) first += 1;
    const rate = (part, whole) => {
      const wide = row[whole] - rows[first][whole];
      return wide > 0 ? (row[part] - rows[first][part]) / wide : null;
    };
    const share = (part, whole) => {
      const value = rate(part, whole);
      return value && Math.min(1, value);
    };
    table.at.push(row[AT]);
    const weight = smooth_s ? 1 - Math.exp(-step_s / smooth_s) : 1;
    const smoothed = (curve, value) => {
      const before = isGap ? null : (curve.at(-1) ?? value);
      curve.push(before === null || value === null ? null : before + weight * (value - before));
    };
    smoothed(table.loss, row[LOSS]);
    smoothed(table.lowest, row[LOWEST]);
    smoothed(table.highest, row[HIGHEST]);
    for (const { name, loss } of table.sites) smoothed(loss, row[SITES][name]?.[0] ?? null);
    for (const [name, curve] of Object.entries(table.own)) smoothed(curve, row[SHOWN][name] ?? null);
    table.heldOut.push(isGap ? null : row[HELD_OUT]);
    table.goodput.push(share(MERGED_S, ASKED_S));
    table.participation.push(share(IN_ROUNDS, LIVE));
    table.grace.push(share(WAITED_S, GRACE_S));
    table.received.push(rate(RECEIVED, AT));
    table.sent.push(rate(SENT, AT));
  });
  table.evaluations = [...table.sites, { name: "atoll.follow", heldOut: table.heldOut }]
    .map(({ name, heldOut }, number) => ({ name, number, heldOut: whereNew(heldOut) }))
    .filter(({ heldOut }) => heldOut.some((value) => value !== null));
  return table;
}

const ownId = (name) => `own ${name}`; // no other element has such an id
const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);
// Hues far apart, light enough for a dark theme and dark enough for a light theme.
const colourOfSite = (number) => `oklch(0.62 0.15 ${(250 + 137.5 * number) % 360})`;
// In a run that is counted in steps, the "tokens" may be images or other samples.
const inputs = () => (past.status.budget_steps ? "inputs" : "tokens");
const counted = () => ({ steps: STEPS, tokens: TRAINED })[$("over").value]; // undefined for time
// The position of a time on the x-axis, which may show steps or tokens instead.
const placeOf = (at) => (counted() ? (rowAt(at)?.[counted()] ?? 0) : at);
let charts = {};
let shown = null;

// Create all charts anew, without data. This is needed whenever their curves or colours change.
function makeCharts() {
  Object.values(charts).forEach((each) => each.destroy());
  const line = (label, name, value, more = {}) => ({
    label,
    stroke: colour(name),
    width: 1.75,
    value: (_, at) => value(at),
    ...more,
  });
  // Excluded from auto-scaling: one diverging learner would squash all the other lines.
  const edge = { width: 0, points: { show: false }, auto: false };
  const range = {
    bands: [{ series: [3, 2], fill: `color-mix(in srgb, ${colour("joining")} 18%, transparent)` }],
  };
  const ofSite = (name, number, more) => line(name, "joining", digits, { stroke: colourOfSite(number), ...more });
  const joinedPoints = {
    spanGaps: true,
    points: { show: true, size: 6 },
    // Between two points, the legend shows the earlier one.
    value: (chart, _, curve, index) =>
      digits(chart.data[curve].findLast((value, at) => at <= index && value !== null)),
  };
  $("evaluations").hidden = !shown.evaluations.length;
  const whole = { range: [0, 1] };
  const fromZero = { range: (_, __, top) => [0, (top || 1) * 1.08] };
  charts = {
    loss: shown.sites.length
      ? chart("loss", shown.sites.map(({ name }, number) => ofSite(name, number)), {}, String)
      : chart(
          "loss",
          [
            line("median", "joining", digits),
            line("lowest", "joining", digits, edge),
            line("highest", "joining", digits, edge),
          ],
          {},
          String,
          range,
        ),
    heldOut: chart(
      "heldOut",
      shown.evaluations.map(({ name, number }) => ofSite(name, number, joinedPoints)),
      {},
      String,
    ),
    lanes: chart("lanes", [], whole, null, {}, drawLanes),
    merged: chart(
      "merged",
      [
        line("goodput", "training", percent),
        line("participation", "slow", percent),
        line("grace used", "busy", percent),
      ],
      whole,
      percent,
    ),
    traffic: chart(
      "traffic",
      [line("received", "joining", speed), line("sent", "training", speed)],
      fromZero,
      bytes,
    ),
  };
  $("own").replaceChildren();
  for (const name of Object.keys(shown.own)) {
    const [figure, place] = [html("figure", "", ""), html("div", "", "")];
    place.id = ownId(name);
    figure.append(html("figcaption", "", name), place);
    $("own").append(figure);
    const exact = (value) => value?.toPrecision(3) ?? "–";
    charts[place.id] = chart(place.id, [line("median", "joining", exact)], {}, String, { height: 130 });
  }
}

function chart(id, series, y, value, more = {}, paint = () => {}) {
  const axis = {
    stroke: colour("soft"),
    font: "12px system-ui",
    ticks: { show: false },
    grid: { stroke: colour("line"), width: 1 },
  };
  const side = { ...axis, size: 58, values: (_, all) => all.map((each) => (value ? value(each) : "")) };
  const x = {
    ...axis,
    size: 30,
    space: 80,
    values: (_, all) => all.map(counted() ? short : stamp(all.at(-1) - all[0])),
  };
  const at = {
    label: $("over").selectedOptions[0].text,
    value: (_, each) => (Number.isFinite(each) ? (counted() ? short : clock)(each) : "–"),
  };
  const options = {
    width: $(id).clientWidth,
    height: $("curves").contains($(id)) ? 280 : 210,
    padding: [null, 26, null, null], // room for the last axis label
    cursor: { sync: { key: "run" }, drag: { x: false, y: false }, points: { size: 6 } },
    scales: { x: { time: !counted() }, y },
    axes: [x, side],
    series: [at, ...series],
    hooks: { drawAxes: [paint], draw: [drawEventLines], setCursor: [pointed] },
    ...more,
  };
  return new uPlot(options, [[], ...series.map(() => [])], $(id));
}

// A band for each learner, coloured by what it was doing.
function drawLanes(chart) {
  const { ctx, bbox } = chart;
  const names = [...new Set(past.changes.map(([, name]) => name))].sort(byName);
  const height = bbox.height / Math.max(1, names.length);
  const thick = names.length <= NAMED ? Math.min(0.7 * height, 16 * devicePixelRatio) : height;
  const top = (name) => bbox.top + (names.indexOf(name) + 0.5) * height - thick / 2;
  const right = Math.min(bbox.left + bbox.width, chart.valToPos(placeOf(past.at), "x", true));
  const open = new Map();
  const paint = (name, upto) => {
    const { doing, from } = open.get(name) || {};
    if (!doing || doing === "gone") return;
    const left = Math.max(bbox.left, from);
    ctx.fillStyle = colour(doing);
    ctx.globalAlpha = isCalm(doing) ? 0.35 : 1; // healthy learners are pale, so that problems stand out
    ctx.fillRect(left, top(name), upto - left, thick);
  };
  ctx.save();
  for (const [at, name, doing] of past.changes) {
    const x = Math.min(right, chart.valToPos(placeOf(at), "x", true));
    if (x > bbox.left) paint(name, x);
    open.set(name, { doing, from: x });
  }
  names.forEach((name) => paint(name, right));
  if (names.length <= NAMED) {
    ctx.globalAlpha = 1;
    ctx.fillStyle = colour("soft");
    ctx.font = `${12 * devicePixelRatio}px system-ui`;
    ctx.textAlign = "right";
    ctx.textBaseline = "middle";
    const room = bbox.left - 8 * devicePixelRatio;
    names.forEach((name, index) => ctx.fillText(name, room, bbox.top + (index + 0.5) * height, room));
  }
  ctx.restore();
}

// A line for each event whose kind is in the key above the charts, in the same colour.
function drawEventLines(chart) {
  const colours = new Map(
    [...$("eventKey").children].map((dot) => [dot.classList[1], getComputedStyle(dot).getPropertyValue("--is")]),
  );
  const { ctx, bbox } = chart;
  ctx.save();
  ctx.lineWidth = devicePixelRatio;
  ctx.globalAlpha = 0.7;
  ctx.setLineDash([3 * devicePixelRatio, 3 * devicePixelRatio]);
  for (const [at, kind] of past.events) {
    const x = Math.round(chart.valToPos(placeOf(at), "x", true));
    if (!colours.has(kind) || x < bbox.left || x > bbox.left + bbox.width) continue;
    ctx.strokeStyle = colours.get(kind);
    ctx.beginPath();
    ctx.moveTo(x, bbox.top);
    ctx.lineTo(x, bbox.top + bbox.height);
    ctx.stroke();
  }
  ctx.restore();
}

// A chart's axis has to rise. But the count of steps falls if a step becomes larger, as when the second
// site has a larger batch, and after a rollback. So the earlier counts are shrunk to fit the later ones.
function keepStepsRising(rows) {
  let factor = 1;
  for (let index = rows.length - 2; index >= 0; index -= 1) {
    const [steps, next] = [rows[index][STEPS] * factor, rows[index + 1][STEPS]];
    if (steps > next) factor *= next / steps;
    rows[index][STEPS] = Math.min(steps, next);
  }
}

function drawCharts() {
  keepStepsRising(past.figures);
  shown = columns();
  setText($("inputs"), inputs());
  if (past.status.budget_steps && $("steps").hidden) [$("steps").hidden, $("over").value] = [false, "steps"];
  const names = [shown.sites, shown.evaluations].map((curves) => curves.map(({ name }) => name));
  ifChanged($("curves"), [names, Object.keys(shown.own), $("over").value], makeCharts);
  const x = counted() ? shown.rows.map((row) => row[counted()]) : shown.at;
  const losses = shown.sites.map(({ loss }) => loss);
  charts.loss.setData([x, ...(losses.length ? losses : [shown.loss, shown.lowest, shown.highest])]);
  charts.heldOut.setData([x, ...shown.evaluations.map(({ heldOut }) => heldOut)]);
  charts.lanes.setData([x]);
  charts.merged.setData([x, shown.goodput, shown.participation, shown.grace]);
  charts.traffic.setData([x, shown.received, shown.sent]);
  for (const [name, values] of Object.entries(shown.own)) charts[ownId(name)].setData([x, values]);
  pointTo($("moment"));
  // If no time is selected, legends show the latest values. uPlot is about to clear them, so set them afterwards.
  queueMicrotask(
    () => moment || Object.values(charts).forEach((each) => each.setLegend({ idx: x.length - 1 })),
  );
  if ($("pointsTable").open) drawPointsTable();
}

function drawPointsTable() {
  const every = Math.ceil(shown.at.length / 60);
  const rows = shown.rows.map((row, index) => [
    clock(row[AT]),
    short(row[TRAINED]),
    short(row[MERGED]),
    digits(shown.loss[index]),
    digits(shown.lowest[index]),
    digits(shown.highest[index]),
    digits(shown.heldOut[index]),
    percent(shown.goodput[index]),
    percent(shown.participation[index]),
    percent(shown.grace[index]),
    speed(shown.received[index]),
    speed(shown.sent[index]),
  ]);
  fill("rows", rows.filter((_, index) => (rows.length - 1 - index) % every === 0).reverse());
}

// The slider selects a time, just like hovering over a chart. At its right end, nothing is selected.
function pointTo(slider) {
  if (slider.value === slider.max || !shown.at.length) return;
  const [from, to] = [shown.at[0], shown.at.at(-1)];
  const left = charts.loss.valToPos(placeOf(from + (slider.value / slider.max) * (to - from)), "x");
  Object.values(charts).forEach((each) => each.setCursor({ left, top: -1 }));
}

// Show the values and events at the time under the cursor.
function pointed(chart) {
  const index = chart.cursor.left >= 0 ? chart.cursor.idx : null;
  const at = (index !== null && shown?.at[index]) || 0;
  if (at === moment) return;
  moment = at;
  $("now").classList.toggle("faint", Boolean(at)); // dim these tables: they always show the present
  const near_s = (shown.at.at(-1) - shown.at[0]) / 100;
  const events = past.events
    .filter(([when]) => Math.abs(when - at) <= near_s)
    .map(([, , name, text]) => `${name} ${text}`.trim());
  const summary = `${clock(at)}, ${short(shown.rows[index]?.[TRAINED] ?? 0)} ${inputs()}, loss ${digits(shown.loss[index])}`;
  setText($("then"), at ? [summary, ...events].join(" · ") : "");
}

// ------------------------------------------------------------------ the whole dashboard

function draw() {
  drawHead();
  $("main").hidden = !past.status;
  if (!past.status || document.hidden) return;
  drawTables();
  drawCharts();
}

function redraw() {
  if (charts.loss) makeCharts();
  draw();
}

matchMedia("(prefers-color-scheme: dark)").addEventListener("change", redraw);
document.addEventListener("visibilitychange", draw);
$("over").addEventListener("change", draw);
$("span").addEventListener("change", draw);
$("smoothing").addEventListener("input", draw);
$("pointsTable").addEventListener("toggle", draw);
$("moment").addEventListener("input", ({ target }) => {
  if (target.value === target.max)
    Object.values(charts).forEach((each) => each.setCursor({ left: -10, top: -10 }));
  pointTo(target);
});
const resizing = new ResizeObserver(() => {
  for (const [id, each] of Object.entries(charts))
    each.setSize({ width: $(id).clientWidth, height: each.height });
});
for (const id of ["curves", "own", "expert"]) resizing.observe($(id)); // the last two may be hidden at first

drawOutputs();
draw();
if (!saved) {
  setInterval(drawHead, 1000);
  follow();
}
