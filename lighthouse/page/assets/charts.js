
// The curves and the membership chart.

function curve(report, key, title) {
  const points = report.points.filter((point) => point[key] !== null);
  if (points.length < 2) return null;
  const [width, height, left, top, bottom] = [380, 140, 52, 8, 120];
  const values = points.map((point) => point[key]);
  const low = key === "loss" ? Math.min(...values) : 0;
  const high = Math.max(...values, low + 1e-12);
  // After a rollback, steps repeat and the curve doubles back.
  const steps = points.map((point) => point.step);
  const [first, last] = [Math.min(...steps), Math.max(...steps)];
  const unit = report.steps_per_commit > 1 ? "sync" : "step";
  const x = (step) => left + (width - left - 2) * Math.max(0, Math.min(1, (step - first) / (last - first || 1)));
  const y = (value) => bottom - (bottom - top) * (value - low) / (high - low);
  const label = `${title} by ${unit}, from ${number(values[0])} to ${number(values.at(-1))}`;
  const drawn = element("svg", { viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": label });
  for (const value of [low, high]) {
    drawn.append(element("line", { x1: left, x2: width, y1: y(value), y2: y(value) }));
    drawn.append(element("text", { x: left - 4, y: y(value) + 4, "text-anchor": "end" }, number(value)));
  }
  drawn.append(
    element("text", { x: left, y: height - 4 }, count(first)),
    element("text", { x: (left + width) / 2, y: height - 4, "text-anchor": "middle" }, unit),
    element("text", { x: width, y: height - 4, "text-anchor": "end" }, count(last)),
    element("polyline", { points: points.map((point) => `${x(point.step).toFixed(1)},${y(point[key]).toFixed(1)}`).join(" ") }),
    ...report.failures.map(({ step }) => element("line", { class: "failure", x1: x(step), x2: x(step), y1: top, y2: bottom })),
  );
  return element("figure", { "data-key": key }, element("figcaption", {}, title), drawn);
}

function drawCurves(report) {
  const speed = report.tokens ? ["tokens_per_s", "Committed tokens per second"] : ["steps_per_s", "Committed steps per second"];
  const curves = [["loss", "Loss"], speed, ["members", "Contributing groups"]].map((one) => curve(report, ...one));
  update(byId("curves"), ...curves.filter(Boolean));
}

// A mark of the whole run is a line across all rows. The list below the chart has the texts.
function drawMarks({ marks = [], groups }, pen, x, rowHeight, [left, right], style) {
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
  const items = marks.toReversed().map(({ time, step, kind, text }) => element(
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
