// Draws the runs that page/content.py describes. Texts only ever become text nodes.
const COLOURS = ["#2f7de1", "#e8833a", "#2aa876", "#b860c9", "#d1495b", "#8a7b2f", "#18a3b8", "#7b8794", "#5b4bd6", "#d6b300"];
const PARTS = { compute: "#2f7de1", codec: "#e8833a", waiting: "#8f9bab", other: "#8f9bab55" };
const POLL_MS = 3000;
const main = document.querySelector("main");
const data = JSON.parse(document.getElementById("data").textContent);
let charts = [];

function element(tag, className, ...children) {
  const node = Object.assign(document.createElement(tag), { className });
  node.append(...children.flat().filter((child) => child || child === 0));
  return node;
}
const card = (title, ...content) => element("div", "card", title && element("h3", "", title), ...content);
const colourOf = (run) => COLOURS[data.runs.indexOf(run) % COLOURS.length];
const nameAmong = (run) => data.runs.length > 1 && named(run);

const shortName = ({ name }) => (name.length > 16 ? `${name.slice(0, 5)}…${name.slice(-10)}` : name);

function named(run, name = run.name) {
  const dot = element("i", "dot");
  dot.style.background = colourOf(run);
  return element("span", "", dot, name);
}

function section(title, note, cards) {
  const shown = cards.filter(Boolean);
  if (!shown.length) return [];
  return [element("h2", "", title), note ? element("p", "", note) : "", element("div", "grid", shown)];
}

function table(head, rows, className = "") {
  const cell = (tag) => (value) => element(tag, String(value).length <= 12 ? "short" : "", value);
  const row = (tag) => (values) => element("tr", "", values.map(cell(tag)));
  return rows.length > 0 && element("table", className, head.some(Boolean) && row("th")(head), rows.map(row("td")));
}

// A column for each run, of the names in its `field`.
function sideBySide(field) {
  const names = [...new Set(data.runs.flatMap((run) => Object.keys(run[field])))];
  const rows = names.map((name) => [name, ...data.runs.map((run) => run[field][name] ?? "–")]);
  const head = data.runs.map((run) => data.runs.length > 1 && named(run, shortName(run)));
  return table(["", ...head], rows);
}

// The place of a chart, which is drawn once it has a width.
function chart(label, series, columns, height, y = {}) {
  const place = element("div", "");
  const style = getComputedStyle(main);
  const axis = {
    stroke: style.getPropertyValue("--faint"),
    grid: { stroke: style.getPropertyValue("--rule"), width: 1 },
    ticks: { show: false },
    font: `11px ${style.fontFamily}`,
  };
  const whole = label === "step" ? { filter: (_, ticks) => ticks.map((x) => (x % 1 ? null : x)) } : {};
  const options = {
    height,
    scales: { x: { time: false }, y },
    axes: [{ ...axis, ...whole, size: 26, space: 60 }, { ...axis, size: 44 }],
    series: [{ label: " ", value: (_, x) => (x == null ? "" : `${label} ${x.toLocaleString("en")}`) }, ...series],
  };
  charts.push({ draw: () => new uPlot({ ...options, width: place.clientWidth }, columns, place) });
  return place;
}

// The value at `step` of [step, value] pairs that begin at zero.
function interpolated(pairs, step) {
  const found = pairs.findIndex(([at]) => at >= step);
  const next = found < 0 ? pairs.length - 1 : found;
  const [[s0, v0], [s1, v1]] = [pairs[next - 1] ?? [0, 0], pairs[next] ?? [1, 0]];
  return v0 + ((v1 - v0) * (step - s0)) / (s1 - s0 || 1);
}

// `pairsOf` gives a run's [step, x]; `units`: their sizes by name, the smallest first.
function lossChart(title, pairsOf, units) {
  const runs = data.runs.filter((run) => run.points.length && pairsOf(run).at(-1)?.[1]);
  if (!runs.length) return null;
  const most = Math.max(...runs.map((run) => pairsOf(run).at(-1)[1]));
  const [unit, size] = Object.entries(units).findLast(([, size], k) => !k || most >= 3 * size);
  const [series, tables] = [[], []];
  for (const run of runs) {
    const [pairs, stroke] = [pairsOf(run), colourOf(run)];
    const add = (rows, look) => {
      tables.push([rows.map(([step]) => interpolated(pairs, step) / size), rows.map((row) => row.at(-1))]);
      series.push({ stroke, value: (_, loss) => loss?.toFixed(4) ?? "", ...look });
    };
    const label = data.runs.length > 1 ? shortName(run) : "training";
    add(run.points, { label, class: "line", width: 1.5, spanGaps: true, points: { show: run.points.length < 2 } });
    const validation = new Map(run.validation);
    const { steps, best_step: best, val_loss_codec: last } = run.summary;
    if (last != null && !best) validation.set(steps, last);
    const points = { show: true, size: 8, width: 2 };
    if (validation.size) add([...validation], { label: "validation", class: "ring", paths: () => null, points });
  }
  return card(unit === "step" ? title : `${title}, ${unit}`, chart(unit, series, uPlot.join(tables), 230));
}

// A rank's milliseconds a step over the run, stacked, and the wire's as a line.
function timeline(run, rank, top) {
  const times = run.times.filter((record) => record.ranks[rank]);
  const rows = [times[0], ...times].map((record) => record.ranks[rank]);
  const value = (name) => (_chart, _y, _series, at) => (at == null ? "" : rows[at][name].toFixed(1));
  const look = { paths: uPlot.paths.stepped({ align: -1 }), points: { show: false } };
  const names = Object.keys(PARTS);
  const stacked = names.map((_, k) => rows.map((row) => names.slice(0, k + 1).reduce((sum, n) => sum + row[n], 0)));
  const series = names.map((label) => ({ ...look, label, fill: PARTS[label], width: 0, value: value(label) }));
  const wire = { ...look, label: "wire", stroke: getComputedStyle(main).color, class: "line", value: value("wire") };
  const columns = [[0, ...times.map((record) => record.step)], ...stacked.reverse(), rows.map((row) => row.wire)];
  const { stages } = rows.at(-1);
  return [
    element("p", "", `stage${stages.length > 1 ? "s" : ""} ${stages.join(", ")}`),
    chart("step", [...series.reverse(), wire], columns, 150, { range: [0, top] }),
  ];
}

function timeCard(run) {
  const total = (row) => Object.keys(PARTS).reduce((sum, name) => sum + row[name], 0);
  const usual = data.runs.flatMap(({ times }) => times.slice(times.length > 1)); // first steps are slow
  const top = 1.1 * Math.max(...usual.flatMap((record) => record.ranks.map(total)));
  const ranks = (run.times.at(-1)?.ranks ?? []).map((_, rank) => element("div", "", timeline(run, rank, top)));
  return (ranks.length || run.bound) && card(nameAmong(run), element("div", "grid", ranks), element("p", "", run.bound));
}

function overview(run) {
  const figure = ([value, label]) => element("div", "", element("b", "", value), element("span", "faint", label));
  return card(named(run), element("p", "", run.state), element("div", "figures", run.headline.map(figure)));
}

// The table that score_table.py has built.
function comparison() {
  const { runs, table: scores } = data;
  if (runs.length < 2 && !runs[0].scores.length) return null;
  const head = ["", ...(scores.has_base ? ["base"] : []), ...runs.map((run) => named(run))];
  const lines = [...scores.notes, scores.verdict].filter(Boolean).map((text) => element("p", "", text));
  return card("Scores, and settings that differ", element("div", "scrolls", table(head, scores.rows, "runs")), lines);
}

// A card for each prompt, with the answers of all runs that were asked it.
function exampleCards() {
  const byPrompt = new Map();
  for (const run of data.runs) {
    for (const [prompt, expected, before, after, split] of run.examples) {
      byPrompt.set(prompt, [...(byPrompt.get(prompt) ?? []), { run, expected, before, after, split }]);
    }
  }
  const row = (label, text) => [element("dt", "", label), element("dd", "", text)];
  // Runs mostly share these texts, so each is shown once.
  const shared = (answers, field, label) =>
    [...new Set(answers.map((answer) => answer[field]))].flatMap((text, k) => {
      const names = answers.filter((answer) => answer[field] === text).map(({ run }) => run.name);
      return row(k ? `${label}, for ${names.join(", ")}` : label, text);
    });
  return [...byPrompt].map(([prompt, answers]) => {
    const tuned = answers.flatMap(({ run, after, split }) =>
      row([nameAmong(run) || "after training", split === "training" && " (trained on it)"], after));
    const rows = [...shared(answers, "expected", "expected"), ...shared(answers, "before", "before training"), ...tuned];
    return element("div", "card example", element("h3", "", prompt), element("dl", "", rows));
  });
}

function trafficCards(run) {
  const tables = [
    table(["kind", "sent", "uncompressed", ""], run.kinds),
    table(["link", "codec", "bits", "in training"], run.links),
  ].filter(Boolean);
  return data.runs.length > 1 && tables.length ? [card(named(run), tables)] : tables.map((one) => card("", one));
}

function machineCard(run) {
  const head = ["machine", "device", "layers", "memory", "estimate", "peak", "busy"];
  return run.machines.length && card(nameAmong(run), table(head, run.machines), element("p", "", run.network));
}

// Returns a function that gives a run's card with the rows of its `field`, if it has any.
const textCard = (field, head, className) => (run) =>
  run[field].length && card(nameAmong(run), table(head, run[field], className));

function sections() {
  const { runs } = data;
  const width = Math.max(...runs.map((run) => run.width));
  const notes = [
    "Rings are validation over compressed links. Drag to zoom, double-click to return.",
    width > 1 ? `A point is the mean of up to ${width} steps.` : "",
    runs.some((run) => run.settings["parallel.data"] > 1) ? "Bytes and times are those of one replica." : "",
  ];
  const all = element("details", "", element("summary", "", "All settings"), sideBySide("settings"));
  all.open = document.querySelector("details")?.open;
  const results = sideBySide("results");
  return [
    element("h1", "", data.live ? "thinwire, live " : "thinwire report", Object.assign(element("span", ""), { id: "lost" })),
    element("div", "grid lead", comparison()),
    element("div", "grid", runs.map(overview)),
    ...section("Loss", notes.join(" "), [
      lossChart("By step", () => [[1, 1]], { step: 1 }),
      lossChart("By bytes sent", (run) => run.sent, { kB: 1e3, MB: 1e6, GB: 1e9 }),
      lossChart("By time in steps", (run) => run.points, { seconds: 1, minutes: 60, hours: 3600 }),
    ]),
    ...section("Examples", "Answers to some prompts of the data.", exampleCards()),
    ...section("Machines", "A device is busy while it computes.", runs.map(machineCard)),
    ...section("Interruptions", "", runs.map(textCard("interruptions", ["resumed after step", "at", "cause"], "prose"))),
    ...section("Where a step's time went", "Milliseconds, by step. The wire works beside the rest; “other” is mostly waiting for the step to end elsewhere.", runs.map(timeCard)),
    ...section("Traffic", "", runs.flatMap(trafficCards)),
    ...section("What was chosen, and when", "", runs.map(textCard("events", ["after step", ""], "prose"))),
    ...section("Results, settings and versions", "", [
      results && card("", results),
      card("", sideBySide("versions"), all),
    ]),
  ];
}

function draw() {
  main.style.minHeight = `${scrollY + innerHeight}px`; // or the page would jump while it is empty
  charts.forEach(({ plot }) => plot.destroy());
  charts = [];
  main.replaceChildren(...sections());
  charts.forEach((one) => (one.plot = one.draw()));
  document.title = `${data.runs.map((run) => run.name).join(", ")} · thinwire`;
}

const isZoomed = ({ plot }) => plot.scales.x.min > plot.data[0][0] || plot.scales.x.max < plot.data[0].at(-1);

async function poll(before) {
  let [text, note] = [before, ""];
  if (charts.some(isZoomed)) {
    note = "held while zoomed";
  } else if (!document.hidden) {
    try {
      text = await (await fetch("runs.json", { signal: AbortSignal.timeout(10 * POLL_MS) })).text();
      Object.assign(data, JSON.parse(text));
      if (text !== before) draw();
    } catch {
      note = "no news from thinwire watch";
    }
  }
  document.getElementById("lost").textContent = note;
  setTimeout(poll, POLL_MS, text);
}

draw();
let drawnWidth = main.clientWidth;
addEventListener("resize", () => {
  if (drawnWidth !== main.clientWidth) draw();
  drawnWidth = main.clientWidth;
});
if (data.live) setTimeout(poll, POLL_MS);
