
// Draws the dashboard from a report, which is embedded in the file or streamed from the server.

const ROWS = 32;
const ACTIONS = {
  drain: ["Drain", "If the launcher has spare hosts, the group leaves once a successor there has caught up. Otherwise it leaves after its current step."],
  gone: ["Mark dead", "Do this only if the process is certainly dead. A group that is only partitioned could keep training on its own."],
  scale: ["Scale", "Added groups start and download the state. Removed groups leave after their current step."],
  stop: ["Stop", "All groups leave after their current step. TorchTitan first writes a checkpoint, if checkpoints are enabled."],
};
const RECOVERIES = { "joiner's first commit": "back", "continued": "a new quorum committed" };
const view = { report: null, mayWrite: false, rows: ROWS, job: "", stream: null };
const seemsGone = (group) => ["lost", "silent", "frozen", "restarting", "waiting for a host"].includes(group.state);
const withNode = (host) => (view.report.nodes?.[host] ? `${host} (${view.report.nodes[host]})` : host);

function drawVerdict(report) {
  const verdict = byId("verdict");
  const ofModel = (report.coded_reservations ?? []).filter((one) => one.concerns === "model");
  const sentences = report.state === "running" ? [] : [report.summary.at(-1)];
  const known = ofModel.filter((one) => one.certainty !== "suspected");
  const suspected = ofModel.filter((one) => one.certainty === "suspected");
  for (const [heading, listed] of [["THE MODEL OR ITS SAVES MAY BE AFFECTED", known], ["A difference is suspected, not proven", suspected]]) {
    if (listed.length && report.exit_code !== 0) { // With status 0, the last line lists them.
      sentences.push(`${heading}: ${listed.map((one) => `${one.text} [${one.code}]`).join("; ")}.`);
    }
  }
  verdict.hidden = !sentences.length;
  verdict.className = (report.exit_code && !report.stopped) || known.length ? "bad" : suspected.length || report.reservations?.length ? "busy" : "good";
  update(verdict, sentences.join(" "));
}

const remark = (text) => element("div", { class: "faint" }, text);
const readingParts = ({ step, value }) => [value === null ? "not finite" : number(value), remark(`at step ${count(step)}`)];

function drawGlance(report) {
  const training = report.groups.filter((group) => group.state === "training").length;
  const busy = report.groups.filter((group) => group.state === "busy").length;
  const [label, active] = busy && !training ? ["Groups busy", busy] : ["Groups training", training];
  const { checkpoint, grad_norm: norm, validation_loss: validation } = report;
  const age = checkpoint && (report.state === "running" ? `${duration(Math.max(0, report.time - checkpoint.time))} ago` : clock(checkpoint.time));
  const figures = {
    "Steps committed": count(report.training_steps) + (report.training_steps_wanted ? ` / ${count(report.training_steps_wanted)}` : ""),
    [label]: report.state === "running" ? `${count(active)} / ${count(report.groups.length)}` : "–",
    "Steps per second": number(report.training_steps_per_s),
    "Tokens per second": number(report.tokens_per_s),
    "Goodput now": report.state === "running" ? percent(report.goodput_now) : "–",
    "Goodput of the run": percent(report.goodput),
    "Loss": number(report.loss),
    ...(validation && { "Validation loss": readingParts(validation) }),
    ...(norm && { "Gradient norm": readingParts(norm) }),
    "Last checkpoint": checkpoint ? [`step ${count(checkpoint.step)}`, remark(age)] : "–",
    ...(report.state === "running" ? { "Time left": duration(report.eta_s) } : { "Run time": duration(report.time - report.began) }),
  };
  const items = Object.entries(figures).map(([name, value]) => element("div", {}, element("dt", {}, name), element("dd", {}, ...[value].flat())));
  update(byId("glance"), ...items);
}

function groupRow(group) {
  const { replica_id: name, fetch, last_failure: failure } = group;
  const slow = group.slow_share ? element("span", { class: "busy" }, ` slow: ${percent(group.slow_share)} of a step`) : null;
  const action = seemsGone(group) ? "gone" : "drain";
  const label = `${ACTIONS[action][0]} ${name}`;
  const button = element("button", { "data-action": action, "data-group": name, "aria-label": label }, `${ACTIONS[action][0]}…`);
  const progress = fetch?.size_bytes ? `${megabytes(fetch.done_bytes)} of ${megabytes(fetch.size_bytes)}, ${megabytes(fetch.bytes_per_s)}/s` : "started";
  return row([
    name,
    element("span", { class: `state ${TONES[group.state]}` }, group.state),
    element("td", { class: "wraps" }, group.hosts.map(withNode).join(", ") || "–"),
    count(group.training_step),
    duration(group.own_step_s) + (group.own_tokens_per_s ? `, ${number(group.own_tokens_per_s)} tokens/s` : ""),
    element("td", {}, duration(group.delay_s), slow),
    count(group.restarts),
    element("td", { class: "wraps" }, failure ? `${clock(failure.time)} ${failure.what}` : "–"),
    fetch ? progress : "–",
    ...(view.mayWrite ? [group.state === "left" || view.report.state !== "running" ? "–" : button] : []),
  ], name);
}

function drawGroups(report) {
  const wanted = byId("filter").value.trim().toLowerCase();
  let groups = report.groups.filter((group) => [group.replica_id, group.state, ...group.hosts.map(withNode)].join(" ").toLowerCase().includes(wanted));
  const isCut = groups.length > view.rows;
  const isWell = (group) => Number(group.state === "training" && !group.slow_share);
  if (isCut) groups = groups.sort((one, other) => isWell(one) - isWell(other)).slice(0, view.rows);
  const compute = report.steps_per_commit > 1 ? "Compute time of a window" : "Compute time";
  const heads = ["Group", "State", "Hosts", "Step", compute, "Delay caused", "Restarts", "Last failure", "State download"];
  update(byId("groups"), ...tableParts(view.mayWrite ? [...heads, "Action"] : heads, groups.map(groupRow)));
  update(byId("shown"), `${count(groups.length)} of ${count(report.groups.length)}${isCut ? ", unhealthy groups first" : ""}`);
  byId("more").hidden = !isCut;
}

function workerRow({ name, state, host, restarts, weights, last_failure: failure }) {
  const tone = { running: "good", starting: "busy", finished: "away", stopped: "away", unknown: "away" }[state] ?? "bad";
  const each = (describe) => weights.map(describe).join(", ") || "–";
  return row([
    name,
    element("span", { class: `state ${tone}` }, state),
    withNode(host) || "–",
    each((one) => `${one.name} of step ${count(one.step)}`),
    each((one) => duration(one.age_s)),
    each((one) => count(one.steps_behind)),
    count(restarts),
    element("td", { class: "wraps" }, failure ? `${clock(failure.time)} ${failure.what}` : "–"),
  ], name);
}

function drawWorkers({ workers = [] }) {
  const age = ({ state, weights }) => (state === "running" ? Math.max(0, ...weights.map((one) => one.age_s)) : state === "finished" ? -1 : 1e12);
  const isCut = workers.length > view.rows;
  const shown = isCut ? workers.toSorted((one, other) => age(other) - age(one)).slice(0, view.rows) : workers;
  const heads = ["Worker", "State", "Host", "Weights", "Age of weights", "Steps behind", "Restarts", "Last failure"];
  byId("workers-part").hidden = !workers.length;
  update(byId("workers"), ...tableParts(heads, shown.map(workerRow)));
  const running = workers.filter((worker) => worker.state === "running").length;
  const cut = isCut ? ` The table has the ${count(shown.length)} that are down or have the oldest weights.` : "";
  update(byId("workers-shown"), `${count(running)} of ${count(workers.length)} running.${cut}`);
}

function failureDetails(failure, index) {
  const moments = failure.moments.toSorted((one, other) => one.after_s - other.after_s);
  const whole = moments.at(-1)?.after_s || 1;
  const rows = moments.map((moment, place) => row([
    `${moment.after_s < 0 ? "" : "+"}${moment.after_s.toFixed(3)} s`,
    element("td", {}, moment.label, moment.detail ? element("span", { class: "faint" }, ` (${moment.detail})`) : null),
    bar(Math.max(0, moments[place - 1]?.after_s ?? 0) / whole, Math.max(0, moment.after_s) / whole),
  ]));
  const last = moments.find((moment) => moment.name in RECOVERIES);
  const unhealed = failure.recovering ? "recovering" : failure.failed_again ? "failed again" : "not recovered";
  const end = last ? `${RECOVERIES[last.name]} after ${duration(last.after_s)}` : unhealed;
  const commit = view.report.steps_per_commit > 1 ? "window" : "step";
  const gap = failure.gap_s === null ? "" : `; the survivors' longest ${commit} took ${duration(failure.gap_s)}`;
  const title = `${clock(failure.time)} ${failure.what} after step ${count(failure.training_step)}: ${end}${gap}`;
  const attributes = { "data-key": `${failure.replica_id} ${failure.time}`, ...(index < 2 && { open: "" }) };
  const table = element("table", {}, ...tableParts(["After", "Event", "Duration"], rows));
  const message = failure.message ? element("p", { class: "faint" }, `Last message: ${failure.message}`) : null;
  const notes = [...(failure.evidence ? [`Evidence: ${failure.evidence}`] : []), ...(failure.repairs ?? []).map((text) => `Repair: ${text}`)];
  const timeline = rows.length ? table : element("p", { class: "faint" }, "No events since the failure.");
  return element("details", attributes, element("summary", {}, title), message, ...notes.map((text) => element("p", {}, text)), timeline);
}

function drawStacks({ stacks = [] }) {
  const details = stacks.toReversed().map(({ time, reason, text, lines }) => element(
    "details",
    { "data-key": time },
    element("summary", {}, `${clock(time)} ${reason}: ${text}`),
    element("pre", {}, lines.join("\n")),
  ));
  byId("stacks-part").hidden = !stacks.length;
  update(byId("stacks"), ...details);
}

function drawLists(report) {
  const failures = [...report.failures, ...report.communicator_failures].sort((one, other) => one.time - other.time).reverse().map(failureDetails);
  const failureCount = report.failure_count + (report.communicator_failure_count ?? 0);
  const truncated = failureCount > failures.length ? `${count(failureCount - failures.length)} earlier failures are not shown.` : "";
  update(byId("failures"), ...failures, element("p", { class: "faint" }, failures.length ? truncated : "None."));
  const total = Object.values(report.account_s).reduce((sum, seconds) => sum + seconds, 0) || 1;
  const spent = Object.entries(report.account_s).map(([cause, s]) => row([cause, duration(s), percent(s / total), bar(0, s / total)]));
  update(byId("account"), ...tableParts(["Spent on", "Time", "Share", "Bar"], spent));
  const hosts = report.hosts.slice(0, 8).map((host) => row([withNode(host.host), count(host.failures), duration(host.delay_s)]));
  update(byId("hosts"), ...tableParts(["Host", "Failures", "Delay caused"], hosts));
  const decisions = report.decisions.toReversed().map(({ time, text }) => element("li", {}, element("time", {}, clock(time)), ` ${text}`));
  update(byId("decisions"), ...(decisions.length ? decisions : [element("li", {}, "No decisions are recorded.")]));
  update(byId("summary"), report.summary.join("\n"));
}

function draw() {
  const { report } = view;
  byId("run").hidden = !report?.began;
  byId("stop").hidden = !(view.mayWrite && report?.state === "running");
  byId("scaling").hidden = byId("stop").hidden || !report.max_replicas;
  Object.assign(byId("replicas"), { max: report?.max_replicas ?? "", placeholder: report?.replicas ?? "" });
  if (report) drawTraining(report);
  if (!report?.began) return setStatus(report?.training ? "No launch has event logs." : "No run has started yet.");
  const state = report.exit_code === null ? "" : `, exit status ${report.exit_code}`;
  const waiting = report.waiting && report.state === "running" ? `; the Lighthouse is waiting ${report.waiting}` : "";
  setStatus(`${report.job_id || "The run"}: ${report.stopped ? "stopped" : report.state}${state}${view.stream ? waiting : `, as of ${clock(report.time)}`}`);
  for (const part of [drawVerdict, drawGlance, drawCurves, drawStacks, drawGroups, drawWorkers, drawBands, drawLists]) part(report);
}

const setStatus = (text) => update(byId("status"), text);

function notice(text) {
  byId("notice").hidden = !text;
  update(byId("notice"), text);
}

// Removes the token from the URL, so that it appears in neither the browser history nor screenshots.
function authorization() {
  const given = new URLSearchParams(location.hash.slice(1)).get("token");
  if (given) {
    sessionStorage.setItem("token", given);
    history.replaceState(null, "", location.pathname);
  }
  return { Authorization: `Bearer ${sessionStorage.getItem("token") ?? ""}` };
}

function take(message) {
  [view.report, view.mayWrite] = [message.report, message.may_write];
  update(byId("job"), ...message.jobs.map((job) => element("option", { "data-key": job }, job)));
  byId("job-choice").hidden = message.jobs.length < 2;
  document.body.dataset.live = "yes";
  draw();
}

// EventSource cannot send a header, so the stream is read by hand. Returns false if retrying cannot help.
async function readStream(stream) {
  let silence = setTimeout(() => stream.abort(), 15000);
  const response = await fetch(`api/events?job=${encodeURIComponent(view.job)}`, { headers: authorization(), signal: stream.signal });
  if (!response.ok) {
    notice(await response.text());
    setStatus("Access denied.");
    return false;
  }
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "", part; !(part = await reader.read()).done;) {
    clearTimeout(silence);
    silence = setTimeout(() => stream.abort(), 15000);
    const messages = (rest + part.value).split("\n\n");
    rest = messages.pop();
    if (messages.length) take(JSON.parse(messages.at(-1).slice("data: ".length)));
  }
  return true;
}

async function watch() {
  view.stream?.abort();
  const stream = (view.stream = new AbortController());
  const shouldRetry = await readStream(stream).catch((error) => {
    if (error.name !== "AbortError" && error.name !== "TypeError") console.error(error);
    return true;
  });
  if (!shouldRetry || stream !== view.stream) return;
  document.body.dataset.live = "no";
  // A launcher's Lighthouse ends with its run. The page still retries, because the next run may use the same address.
  if (!view.report || view.report.state === "running") {
    setStatus(`The Lighthouse does not answer; retrying.${view.report ? ` Showing data as of ${clock(view.report.time)}.` : ""}`);
  }
  setTimeout(() => stream === view.stream && watch(), 1000);
}

function ask(action, group, replicas) {
  const [verb, consequence] = ACTIONS[action];
  const dialog = byId("confirm");
  const body = JSON.stringify({ job: view.report.job_id, action, replica_id: group, replicas });
  update(byId("question"), `${verb}: ${group || view.report.job_id}${replicas ? ` to ${replicas} group${replicas > 1 ? "s" : ""}` : ""}?`);
  update(byId("consequence"), consequence);
  update(byId("yes"), verb);
  dialog.returnValue = "no";
  dialog.onclose = () => {
    if (dialog.returnValue !== "yes") return;
    // An action names a group, not a process, and the group may have restarted while the dialog was open.
    if (action === "gone" && !view.report.groups.some((one) => one.replica_id === group && seemsGone(one))) {
      return notice(`${group} has come back meanwhile, so nothing was done.`);
    }
    fetch("api/action", { method: "POST", headers: { ...authorization(), "Content-Type": "application/json" }, body })
      .then((response) => response.text(), () => "The Lighthouse did not answer: the action may not have been carried out.")
      .then(notice);
  };
  dialog.showModal();
}

byId("filter").oninput = onresize = matchMedia("(prefers-color-scheme: dark)").onchange = () => view.report && draw();
byId("more").onclick = () => { view.rows *= 4; draw(); };
byId("stop").onclick = () => ask("stop", "");
byId("scale").onclick = () => byId("replicas").reportValidity() && ask("scale", "", byId("replicas").valueAsNumber);
byId("groups").onclick = ({ target: { dataset } }) => dataset.action && ask(dataset.action, dataset.group);
byId("job").onchange = ({ target }) => { view.job = target.value; watch(); };
view.report = JSON.parse(byId("report").textContent);
if (view.report) draw();
else {
  onhashchange = () => { notice(""); watch(); };
  watch();
}
