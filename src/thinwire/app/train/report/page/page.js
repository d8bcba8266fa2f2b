// Draws the runs that page/content.py describes. Texts only ever become text nodes.
const COLOURS = ["#2f7de1", "#e8833a", "#2aa876", "#b860c9", "#d1495b", "#8a7b2f", "#18a3b8", "#7b8794", "#5b4bd6", "#d6b300"];
const PARTS = { compute: "#2f7de1", codec: "#e8833a", waiting: "#8f9bab", other: "#8f9bab55" };
const POLL_MS = 3000;
const main = document.querySelector("main");
const data = JSON.parse(document.getElementById("data").textContent);
let charts = [];
const isShown = new Map(); // by the id of a curve, which a click on its legend hides

function element(tag, className, ...children) {
  const node = Object.assign(document.createElement(tag), { className });
  node.append(...children.flat().filter((child) => child || child === 0));
  return node;
}
const card = (title, ...content) => element("div", "card", title && element("h3", "", title), ...content);
const colourOf = (run) => COLOURS[data.runs.indexOf(run) % COLOURS.length];
const nameAmong = (run) => data.runs.length > 1 && named(run);

function named(run) {
  const dot = element("i", "dot");
  dot.style.background = colourOf(run);
  return element("span", "", dot, run.name);
}

// An empty section keeps its place, so that `update` finds each of the others where it was.
function section(title, note, cards, className = "") {
  const shown = cards.filter(Boolean);
  const grid = element("div", `grid ${className}`, shown);
  return element("section", "", shown.length ? [title && element("h2", "", title), note && element("p", "", note), grid] : []);
}

function table(head, rows, className = "") {
  const cell = (tag) => (value) => element(tag, String(value).length <= 12 ? "short" : "", value);
  const row = (tag) => (values) => element("tr", "", values.map(cell(tag)));
  const whole = element("table", className, head.some(Boolean) && row("th")(head), rows.map(row("td")));
  const hint = element("p", "hint", "Scroll sideways for more columns →");
  return rows.length > 0 && element("div", "table", hint, element("div", "scrolls", whole));
}

// A column for each run, of the names in its `field`.
function sideBySide(field) {
  const names = [...new Set(data.runs.flatMap((run) => Object.keys(run[field])))];
  const rows = names.map((name) => [name, ...data.runs.map((run) => run[field][name] ?? "–")]);
  const head = data.runs.map((run) => data.runs.length > 1 && named(run));
  return table(["", ...head], rows, "columns");
}

// The place of a chart, which is drawn once it has a width.
function chart(label, curves, columns, height, y = {}) {
  const place = element("div", "chart");
  const series = curves.map((curve) => ({ ...curve, show: isShown.get(curve.id) ?? true }));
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
      series.push({ id: `${title} ${look.class} ${run.name}`, stroke, value: (_, loss) => loss?.toFixed(4) ?? "", ...look });
    };
    const label = data.runs.length > 1 ? run.name : "training";
    add(run.points, { label, class: "line", width: 1.5, spanGaps: true, points: { show: run.points.length < 2 } });
    const validation = new Map(run.validation);
    const { steps, best_step: best, val_loss_codec: last } = run.summary;
    if (last != null && !best) validation.set(steps, last);
    const points = { show: true, size: 8, width: 2 };
    if (validation.size) add([...validation], { label: "validation", class: "ring", paths: () => null, points });
  }
  return card(unit === "step" ? title : `${title}, ${unit}`, chart(unit, series, uPlot.join(tables), 230));
}

// A rank's milliseconds a step over the run, stacked, and the link's as a line.
function timeline(run, rank, top) {
  const times = run.times.filter((record) => record.ranks[rank]);
  const rows = [times[0], ...times]
    .map((record) => record.ranks[rank])
    .map((row) => ({ ...row, link: run.link_ms ?? row.wire }));
  const value = (name) => (_chart, _y, _series, at) => (at == null ? "" : rows[at][name].toFixed(1));
  const paths = uPlot.paths.stepped({ align: -1 });
  const curve = (label) => ({ id: `${label} ${rank} ${run.name}`, label, value: value(label), paths, points: { show: false } });
  const names = Object.keys(PARTS);
  const stacked = names.map((_, k) => rows.map((row) => names.slice(0, k + 1).reduce((sum, n) => sum + row[n], 0)));
  const series = names.map((label) => ({ ...curve(label), fill: PARTS[label], width: 0 }));
  const link = { ...curve("link"), stroke: getComputedStyle(main).color, class: "line" };
  const columns = [[0, ...times.map((record) => record.step)], ...stacked.reverse(), rows.map((row) => row.link)];
  const { stages } = rows.at(-1);
  return [
    element("p", "", `stage${stages.length > 1 ? "s" : ""} ${stages.join(", ")}`),
    chart("step", [...series.reverse(), link], columns, 150, { range: [0, top] }),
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
  const title = runs.length > 1 ? "Scores, and settings that differ" : "Scores";
  const head = ["", ...(scores.has_base ? ["base"] : []), ...runs.map((run) => named(run))];
  const verdict = element("p", "verdict", scores.verdict);
  return card(title, verdict, table(head, scores.rows, "columns runs"), scores.notes.map((text) => element("p", "", text)));
}

function commandCard(run) {
  // A browser would break a row between the hyphens of an option.
  const line = (command) => command.split(/( --[\w.-]{1,24}(?= |$))/).flatMap((text, k) => (k % 2 ? [" ", element("span", "", text.slice(1))] : text));
  const rows = run.commands.flatMap(([purpose, command]) => [element("p", "", purpose), command && element("pre", "", line(command))]);
  return rows.length && card(nameAmong(run), rows);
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
  const { runs, skipped } = data;
  const top = [
    element("h1", "", data.live ? "thinwire, live " : "thinwire report", element("span", "news")),
    section("", "", [skipped.length && card("Left out", skipped.map((reason) => element("p", "problem", reason)))]),
  ];
  if (!runs.length) return top;
  const width = Math.max(...runs.map((run) => run.width));
  const notes = [
    "Rings are validation losses.",
    runs.some((run) => run.is_validation_compressed) ? "A pipeline takes them over its compressed links while it trains." : "",
    "Drag to zoom, double-click to return.",
    width > 1 ? `A point is the mean of up to ${width} steps.` : "",
    runs.some((run) => run.settings["parallel.data"] > 1) ? "Bytes and times are those of one replica." : "",
  ];
  const timeNotes = [
    "Milliseconds, by step. The link works beside the rest; “other” is mostly waiting for the step to end elsewhere.",
    runs.some((run) => run.link_ms != null) ? "A real link's time is an estimate, for a complete run the mean of all steps." : "",
  ];
  const all = element("details", "", element("summary", "", "All settings"), sideBySide("settings"));
  const results = sideBySide("results");
  return [
    ...top,
    section("", "", [comparison()]),
    section("", "", runs.map(overview)),
    section("What to type next", "", runs.map(commandCard), "wide"),
    section("Loss", notes.join(" "), [
      lossChart("By step", () => [[1, 1]], { step: 1 }),
      lossChart("By bytes sent", (run) => run.sent, { kB: 1e3, MB: 1e6, GB: 1e9 }),
      lossChart("By time in steps", (run) => run.points, { seconds: 1, minutes: 60, hours: 3600 }),
    ]),
    section("Examples", "Answers to some prompts of the data.", exampleCards(), "wide"),
    section("Machines", "A device is busy while it computes.", runs.map(machineCard), "wide"),
    section("Interruptions", "", runs.map(textCard("interruptions", ["resumed after step", "at", "cause"], "prose"))),
    section("Where a step's time went", timeNotes.join(" "), runs.map(timeCard)),
    section("Traffic", "", runs.flatMap(trafficCards), "wide"),
    section("What was chosen, and when", "", runs.map(textCard("events", ["after step", ""], "prose"))),
    section("Results, settings and versions", "", [results && card("", results), card("", sideBySide("versions"), all)], runs.length > 1 ? "whole" : ""),
  ];
}

const isSelected = (node) => !getSelection().isCollapsed && getSelection().containsNode(node, true);

// Gives `node` these children. Nodes that can stay do, and keep their scrolling and their selection.
// Returns whether a text was left as it is, because it is selected.
function update(node, children) {
  let isHeld = false;
  children.forEach((fresh, k) => {
    const old = node.childNodes[k];
    if (!old) {
      node.append(fresh);
    } else if (old.nodeName !== fresh.nodeName || old.className !== fresh.className || fresh.matches?.(".chart, .dot")) {
      old.replaceWith(fresh);
    } else if (old.nodeType !== Node.TEXT_NODE) {
      isHeld = update(old, [...fresh.childNodes]) || isHeld;
    } else if (old.data !== fresh.data) {
      if (isSelected(old)) isHeld = true;
      else old.data = fresh.data;
    }
  });
  while (node.childNodes.length > children.length) node.lastChild.remove();
  return isHeld;
}

function showScrollHints() {
  for (const box of main.querySelectorAll(".scrolls")) {
    box.parentNode.toggleAttribute("data-is-cut", box.scrollWidth > box.clientWidth);
  }
}

// Returns whether selected text was held.
function draw() {
  main.style.minHeight = `${scrollY + innerHeight}px`; // or the page would jump while it has no charts
  for (const { plot } of charts) {
    plot.series.forEach(({ id, show }) => isShown.set(id, show));
    plot.destroy();
  }
  charts = [];
  const isHeld = update(main, sections());
  charts.forEach((one) => (one.plot = one.draw()));
  showScrollHints();
  document.title = [data.runs.map((run) => run.name).join(", "), "thinwire"].filter(Boolean).join(" · ");
  return isHeld;
}

const isZoomed = ({ plot }) => plot.scales.x.min > plot.data[0][0] || plot.scales.x.max < plot.data[0].at(-1);

// `drawn` is the text of the data that the page shows in full.
async function poll(drawn) {
  let note = "";
  if (charts.some(isZoomed)) {
    note = "held while zoomed";
  } else if (!document.hidden) {
    try {
      const text = await (await fetch("runs.json", { signal: AbortSignal.timeout(10 * POLL_MS) })).text();
      Object.assign(data, JSON.parse(text));
      const isHeld = text !== drawn && draw();
      drawn = isHeld ? null : text;
      if (isHeld) note = "selected text is held";
    } catch {
      note = "no news from thinwire watch";
    }
  }
  main.querySelector(".news").textContent = note;
  setTimeout(poll, POLL_MS, drawn);
}

draw();
let drawnWidth = main.clientWidth;
addEventListener("resize", () => {
  if (drawnWidth !== main.clientWidth) draw();
  drawnWidth = main.clientWidth;
});
main.addEventListener("toggle", showScrollHints, true);
if (data.live) setTimeout(poll, POLL_MS);
