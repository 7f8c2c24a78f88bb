
// The totals of all launches, which only a report of a folder or a run file has.

const DATE_AND_ZONE = new Intl.DateTimeFormat("sv-SE", {
  year: "numeric", month: "2-digit", day: "2-digit", hour: "2-digit", minute: "2-digit", second: "2-digit", timeZoneName: "shortOffset",
});
const LAUNCH_TONES = { finished: "good", stopped: "good", running: "joining", ended: "bad", "no end": "bad", "no logs": "away" };
const dated = (time) => DATE_AND_ZONE.format(1000 * time);
const wrapped = (...children) => element("td", { class: "wraps" }, ...children);

function scrolling(label, content) {
  return element("div", { class: "scrolls log", tabindex: 0, role: "region", "aria-label": label }, content);
}

function tableOf(label, heads, rows) {
  return scrolling(label, element("table", {}, ...tableParts(heads, rows.map((cells) => row(cells)))));
}

function listOf(label, texts) {
  return scrolling(label, element("ol", {}, ...texts.map((text) => element("li", {}, text))));
}

function trainingTotals(training) {
  const figures = {
    "Launches": count(training.launches.length),
    "Length": duration(training.time - training.began),
    "Step reached": count(training.steps),
    "Steps lost": count(training.steps_lost),
    "Steps rolled back": count(training.steps_rolled_back),
    "Goodput": percent(training.goodput),
    "Failures": count(training.failures.length),
    "GPU hours": number(training.gpu_hours),
    "GPU hours not useful": number(training.lost_gpu_hours),
  };
  const items = Object.entries(figures).map(([name, value]) => element("div", {}, element("dt", {}, name), element("dd", {}, value)));
  const points = training.launches.filter((launch) => launch.steps).flatMap((launch) => [
    { time: launch.began, step: launch.first_step }, { time: launch.time, step: launch.steps },
  ]);
  const curve = { points, failures: [], marks: [] };
  const view = { key: "step", title: "Training step at the start and the end of each launch", axis: byTime([curve], "launch") };
  return [element("dl", { class: "glance" }, ...items), points.length ? chart(curve, view, byId("training").clientWidth - 26, 180) : null];
}

function launchTable({ launches }) {
  const rows = launches.map((launch, index) => [
    element("td", { title: launch.folder }, count(index + 1)),
    dated(launch.began),
    duration(launch.time && launch.time - launch.began),
    count(launch.groups),
    launch.steps ? `${count(launch.first_step)} to ${count(launch.steps)}` : "–",
    count(launch.steps_lost),
    count(launch.steps_rolled_back),
    count(launch.failure_count),
    percent(launch.goodput),
    wrapped(element("span", { class: `state ${LAUNCH_TONES[launch.state]}` }, launch.state), launch.state === "ended" ? ` with status ${launch.exit_code}: ${launch.reason}` : ""),
  ]);
  const heads = ["Launch", "Began", "Length", "Groups", "Steps", "Lost", "Rolled back", "Failures", "Goodput", "End"];
  return tableOf("Table of launches, newest first", heads, rows.reverse());
}

function causeList({ causes, failures }) {
  const byCause = Object.groupBy(failures, (failure) => failure.cause);
  const details = causes.map((cause, index) => {
    const title = `${count(cause.count)} × ${cause.what}, ${number(cause.gpu_hours)} GPU hours${cause.message ? `: ${cause.message}` : ""}`;
    const rows = byCause[index].toReversed().map((one) => [
      dated(one.time), count(one.launch), count(one.step), one.replica_id, one.host || "–", duration(one.cost_s), number(one.gpu_hours), wrapped(one.message || "–"),
    ]);
    const heads = ["Time", "Launch", "After step", "Group", "Host", "Lost time", "GPU hours", "Message"];
    const table = tableOf(`Failures of cause ${index + 1}, newest first`, heads, rows);
    return element("details", { "data-key": index, ...(index === 0 && { open: "" }) }, element("summary", {}, title), table);
  });
  const note = element("p", { class: "faint" }, "The costliest come first. On CPUs, each rank counts as a GPU.");
  return [note, element("div", { class: "scrolls causes" }, ...details)];
}

function hostTable({ hosts, causes }) {
  const rows = hosts.map((host) => {
    const { what, message } = causes[host.cause];
    return [host.host, count(host.count), number(host.gpu_hours), dated(host.last_time), wrapped(message ? `${what}: ${message}` : what)];
  });
  return tableOf("Table of failures by host", ["Host", "Failures", "GPU hours", "Last failure", "Most frequent cause"], rows);
}

function trainingAccount({ account_s: account }) {
  const total = Object.values(account).reduce((sum, seconds) => sum + seconds, 0) || 1;
  const rows = Object.entries(account).map(([cause, s]) => row([cause, duration(s), percent(s / total), bar(0, s / total)]));
  const table = element("table", {}, ...tableParts(["Spent on", "Time", "Share", "Bar"], rows));
  return element("div", { class: "scrolls", tabindex: 0, role: "region", "aria-label": "Table of the training's time" }, table);
}

// For a single launch, the rest of the page has the totals.
function drawTraining({ training, began }) {
  if (!training) return;
  const { launches, exclude } = training;
  const hasSeveral = launches.length > 1;
  const changes = launches.flatMap((launch, index) => launch.changes.map((change) => `Launch ${index + 1}: ${change}`));
  const parts = [
    ["The whole training", hasSeveral, () => trainingTotals(training)],
    ["Missing from this report", training.missing.length, (title) => [listOf(`List: ${title}`, training.missing.map((one) => `Launch ${one.launch} ${one.text}.`))]],
    ["Hosts to exclude", exclude.hosts.length, (title) => [
      listOf(`List: ${title}`, exclude.hosts.map((one) => `${one.host}: ${one.reason}, last at ${dated(one.time)}`)),
      element("pre", {}, exclude.advice.join("\n")),
    ]],
    ["Launches", hasSeveral, () => [launchTable(training)]],
    ["Failures by cause", training.causes.length, () => causeList(training)],
    ["Failures by host", training.hosts.length, () => [hostTable(training)]],
    ["Bad and skipped data", training.data.length, (title) => [listOf(`List: ${title}`, training.data.map((one) => `${dated(one.time)}, launch ${one.launch}: ${one.text}`))]],
    ["Changed settings", changes.length, (title) => [listOf(`List: ${title}`, changes)]],
    ["Where the training's time went", hasSeveral, () => [trainingAccount(training)]],
  ];
  const sections = parts.filter(([, isShown]) => isShown).map(([title, , content]) => (
    element("section", { "aria-label": title }, element("h2", {}, title), ...content(title))
  ));
  const shown = launches.findLastIndex((launch) => launch.state !== "no logs");
  const heading = element("h2", { class: "launch" }, `Launch ${shown + 1}: ${launches[shown]?.folder}`);
  update(byId("training"), ...sections, ...(hasSeveral && began ? [heading] : []));
  if (!hasSeveral) byId("run").after(byId("training"));
}
