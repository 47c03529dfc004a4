"use strict";

// Names what a node is about, so that a row that has moved is still found.
function keyOf(node) {
  const links = node.matches?.("tr") ? [...node.querySelectorAll("a")] : [node];
  const urls = links.map(each => each.getAttribute?.("href"));
  return [node.nodeName, node.id, node.dataset?.key, ...urls].join(" ");
}

// Change only what differs, so that focus, selection, typed text, open folds and scrolling stay.
function patch(shown, fresh) {
  if (shown.open) fresh.open = true;
  if (shown.isEqualNode(fresh)) return shown;
  if (!shown.attributes) return fresh;
  for (const {name} of [...shown.attributes]) if (!fresh.hasAttribute(name)) shown.removeAttribute(name);
  for (const {name, value} of fresh.attributes) if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  const old = Map.groupBy(shown.childNodes, keyOf);
  const wanted = new Set([...fresh.childNodes].map(node => {
    const same = old.get(keyOf(node))?.shift();
    return same ? patch(same, node) : node;
  }));
  for (const node of [...shown.childNodes]) if (!wanted.has(node)) node.remove();
  let next = shown.firstChild;
  for (const node of wanted) node === next ? next = next.nextSibling : shown.insertBefore(node, next);
  return shown;
}

let updated = new Date();

// Returns why the page is not current.
async function update() {
  if (!document.getElementById("live").checked) return "Live is off.";
  if (document.hidden) return "";
  try {
    const url = location.origin + location.pathname + location.search;
    const reply = await fetch(url, {headers: {Accept: "text/html"}, signal: AbortSignal.timeout(5000)});
    const text = await reply.text();
    if (!reply.ok) return `${location.host} answers with status ${reply.status}: ${text.trim().slice(0, 200)}.`;
    const focused = document.activeElement;
    patch(document.querySelector("main"), new DOMParser().parseFromString(text, "text/html").querySelector("main"));
    focused.focus({preventScroll: true});  // A node that is moved loses the focus.
    updated = new Date();
    return "";
  } catch {
    return `${location.host} does not answer.`;
  }
}

async function refresh() {
  const why = await update();
  const text = why && `${why} This is the state at ${updated.toLocaleTimeString()}.`;
  const notice = document.getElementById("notice");
  if (notice.textContent !== text) notice.textContent = text;
  setTimeout(refresh, 1000);
}

setTimeout(refresh, 1000);
