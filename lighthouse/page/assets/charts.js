
// The curves and the membership chart.

const TIME_UNITS = [["days", 86400], ["hours", 3600], ["minutes", 60], ["seconds", 1]];
const MOST_DOTS = 40;
const TICK = new Intl.NumberFormat("en", { maximumSignificantDigits: 9 });
const COMPACT_TICK = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 9 });

// Returns about `wanted` round values that enclose `values`.
function ticksOf(values, wanted, leastGap = 0) {
  const [low, high] = [Math.min(...values), Math.max(...values)];
  const rough = Math.max(leastGap, (high - low || Math.abs(high) || 1) / wanted);
  const gap = [1, 2, 5, 10].map((factor) => factor * 10 ** Math.floor(Math.log10(rough))).find((size) => size >= rough);
  const first = Math.floor(low / gap);
  return Array.from({ length: Math.max(2, Math.ceil(high / gap) - first + 1) }, (_, index) => Number(((first + index) * gap).toPrecision(12)));
}

function tickText(value) {
  const size = Math.abs(value);
  if (size && (size < 1e-4 || size >= 1e15)) return value.toExponential();
  return (size < 1e5 ? TICK : COMPACT_TICK).format(value);
}

// A horizontal axis places a point or a failure of a run. After a rollback steps repeat, and a curve by step doubles back.
const BY_STEP = { title: "training step", leastGap: 1, place: (entry) => entry.training_step };

// Time counts from each run's first commit, so that a slow start does not shift one run against the other.
function byTime(runs, commit) {
  const since = (entry, run) => entry.time - (run.points[0] ?? entry).time;
  const longest = Math.max(0, ...runs.flatMap((run) => run.points.map((point) => since(point, run))));
  const [unit, size] = TIME_UNITS.find(([, seconds]) => longest >= 5 * seconds) ?? TIME_UNITS.at(-1);
  return { title: `${unit} since the first ${commit}`, leastGap: 0, place: (entry, run) => since(entry, run) / size };
}

function failuresOf(report) {
  const communicator = report.marks.filter((mark) => mark.kind === "communicator");
  return [
    { style: "failure", name: "group failure", entries: report.failures, total: report.failure_count },
    { style: "communicator", name: "communicator failure", entries: communicator, total: report.communicator_failure_count },
  ].filter(({ entries }) => entries.length);
}

// A count of groups holds for the time before its commit, so it is drawn as stairs.
function lineOf(style, places, isStairs) {
  const corners = isStairs ? places.flatMap(([x, y], index) => [[places[index - 1]?.[0] ?? x, y], [x, y]]) : places;
  const dots = places.length <= MOST_DOTS ? places.map(([cx, cy]) => element("circle", { cx, cy, r: 2.5 })) : [];
  return element("g", { class: style }, element("polyline", { points: corners.join(" ") }), ...dots);
}

// One unit of the drawing is one pixel, so the labels have the same size on every screen.
function chart(report, { key, title, axis }, width, height) {
  const isCount = key === "members";
  const series = Object.entries({ baseline: report.baseline, run: report }).filter(([, run]) => run).map(([style, run]) => (
    { style, pairs: run.points.filter((point) => point[key] !== null).map((point) => [axis.place(point, run), point[key]]) }
  ));
  const failures = failuresOf(report).map(({ style, entries }) => ({ style, places: entries.map((entry) => axis.place(entry, report)) }));
  const pairs = series.flatMap((one) => one.pairs);
  const places = [...pairs.map(([place]) => place), ...failures.flatMap((one) => one.places)];
  const values = pairs.map(([, value]) => value);
  const yTicks = ticksOf(key === "loss" ? values : [0, ...values], height / 36, isCount ? 1 : 0);
  const enclosing = ticksOf(places, width / 65, axis.leastGap);
  const [first, last] = [enclosing[0], Math.max(enclosing[1], ...places)];
  const xTicks = enclosing.filter((place) => place <= last);
  const [left, right, top, bottom] = [12 + 8 * Math.max(...yTicks.map((value) => tickText(value).length)), width - 24, 10, height - 38];
  const x = (place) => (left + (right - left) * (place - first) / (last - first)).toFixed(1);
  const y = (value) => (bottom - (bottom - top) * (value - yTicks[0]) / (yTicks.at(-1) - yTicks[0])).toFixed(1);
  const upright = (place) => element("line", { x1: x(place), x2: x(place), y1: top, y2: bottom + 4 });
  const label = `${title} by ${axis.title}, between ${number(Math.min(...values))} and ${number(Math.max(...values))}`;
  const drawn = element(
    "svg",
    { viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": label },
    element("g", { class: "y-axis" }, ...yTicks.flatMap((value) => [
      element("line", { x1: left, x2: right, y1: y(value), y2: y(value) }),
      element("text", { x: left - 6, y: y(value), dy: 4 }, tickText(value)),
    ])),
    element("g", { class: "x-axis" }, ...xTicks.flatMap((place) => [
      element("line", { x1: x(place), x2: x(place), y1: bottom, y2: bottom + 4 }),
      element("text", { x: x(place), y: bottom + 17 }, tickText(place)),
    ])),
    element("text", { x: (left + right) / 2, y: height - 4 }, axis.title),
    ...failures.map((one) => element("g", { class: one.style }, ...one.places.map(upright))),
    ...series.map((one) => lineOf(one.style, one.pairs.map(([place, value]) => [x(place), y(value)]), isCount)),
  );
  return element("figure", { "data-key": key }, element("figcaption", {}, title), drawn);
}

function drawCurves(report) {
  const runs = [report, report.baseline].filter(Boolean);
  const hasValues = ({ key }) => runs.some((run) => run.points.some((point) => point[key] !== null));
  const commit = report.steps_per_commit > 1 ? "sync" : "step";
  const main = [
    { key: "members", title: `Active groups: contributors to each ${commit}`, axis: byTime(runs, commit) },
    { key: "loss", title: "Training loss", axis: BY_STEP },
  ].filter(hasValues);
  const haveTokens = runs.every((run) => run.points.some((point) => point.tokens_per_s));
  const [key, what] = haveTokens ? ["tokens_per_s", "tokens"] : ["training_steps_per_s", "steps"];
  const speed = [{ key, title: `Committed ${what} per second`, axis: BY_STEP }].filter(hasValues);
  const width = byId("curves").clientWidth;
  const isWide = getComputedStyle(byId("curves")).display === "flex";
  update(byId("curves"), ...main.map((one) => chart(report, one, isWide ? width / main.length : width, isWide ? 280 : 220)));
  byId("speed-part").hidden = !speed.length;
  update(byId("speed"), ...speed.map((one) => chart(report, one, width, 150)));
  const keys = [
    ...(report.baseline ? [["run", "this run"], ["baseline", `baseline: ${report.baseline.name}`]] : []),
    ...failuresOf(report).map(({ style, name, entries, total }) => [style, total > entries.length ? `${name} (the last ${entries.length})` : name]),
  ];
  update(byId("keys"), ...(main.length ? keys : []).map(([style, name]) => element("li", { class: style }, name)));
  update(byId("comparison"), report.baseline?.comparison ?? "");
}

// A mark of the whole run is a line across all rows. The list below the chart has the texts.
function drawMarks({ marks, groups }, pen, x, rowHeight, [left, right], style) {
  const rows = new Map(groups.map((group, index) => [group.replica_id, index]));
  pen.save();
  Object.assign(pen, { font: "12px system-ui, sans-serif", textAlign: "center", textBaseline: "middle", lineWidth: 3 });
  [pen.fillStyle, pen.strokeStyle] = ["--text", "--card"].map((name) => style.getPropertyValue(name));
  for (const { time, kind, replica_id: name } of marks) {
    const at = [Math.max(left + 6, Math.min(right - 6, x(time))), Math.max(7, ((rows.get(name) ?? 0) + 0.42) * rowHeight)];
    if (!rows.has(name)) pen.fillRect(at[0] - 0.5, 0, 1, rowHeight * groups.length);
    pen.strokeText(MARKS[kind], ...at);
    pen.fillText(MARKS[kind], ...at);
  }
  pen.restore();
  const items = marks.toReversed().map(({ time, training_step: step, kind, text }) => element(
    "li", {}, element("time", {}, clock(time)), ` ${MARKS[kind]} ${kind} at step ${count(step)}: ${text}`,
  ));
  byId("marks-part").hidden = !marks.length;
  update(byId("marks"), ...items);
}

// One row per group. Rows can be thinner than a pixel, so states other than training are drawn last, at least 3 pixels high.
function drawBands(report) {
  const canvas = byId("bands");
  const style = getComputedStyle(canvas);
  const colours = Object.fromEntries(Object.values(TONES).map((tone) => [tone, style.getPropertyValue(`--${tone}`)]));
  const rowHeight = Math.min(18, 320 / Math.max(1, report.groups.length));
  const hasNames = rowHeight >= 12;
  const [width, height, left] = [canvas.clientWidth, rowHeight * report.groups.length + 18, hasNames ? 76 : 0];
  canvas.style.height = `${height}px`;
  [canvas.width, canvas.height] = [width * devicePixelRatio, height * devicePixelRatio];
  const pen = canvas.getContext("2d");
  pen.scale(devicePixelRatio, devicePixelRatio);
  const x = (time) => left + (width - left) * (time - report.began) / (report.time - report.began || 1);
  pen.fillStyle = style.getPropertyValue("--page");
  pen.fillRect(left, 0, width - left, height - (hasNames ? 21 : 18));
  for (const isTraining of [true, false]) {
    report.groups.forEach(({ states }, index) => states.forEach(([since, state], place) => {
      if ((state === "training") !== isTraining) return;
      const until = states[place + 1]?.[0] ?? report.time;
      pen.fillStyle = colours[TONES[state]];
      pen.fillRect(x(since), index * rowHeight, Math.max(1, x(until) - x(since)), hasNames ? rowHeight - 3 : Math.max(isTraining ? 1 : 3, rowHeight));
    }));
  }
  drawMarks(report, pen, x, rowHeight, [left, width], style);
  pen.fillStyle = style.getPropertyValue("--faint");
  pen.font = "12px system-ui, sans-serif";
  if (hasNames) report.groups.forEach((group, index) => pen.fillText(group.replica_id, 0, (index + 0.65) * rowHeight, left - 6));
  pen.fillText(clock(report.began), left, height - 3);
  pen.textAlign = "right";
  pen.fillText(clock(report.time), width, height - 3);
  canvas.setAttribute("aria-label", `The state of each group over time. The Failures section gives the same information as text.`);
  const tones = Object.entries(Object.groupBy(Object.keys(TONES), (state) => TONES[state]));
  update(byId("legend"), ...tones.map(([tone, states]) => element("li", { class: `state ${tone}` }, states.join(", "))));
}
