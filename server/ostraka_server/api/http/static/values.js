// Formats values, and finds the differences between them.
"use strict";

const INDENT_MAX = 20; // Without a limit, deeply nested JSON would grow quadratically.
const EDITS_MAX = 1000;
const CONTEXT_LINES = 2;
// ASCII, and the characters that the node escapes in names too.
const ESCAPED = /[\0-\x9f\p{Cs}\p{Bidi_Control}\u200b\u2028\u2029\u2060-\u206f\ufeff\ufff9-\ufffb\u{e0000}-\u{e007f}]/u;
const HEX = Array.from({ length: 256 }, (_, byte) => byte.toString(16).padStart(2, "0"));

// Returns the bytes of a value, its text if it has one, and the formats that suit it, best first.
function decode(base64) {
  const binary = atob(base64);
  const bytes = new Uint8Array(binary.length).map((_, index) => binary.charCodeAt(index));
  const value = { bytes, text: null, formats: ["hex"] };
  try {
    value.text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
    if (/[\0-\x08\x0b\x0c\x0e-\x1f\x7f]/.test(value.text)) return value;
    value.formats.unshift("text");
    JSON.parse(value.text);
    value.formats.unshift("json");
  } catch {
    // The remaining formats do not apply.
  }
  return value;
}

// Replaces the escapes of visible non-ASCII characters in a JSON string, which Python writes by default.
function readable(string) {
  return string.replace(/\\ud[89ab]..\\ud[c-f]..|\\u....|\\./gi, (escape) => {
    const character = JSON.parse(`"${escape}"`);
    return ESCAPED.test(character) ? escape : character;
  });
}

// Indents valid JSON. Parsing it would round large numbers, and reorder or drop members.
function indented(json) {
  let depth = 0;
  const newline = () => "\n" + "  ".repeat(Math.min(depth, INDENT_MAX));
  return json.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|[{[]\s*[}\]]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") {
      depth++;
      return token + newline();
    }
    if (token === "}" || token === "]") {
      depth--;
      return newline() + token;
    }
    if (token === ",") return token + newline();
    if (token === ":") return ": ";
    return token.startsWith('"') ? readable(token) : token.replace(/\s/g, "");
  });
}

function linesOf({ bytes, text }, format) {
  if (format !== "hex") return (format === "json" ? indented(text) : text).split("\n");
  return Array.from({ length: Math.ceil(bytes.length / 16) }, (_, line) => {
    const part = [...bytes.subarray(16 * line, 16 * line + 16)];
    const letters = String.fromCharCode(...part).replace(/[^ -~]/g, ".");
    return `${(16 * line).toString(16).padStart(6, "0")}  ${part.map((byte) => HEX[byte]).join(" ").padEnd(47)}  ${letters}`;
  });
}

// Returns a whole value for the clipboard: its stored text without added indentation, or its hexadecimal digits.
const copyOf = ({ bytes, text }, format) => (format === "hex" ? Array.from(bytes, (byte) => HEX[byte]).join("") : text);

// Returns the fewest edits that turn the lines `before` into `after`, with Myers' algorithm, or null if they exceed EDITS_MAX.
// The result is the last step of a chain. A step removes or adds a line, and then passes `same` equal lines to reach before[x] and after[y].
function shortestEdits(before, after) {
  const step = (previous, mark, x, y) => {
    let same = 0;
    while (x + same < before.length && before[x + same] === after[y + same]) same++;
    return { previous, mark, same, x: x + same, y: y + same };
  };

  let furthest = [step(null, "", 0, 0)]; // Its index is the number of removed lines.
  while (furthest.length <= EDITS_MAX) {
    const last = furthest.find(({ x, y }) => x === before.length && y === after.length);
    if (last) return last;
    furthest = [...furthest, null].map((adding, index) => {
      const removing = furthest[index - 1];
      if (!removing || (adding && adding.x > removing.x)) return step(adding, "+", adding.x, adding.y + 1);
      return step(removing, "-", removing.x + 1, removing.y);
    });
  }
  return null;
}

// Returns the changed lines with their context. Each begins with "-", "+" or a space.
function differences(before, after) {
  const last = shortestEdits(before, after);
  if (!last) return [...before.map((line) => `- ${line}`), ...after.map((line) => `+ ${line}`)];

  const lines = [];
  for (let step = last; step; step = step.previous) {
    const context = before.slice(step.x - step.same, step.x);
    const leading = step.previous ? CONTEXT_LINES : 0;
    const omitted = context.length - leading - (step === last ? 0 : CONTEXT_LINES);
    if (omitted > 1) context.splice(leading, omitted, `\u22ef ${counted(omitted, "unchanged line")}`);
    lines.unshift(...context.map((line) => `  ${line}`));
    if (step.previous) lines.unshift(`${step.mark} ${step.mark === "-" ? before[step.previous.x] : after[step.previous.y]}`);
  }
  return lines;
}
