"use strict";

// Makes and updates elements. Keys and values are untrusted, so text only ever becomes a text node
// or an attribute, never markup.

const SVG = "http://www.w3.org/2000/svg";
/** The pause in typing after which a search begins, in milliseconds. */
const TYPING_PAUSE_MS = 150;

const byId = (id) => document.getElementById(id);

/** An HTML element. Strings among the children become text; attributes that are false are left out. */
function element(name, attributes = {}, ...children) {
  return fill(document.createElement(name), attributes, children);
}

/** An SVG element. */
function graphic(name, attributes = {}, ...children) {
  return fill(document.createElementNS(SVG, name), attributes, children);
}

/** A table with these headings, as text or `th` elements, and a list of cells for each row. */
function table(columns, rows) {
  const head = columns.map((column) => (column instanceof Node ? column : element("th", { scope: "col" }, column)));
  const body = rows.map((row) => element("tr", {}, row.map((cell) => element("td", {}, cell))));
  const parts = [element("thead", {}, element("tr", {}, head)), element("tbody", {}, body)];
  return element("table", { class: "rows" }, parts);
}

function fill(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== false && value !== undefined) node.setAttribute(name, value);
  }
  node.append(...children.flat().filter((child) => child !== undefined));
  return node;
}

/**
 * Makes the children of a node equal to `wanted`, and changes only what differs. So text stays
 * selected and links keep the focus while figures change. Elements with listeners must not be
 * updated like this, because the listeners of new elements are not carried over.
 */
function show(parent, ...wanted) {
  const nodes = wanted.flat().filter((node) => node !== undefined);
  const current = [...parent.childNodes];
  nodes.forEach((node, at) => {
    if (at >= current.length) parent.append(node);
    else if (!update(current[at], node)) current[at].replaceWith(node);
  });
  current.slice(nodes.length).forEach((node) => node.remove());
}

/** Makes a node equal to `wanted`. Returns false if it is of another kind. */
function update(node, wanted) {
  if (typeof wanted === "string") wanted = document.createTextNode(wanted);
  if (node.nodeName !== wanted.nodeName) return false;
  if (node.nodeType === Node.TEXT_NODE) {
    if (node.data !== wanted.data) node.data = wanted.data;
    return true;
  }
  for (const { name } of [...node.attributes]) {
    if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  show(node, ...wanted.childNodes);
  return true;
}

/** Calls `search` whenever the user pauses while typing into a form, or presses Enter. */
function onSearch(form, search) {
  let pause;
  form.addEventListener("input", () => {
    clearTimeout(pause);
    pause = setTimeout(search, TYPING_PAUSE_MS);
  });
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    clearTimeout(pause);
    search();
  });
}

/** Asks a question. Escape and Cancel mean no. */
function confirmed(question, action) {
  const dialog = byId("confirm");
  byId("question").textContent = question;
  byId("yes").textContent = action;
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => resolve(dialog.returnValue === "yes"), { once: true });
  });
}

byId("yes").addEventListener("click", () => byId("confirm").close("yes"));
byId("no").addEventListener("click", () => byId("confirm").close());
