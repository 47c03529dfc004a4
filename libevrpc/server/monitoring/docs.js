"use strict";

const EVENTS_MAX = 200; // A stream shows only its newest responses.
const EVENT_CHARACTERS_MAX = 5000;
const RESULT_CHARACTERS_MAX = 200000;
const PAINT_MS = 50; // The responses that arrive within this time are shown together.
const REFRESH_MS = 2000; // A restarted server may have other methods.

let data = document.getElementById("data").textContent, described;
// The page's folder has a proxy's prefix. `fetch` would refuse the password of a relative URL.
const base = location.origin + location.pathname.replace(/[^/]*$/, "");

// Make an element. Strings become text nodes, so nothing from the server is ever read as HTML.
function make(tag, properties = {}, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children.filter(Boolean));
  return element;
}

// Show a docstring, with what stands between backticks as code.
function prose(text) {
  const parts = text.split(/`+([^`\n]+)`+/);
  return parts.map((part, index) => index % 2 ? make("code", {}, part) : part);
}

// -- JSON ---------------------------------------------------------------------------------

const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"?|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s"{}[\],:]+/g;

// Lay JSON out token by token, because JSON.parse would round integers above 2^53.
function layOut(json, indents) {
  let depth = 0;
  const newLine = () => indents ? "\n" + "  ".repeat(depth) : "";
  return (json.match(JSON_TOKEN) ?? []).map(token => {
    switch (token) {
      case "{": case "[": depth += 1; return token + newLine();
      case "}": case "]": depth = Math.max(0, depth - 1); return newLine() + token;
      case ",": return token + (newLine() || " ");
      case ":": return ": ";
      default: return token.startsWith('"') ? withoutEscapes(token) : token;
    }
  }).join("");
}

// Write the escaped letters beyond ASCII as themselves. Control characters stay escaped.
function withoutEscapes(string) {
  return string.replace(/\\(?:u([0-9a-f]{4})|.)/gi, (escape, digits) => {
    const code = parseInt(digits, 16);
    return code > 0xa0 ? String.fromCharCode(code) : escape;
  });
}

function parsed(json) {
  try {
    return JSON.parse(json);
  } catch {
    return undefined;
  }
}

function shortened(text, length, format = String) {
  const rest = text.length - length;
  return format(text.slice(0, length)) + (rest > 0 ? ` … and ${rest} more characters` : "");
}

function block(text) {
  return make("pre", {tabIndex: 0}, text);
}

function jsonBlock(json) {
  return block(shortened(json, RESULT_CHARACTERS_MAX, text => layOut(text, true)));
}

// -- calls --------------------------------------------------------------------------------

const token = make("input", {id: "token", type: "password", autocomplete: "off", placeholder: "Calls need it too"});
let acceptedToken = "";
const moreHeaders = make("textarea", {
  id: "headers", rows: 1, spellcheck: false, placeholder: "X-Meta-Key: value",
});

// Return the headers of a call as pairs.
function headersFor(method, bearer) {
  const headers = [["Content-Type", "application/json"]];
  if (method.streams) headers.push(["Accept", "text/event-stream"]);
  // Calls never accept the password of the page, which a browser also adds for other sites.
  // An empty token is sent too: a browser would send that password, and forget it when refused.
  if (described.needsToken) headers.push(["Authorization", `Bearer ${bearer}`]);
  for (const line of moreHeaders.value.split("\n").filter(each => each.trim())) {
    const [, name, value] = line.match(/^\s*([^\s:]+):(.*)$/) ?? [];
    if (!name) throw new Error(`Write the header "${line}" as Name: value.`);
    headers.push([name, value.trim()]);
  }
  return headers;
}

function curlCommand(method, body) {
  const quoted = text => `'${text.replaceAll("'", "'\\''")}'`;
  const headers = headersFor(method, "$TOKEN").map(([name, value]) =>
    value === "Bearer $TOKEN" ? `-H "${name}: ${value}"` : `-H ${quoted(`${name}: ${value}`)}`);
  const data = parsed(body) === undefined ? body : layOut(body, false);
  const command = `curl ${method.streams ? "-N " : ""}${quoted(method.url)}`;
  return [command, ...headers, `--data-raw ${quoted(data)}`].join(" \\\n  ");
}

// Shows the progress and the outcome of one call.
class Outcome {
  constructor(status, output, curl) {
    this.status = status;
    this.output = output;
    this.curl = curl;
    this.beganMs = performance.now();
    this.responses = null; // Only a stream counts them.
    this.unpainted = [];
    output.replaceChildren();
    status.replaceChildren(make("b", {className: "held"}, "Calling…"));
  }

  showCommand(command) {
    this.curl.lastChild.textContent = command;
    this.curl.hidden = false;
  }

  end(word, className, httpStatus) {
    this.paint();
    if (this.responses === 0) this.count.textContent = "No responses";
    const ms = performance.now() - this.beganMs;
    const facts = [httpStatus && `HTTP ${httpStatus}`, ms < 1000 ? `${ms.toFixed(0)} ms` : `${(ms / 1000).toFixed(1)} s`];
    this.status.replaceChildren(make("b", {className}, word), ` ${facts.filter(Boolean).join(" · ")}`);
  }

  succeed(metadata, httpStatus) {
    this.end("OK", "good", httpStatus);
    this.output.append(...metadata.map(([key, value]) => make("p", {}, `Metadata ${key}: ${value}`)));
  }

  // Show the `error` object of a reply; see `call_mapping.error_body`.
  fail({code, text, details, origin}, httpStatus) {
    // A declared exception has the keys of `declared_errors`.
    const {"error-type": name, "error-fields": fields, "invalid-fields": invalid, ...others} = details ?? {};
    for (const onlyForProxies of ["error-state", "error-bases", "error-members"]) delete others[onlyForProxies];
    this.end(code, "bad", httpStatus);
    this.output.append(make("div", {className: "failure"},
      make("div", {className: "doc"}, shortened(text, RESULT_CHARACTERS_MAX)),
      name && make("p", {}, "Declared exception ", make("b", {}, name)),
      fields && jsonBlock(fields),
      invalid && jsonBlock(invalid),
      ...Object.entries(others).map(([key, value]) => make("p", {}, `${key}: ${value}`)),
      origin && make("p", {}, `Origin: ${origin}`)));
  }

  beginStream() {
    this.responses = 0;
    this.count = make("p", {}, "No response yet");
    this.list = make("ol", {className: "events", tabIndex: 0, ariaLabel: "Responses"});
    this.output.append(this.count, this.list);
    this.status.replaceChildren(make("b", {className: "held"}, "Streaming…"));
  }

  addResponse(json) {
    if (!this.unpainted.length) setTimeout(() => this.paint(), PAINT_MS);
    this.responses += 1;
    if (this.unpainted.push(json) > EVENTS_MAX) this.unpainted.shift();
  }

  paint() {
    const list = this.list, newest = this.unpainted.splice(0);
    if (!newest.length) return;
    const follows = list.scrollHeight - list.scrollTop - list.clientHeight < 8;
    list.append(...newest.map((json, index) => make("li",
      {value: this.responses - newest.length + index + 1},
      shortened(json, EVENT_CHARACTERS_MAX, text => layOut(text, false)))));
    while (list.childElementCount > EVENTS_MAX) list.firstChild.remove();
    if (follows) list.scrollTop = list.scrollHeight;
    this.count.textContent = `${this.responses} response${this.responses > 1 ? "s" : ""}`
      + (this.responses > EVENTS_MAX ? `; the last ${EVENTS_MAX} are shown` : "");
  }
}

// Read the events that event_stream.py writes. `EventSource` cannot send a POST.
async function readStream(reply, outcome) {
  const reader = reply.body.getReader(), decoder = new TextDecoder();
  let unfinished = "", isStatus = false, status, pausedMs = performance.now();
  outcome.beginStream();
  for (let read = await reader.read(); !read.done; read = await reader.read()) {
    const lines = decoder.decode(read.value, {stream: true}).split("\n");
    lines[0] = unfinished + lines[0];
    unfinished = lines.pop();
    for (const line of lines) {
      if (line === "event: status") isStatus = true;
      if (!line.startsWith("data: ")) continue;
      if (isStatus) status = JSON.parse(line.slice("data: ".length));
      else outcome.addResponse(line.slice("data: ".length));
    }
    // The reads of a fast stream never wait, and would leave no time for a click on Stop.
    if (!status && performance.now() - pausedMs > PAINT_MS) {
      await new Promise(resolve => setTimeout(resolve, PAINT_MS));
      pausedMs = performance.now();
    }
  }
  if (!status) throw new Error("The stream ended without its status.");
  if (status.code === "OK") outcome.succeed(Object.entries(status.metadata ?? {}));
  else outcome.fail(status);
}

async function readReply(reply, outcome) {
  const text = await reply.text();
  if (reply.ok) {
    const metadata = [...reply.headers].filter(([name]) => name.startsWith("x-meta-"));
    outcome.output.append(jsonBlock(text));
    outcome.succeed(metadata.map(([name, value]) => [name.slice("x-meta-".length), value]), reply.status);
    return;
  }
  const error = parsed(text)?.error; // A proxy may have answered in a form of its own.
  outcome.fail(error?.code && error.text !== undefined ? error : {code: "Failed", text}, reply.status);
  if (reply.status === 401 && described.needsToken) {
    const enter = make("button", {type: "button", onclick: () => token.focus()}, "Enter the token");
    outcome.output.append(enter);
  }
}

async function call(method, body, signal, outcome) {
  try {
    outcome.showCommand(curlCommand(method, body));
    const bearer = token.value.trim(), headers = headersFor(method, bearer);
    const reply = await fetch(method.url, {method: "POST", headers, body, signal});
    if (reply.status !== 401) acceptedToken = bearer;
    const isStream = reply.headers.get("Content-Type")?.startsWith("text/event-stream");
    await (isStream ? readStream : readReply)(reply, outcome);
  } catch (error) {
    if (signal.aborted) outcome.end("Stopped", "held");
    else outcome.fail({code: outcome.responses === null ? "No reply" : "Cut off", text: error.message});
  }
}

// -- the page -----------------------------------------------------------------------------

function callForm(method) {
  const rows = Math.min(16, method.example.split("\n").length + 1);
  const request = make("textarea", {defaultValue: method.example, rows, spellcheck: false, autocapitalize: "off"});
  const send = make("button", {className: "send", title: "Ctrl+Enter"}, "Call");
  const stop = make("button", {type: "button", className: "stop", disabled: true}, "Stop");
  const status = make("p", {className: "status", role: "status"}, "Not called yet");
  const output = make("div", {className: "output"});
  const curl = make("details", {className: "curl", hidden: true}, make("summary", {}, "The same with curl"), block(""));
  const form = make("form", {},
    make("div", {},
      make("label", {}, make("h3", {}, "Request"), request),
      make("div", {className: "buttons"}, send, stop, make("button", {type: "reset"}, "Reset")),
      curl),
    make("div", {}, make("h3", {}, "Response"), status, output));

  request.onkeydown = event => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) send.click();
  };
  form.onsubmit = async event => {
    event.preventDefault();
    const controller = new AbortController();
    stop.onclick = () => controller.abort();
    swap(send, stop);
    await call(method, request.value, controller.signal, new Outcome(status, output, curl));
    swap(stop, send);
  };
  return form;
}

// Enable one button in place of another. A disabled button would lose the keyboard's focus.
function swap(from, to) {
  to.disabled = false;
  if (document.activeElement === from) to.focus({preventScroll: true});
  from.disabled = true;
}

function fieldTable(rows) {
  return make("div", {className: "table fields", tabIndex: 0}, make("table", {},
    make("tr", {}, ...["Field", "Limits", "Description"].map(each => make("th", {}, each))),
    ...rows.map(([name, limits, description]) => make("tr", {},
      make("td", {}, make("code", {}, name)),
      make("td", {}, make("code", {}, limits)),
      make("td", {className: "doc"}, ...prose(description))))));
}

function methodBody(method) {
  const {fields, types} = method;
  return make("div", {className: "body"},
    method.doc && make("div", {className: "doc"}, ...prose(method.doc)),
    method.refusal ? make("p", {className: "refusal"}, method.refusal) : callForm(method),
    fields.length && make("details", {open: true}, make("summary", {}, "Fields"), fieldTable(fields)),
    types && make("details", {open: true}, make("summary", {}, "Types"), block(types)));
}

const rowsByPath = new Map(); // It keeps the row of a method that is absent for a while.

// Return the row of a method, and the words that find it. An unchanged method keeps its row.
function methodRow(service, method) {
  const path = [service.name, method.name].map(encodeURIComponent).join("/");
  method.fields = method.fields.flatMap(index => described.types[index]);
  method.types = method.types.map(index => described.types[index]).join("\n\n");
  const words = `${service.name}.${method.name} ${service.name}/${method.name} ${method.doc}`.toLowerCase();
  const earlier = rowsByPath.get(path), version = JSON.stringify(method);
  if (earlier?.version === version) return {row: earlier, words};
  const badge = (text, title) => make("span", {className: "badge", title}, text);
  const row = make("details", {className: "method", id: path, version}, make("summary", {},
    make("code", {}, make("b", {}, method.name), make("wbr"), method.signature),
    method.streams && badge("stream", ""),
    method.restricted && badge("restricted", "The server's access rules name who may call it."),
    make("span", {className: "first-line"}, ...prose(method.doc.split("\n")[0]))));
  // The form is made at the first opening, which keeps a page with hundreds of methods quick.
  row.addEventListener("toggle", () => {
    row.append(methodBody({...method, url: base + path}));
    const [typed, request] = [earlier, row].map(each => each?.querySelector("textarea"));
    if (typed && request && typed.value !== typed.defaultValue) request.value = typed.value;
  }, {once: true});
  row.open = earlier?.open ?? false;
  rowsByPath.set(path, row);
  row.firstChild.onclick = () => {
    if (!row.open) history.replaceState(null, "", `#${path}`);
  };
  return {row, words};
}

function serviceSection(service) {
  const rows = service.methods.map(method => methodRow(service, method));
  const section = make("section", {},
    make("h2", {}, service.name, " ", make("small", {}, service.kind)),
    service.doc && make("div", {className: "doc"}, ...prose(service.doc)),
    make("div", {className: "methods"}, ...rows.map(each => each.row)));
  return {section, rows};
}

let sections = [];
const tokenLabel = make("label", {}, "Token", token);
const filter = make("input", {id: "filter", type: "search", autocapitalize: "off", placeholder: "Name or docstring"});
const nothing = make("p", {role: "status"});

function applyFilter() {
  const wanted = filter.value.toLowerCase().split(/\s+/);
  for (const {section, rows} of sections) {
    for (const {row, words} of rows) row.hidden = !wanted.every(word => words.includes(word));
    section.hidden = rows.every(each => each.row.hidden);
  }
  const reason = sections.length ? "No method matches the filter." : "This server has no services.";
  nothing.textContent = sections.every(each => each.section.hidden) ? reason : "";
}

function showServices() {
  const earlier = sections;
  described = JSON.parse(data);
  sections = described.services.map(serviceSection);
  for (const {section} of earlier) section.remove();
  nothing.after(...sections.map(each => each.section));
  if (described.needsToken) filter.parentNode.after(tokenLabel);
  applyFilter();
}

// A browser may have forgotten the page's password, and would ask for it in a dialog after each 401.
async function refresh() {
  const headers = described.needsToken ? {Authorization: `Bearer ${acceptedToken}`} : {};
  const waits = document.hidden || (described.needsToken && !acceptedToken);
  const reply = waits ? null : await fetch(base + "docs", {headers}).catch(() => null);
  if (reply?.status === 401) return;
  const page = reply?.ok ? await reply.text().catch(() => "") : "";
  const newest = page.match(/ id="data">([^<]*)</)?.[1];
  if (newest && newest !== data) {
    data = newest;
    showServices();
  }
  setTimeout(refresh, REFRESH_MS);
}

function openLinkedMethod() {
  const row = document.getElementById(location.hash.slice(1));
  if (!row?.matches(".method")) return;
  row.open = true;
  row.scrollIntoView();
}

document.querySelector("h1").textContent = document.title = `Methods of ${location.host}`;
document.querySelector("main").append(
  make("div", {className: "tools"},
    make("label", {}, "Filter", filter),
    make("label", {}, "Further headers, one on each line", moreHeaders)),
  nothing);
filter.oninput = applyFilter;
window.onhashchange = openLinkedMethod;
showServices();
openLinkedMethod();
setTimeout(refresh, REFRESH_MS);
