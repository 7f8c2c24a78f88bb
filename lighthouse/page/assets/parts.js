// DOM and formatting helpers. Text is never inserted as markup, because names and reasons come from the run.
"use strict";

const byId = (id) => document.getElementById(id);
const TONES = {
  "training": "good", "catching up": "joining", "joining": "joining", "starting": "busy", "busy": "busy",
  "restarting": "bad", "lost": "bad", "silent": "bad", "stuck": "bad", "frozen": "bad", "suspect": "bad",
  "waiting for a host": "bad", "awaiting its proof": "joining", "left": "away",
};
const MARKS = { version: "◆", migration: "▶", spike: "▲", communicator: "■" };

function element(name, attributes = {}, ...children) {
  const isDrawn = ["svg", "g", "circle", "line", "polyline", "text"].includes(name);
  const made = isDrawn ? document.createElementNS("http://www.w3.org/2000/svg", name) : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.append(...children.filter((child) => child !== null));
  return made;
}

// Updates the children of `parent` in place, which preserves focus, selection and open details.
function update(parent, ...children) {
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    child = typeof child === "string" ? document.createTextNode(child) : child;
    if (!old) parent.append(child);
    else if (old.nodeName !== child.nodeName || old.dataset?.key !== child.dataset?.key) old.replaceWith(child);
    else if (old.nodeType === Node.TEXT_NODE) { if (old.data !== child.data) old.data = child.data; }
    else {
      for (const { name, value } of child.attributes) {
        if (name === "style") old.style.cssText = child.style.cssText;
        else if (name !== "open" && old.getAttribute(name) !== value) old.setAttribute(name, value);
      }
      update(old, ...child.childNodes);
    }
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

function tableParts(heads, rows) {
  const head = element("tr", {}, ...heads.map((text) => element("th", { scope: "col" }, text)));
  return [element("thead", {}, head), element("tbody", {}, ...rows)];
}

function row(cells, key = "") {
  return element("tr", { "data-key": key }, ...cells.map((cell) => (cell?.nodeName === "TD" ? cell : element("td", {}, cell))));
}

function bar(from, to) {
  const filled = element("div");
  filled.style.marginLeft = `${100 * from}%`;
  filled.style.width = `${100 * (to - from)}%`;
  return element("td", { class: "bar" }, filled);
}

const NUMBER = new Intl.NumberFormat("en", { maximumSignificantDigits: 4 });
const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const DAY_AND_CLOCK = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "medium" });
const orDash = (format) => (value) => (value === null || value === undefined ? "–" : format(value));
const number = orDash((value) => {
  const size = Math.abs(value);
  return size > 0 && size < 0.01 ? value.toExponential(1) : (size < 1e4 ? NUMBER : COMPACT).format(value);
});
const count = orDash((value) => value.toLocaleString("en"));
const percent = orDash((value) => `${(100 * value).toFixed(1)} %`);
const megabytes = orDash((value) => `${number(value / 1e6)} MB`);
const clock = orDash((value) => (Date.now() / 1000 - value < 43200 ? CLOCK : DAY_AND_CLOCK).format(1000 * value));
const duration = orDash((seconds) => {
  const [unit, size] = seconds >= 172800 ? ["d", 86400] : seconds >= 7200 ? ["h", 3600] : seconds >= 120 ? ["min", 60] : ["s", 1];
  return `${(seconds / size).toFixed(seconds < 10 ? 3 : 1)} ${unit}`;
});
