// Construction and update of the document. Data enters it only as text nodes and attribute values.

const SVG = "http://www.w3.org/2000/svg";
// Control characters other than tab and newline, and characters that reorder or hide text.
const INVISIBLE = /[\0-\x08\x0b-\x1f\x7f-\x9f\u200b\u200e\u200f\u202a-\u202e\u2066-\u2069\ufeff]/g;

// The server represents a byte that is not UTF-8 as U+10FF00 plus its value. See byte_escapes.h.
const ESCAPED_BYTE = /[\u{10ff80}-\u{10ffff}]/gu;

const escapeByte = (byte) => `\\x${byte.toString(16).padStart(2, "0")}`;
const showBytes = (text) => text.replace(ESCAPED_BYTE, (c) => escapeByte(c.codePointAt(0) & 0xff));

const encoder = new TextEncoder();

/** Returns the bytes that a string from the server stands for. */
export const bytesOf = (text) => Uint8Array.from(
  [...text].flatMap((c) => (c.match(ESCAPED_BYTE) ? c.codePointAt(0) & 0xff : [...encoder.encode(c)])));

/** Writes each byte of a character as \xNN. */
export const escapeBytes = (c) => Array.from(bytesOf(c), escapeByte).join("");

export const escapeCharacter = (c) => `\\u${c.charCodeAt(0).toString(16).padStart(4, "0")}`;

/** Converts any value to text. Records in the key-value store can have any shape. */
export function toText(value) {
  const text = typeof value === "object" ? JSON.stringify(value) : String(value);
  return showBytes(text).replace(INVISIBLE, escapeCharacter);
}

const isPresent = (value) => value !== undefined && value !== null && value !== false;

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (isPresent(value)) element.setAttribute(name, value);
  }
  for (const child of children.flat(Infinity).filter(isPresent)) {
    element.append(child instanceof Node ? child : toText(child));
  }
  return element;
}

/** Creates an element. Children can be nested arrays; null, undefined and false are skipped. */
export const h = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);

export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS(SVG, tag), attributes, children);

function patchAttributes(old, fresh) {
  for (const name of old.getAttributeNames()) {
    if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) === value) continue;
    old.setAttribute(name, value);
    if (name === "value") old.value = value;
    if (name === "selected") old.selected = true;
  }
}

const keyOf = (node) => node.dataset?.key;

// Matches children by position, or by the attribute data-key if they have one.
function patchChildren(parent, children) {
  const keys = new Set(children.map(keyOf)).add(undefined);
  for (const old of [...parent.children]) {
    if (!keys.has(keyOf(old))) old.remove();
  }
  children.forEach((fresh, i) => {
    const old = parent.childNodes[i] ?? null;
    if (!old || keyOf(old) !== keyOf(fresh)) {
      parent.insertBefore(fresh, old);
    } else if (old.nodeName !== fresh.nodeName) {
      old.replaceWith(fresh);
    } else if (old instanceof Element) {
      patchAttributes(old, fresh);
      patchChildren(old, [...fresh.childNodes]);
    } else if (old.data !== fresh.data) {
      old.data = fresh.data;
    }
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

/** Updates the children in place, which preserves focus, selection, scrolling and open details. */
export const patch = (parent, ...children) => patchChildren(parent, [...h("div", {}, children).childNodes]);
