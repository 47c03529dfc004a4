"use strict";

// Change only what differs, so that focus, selection, typed text and scrolling stay.
function patch(shown, fresh) {
  if (shown.isEqualNode(fresh)) return;
  if (!shown.cloneNode().isEqualNode(fresh.cloneNode())) return shown.replaceWith(fresh);
  const old = [...shown.childNodes], wanted = [...fresh.childNodes];
  wanted.forEach((node, index) => old[index] ? patch(old[index], node) : shown.append(node));
  old.slice(wanted.length).forEach(node => node.remove());
}

let updated = new Date();

async function refresh() {
  if (document.getElementById("live").checked && !document.hidden) {
    let text = "";
    try {
      const url = location.origin + location.pathname + location.search;
      const reply = await fetch(url, {headers: {Accept: "text/html"}, signal: AbortSignal.timeout(5000)});
      if (!reply.ok) throw new Error(reply.status);
      const page = new DOMParser().parseFromString(await reply.text(), "text/html");
      patch(document.querySelector("main"), page.querySelector("main"));
      updated = new Date();
    } catch {
      text = `${location.host} does not answer. This is its state at ${updated.toLocaleTimeString()}.`;
    }
    const notice = document.getElementById("notice");
    if (notice.textContent !== text) notice.textContent = text;
  }
  setTimeout(refresh, 1000);
}

setTimeout(refresh, 1000);
