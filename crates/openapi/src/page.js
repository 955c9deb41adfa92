"use strict";

/** The most characters of a response that are shown. A watch never ends. */
const SHOWN_MAX = 100000;
/** Ends the last request. */
let last = new AbortController();

/** Sends the request of a form, and shows the response as it arrives. */
async function send(form, output) {
  last.abort();
  last = new AbortController();
  // The server that sent this page may be below another path.
  const url = new URL("." + form.dataset.path, location.origin + location.pathname);
  const headers = new Headers();
  for (const input of form.querySelectorAll("input")) {
    if (input.value !== "") {
      (input.dataset.in === "query" ? url.searchParams : headers).append(input.name, input.value);
    }
  }
  const body = form.querySelector("textarea")?.value;
  if (body !== undefined) headers.set("Content-Type", form.querySelector("select").value);
  const response = await fetch(url, { method: form.dataset.method, headers, body, signal: last.signal });
  const lines = [...response.headers].map(([name, value]) => `${name}: ${value}\n`);
  output.value = `${response.status} ${response.statusText}\n${lines.join("")}\n`;
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  while (reader && output.value.length < SHOWN_MAX) {
    const { value, done } = await reader.read();
    if (done) return;
    output.value += value;
  }
  last.abort();
}

addEventListener("submit", (event) => {
  event.preventDefault();
  const output = event.target.querySelector("output");
  send(event.target, output).catch((error) => {
    if (error.name !== "AbortError") output.value = error.message;
  });
});

const openTarget = () => document.querySelector("details:target")?.setAttribute("open", "");
addEventListener("hashchange", openTarget);
addEventListener("load", openTarget);
