// Shows the difference between two texts, line by line.

import { h } from "./dom.js";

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

/** JSON on several lines, and other text as it is. */
function readable(text) {
  if (text === null) return null;
  try {
    const value = JSON.parse(text);
    return typeof value === "object" ? JSON.stringify(value, null, 2) : text;
  } catch {
    return text;
  }
}

/** What the marks of `compare` mean, in words of the same length. */
const LABELS = { "-": "old: ", "+": "new: ", " ": "     " };

/** The difference as an element, with one unchanged line around each change. */
export function difference(before, after) {
  const lines = compare(readable(before), readable(after));
  const isChanged = (at) => at in lines && lines[at][0] !== " ";
  const isShown = lines.map((_, at) => isChanged(at - 1) || isChanged(at) || isChanged(at + 1));
  const tag = { "-": "del", "+": "ins", " ": "span" };
  const shown = lines.map(([mark, line], at) => {
    if (isShown[at]) return h(tag[mark], {}, `${LABELS[mark]}${line}\n`);
    return isShown[at - 1] ?? true ? h("span", {}, `${LABELS[" "]}…\n`) : null;
  });
  return h("pre", { class: "diff" }, shown);
}

/** A difference that the node has computed, as an element. Each line begins with its mark and a space, unless it is a remark. */
export function computed(diff) {
  const tags = { "-": "del", "+": "ins", " ": "span" };
  const shown = diff.trimEnd().split("\n").map((line) => (line[0] in tags ? [line[0], line.slice(2)] : [" ", line]));
  return h("pre", { class: "diff" }, shown.map(([mark, line]) => h(tags[mark], {}, `${LABELS[mark]}${line}\n`)));
}
