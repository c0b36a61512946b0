// Shows the difference between two texts, line by line.

import { h } from "./dom.js";
import { indented, marked } from "./value.js";

/** Longer texts are not compared line by line, because that takes the product of their lengths. */
const LINES_MAX = 1000;

/** The lines of both texts, each null if it does not exist: `[" " | "-" | "+", line]`, with the longest common subsequence unmarked. */
export function compare(before, after) {
  const [a, b] = [before, after].map((text) => text?.split("\n") ?? []);
  if (a.length > LINES_MAX || b.length > LINES_MAX) return [...a.map((line) => ["-", line]), ...b.map((line) => ["+", line])];
  // common[i][j] is the length of the longest common subsequence of a[i..] and b[j..].
  const common = Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1));
  for (let i = a.length - 1; i >= 0; i--) {
    for (let j = b.length - 1; j >= 0; j--) {
      common[i][j] = a[i] === b[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }
  const lines = [];
  let [i, j] = [0, 0];
  while (i < a.length || j < b.length) {
    if (i < a.length && j < b.length && a[i] === b[j]) {
      lines.push([" ", a[i++]]);
      j++;
    } else if (j >= b.length || (i < a.length && common[i + 1][j] >= common[i][j + 1])) {
      lines.push(["-", a[i++]]);
    } else {
      lines.push(["+", b[j++]]);
    }
  }
  return lines;
}

/** What the marks of `compare` mean, in words of the same length. */
const LABELS = { "-": "old: ", "+": "new: ", " ": "     " };

const TAGS = { "-": "del", "+": "ins", " ": "span" };

/** In a changed line, tabs and trailing spaces are shaded, because they may be all that differs. */
function lineElement(mark, line) {
  const parts = mark === " " ? [line] : line.split(/(\t+|(?<! ) +$)/);
  const shown = parts.flatMap((part, at) => (at % 2 ? h("span", { class: "space" }, part) : marked(part)));
  return h(TAGS[mark], {}, LABELS[mark], shown, "\n");
}

/** JSON is compared with indentation, unless that would hide the difference. */
function comparable(texts) {
  const [before, after] = texts.map((text) => text && (indented(text) ?? text));
  return before === after ? texts : [before, after];
}

/** What the lines of a difference hardly show, or null. */
function remark(before, after) {
  if (before === after) return "the same value";
  if (after === "" || before === "") return `the ${after === "" ? "new" : "old"} value is empty`;
  const [a, b] = [before, after].map((text) => text?.replace(/[ \t\r\n]/g, ""));
  return a === b ? "only white space differs" : null;
}

/** The difference as an element, with one unchanged line around each change. */
export function difference(before, after) {
  const lines = compare(...comparable([before, after]));
  const isChanged = (at) => at in lines && lines[at][0] !== " ";
  const isShown = lines.map((_, at) => isChanged(at - 1) || isChanged(at) || isChanged(at + 1));
  const shown = lines.map(([mark, line], at) => {
    if (isShown[at]) return lineElement(mark, line);
    return isShown[at - 1] ?? true ? lineElement(" ", "…") : null;
  });
  const note = remark(before, after);
  return h("pre", { class: "diff" }, shown, note && lineElement(" ", `(${note})`));
}

/** A difference that the node has computed, as an element. Each line begins with its mark and a space, unless it is a remark. */
export function computed(diff) {
  const lines = diff.replace(/\n$/, "").split("\n");
  return h("pre", { class: "diff" }, lines.map((line) => (line[0] in TAGS ? lineElement(line[0], line.slice(2)) : lineElement(" ", line))));
}
