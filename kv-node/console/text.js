// Converts between bytes and strings without loss, and writes out what would be invisible.
//
// A byte that is not UTF-8 becomes a lone surrogate, which valid text never contains. Different
// keys and values therefore remain different strings. Escape them before they are shown.

/** An invalid byte is represented by the code unit `SURROGATE_BASE + byte`. */
const SURROGATE_BASE = 0xdc00;
const INVALID_BYTE = /([\udc80-\udcff])/u;
/**
 * In a string with a character for each byte: a valid multi-byte sequence, or else one invalid
 * byte.
 */
const MULTI_BYTE_OR_INVALID = /(?:[\xc2-\xdf]|\xe0[\xa0-\xbf]|\xed[\x80-\x9f]|(?:[\xe1-\xec\xee\xef]|\xf0[\x90-\xbf]|[\xf1-\xf3][\x80-\xbf]|\xf4[\x80-\x8f])[\x80-\xbf])[\x80-\xbf]|[\x80-\xff]/g;

/**
 * Characters that look like nothing or a space, or reorder text. The joiners U+200C and U+200D are
 * not included, because some writing systems and emoji need them.
 */
export const INVISIBLE = /[\p{Cc}\p{Cs}\p{Bidi_Control}\u00a0\u00ad\u200b\u2028\u2029\u2060\ufeff]/gu;

const decoder = new TextDecoder("utf-8", { ignoreBOM: true });
const encoder = new TextEncoder();

/** @type {(bytes: Uint8Array) => string} */
export function fromBytes(bytes) {
  const text = decoder.decode(bytes);
  // The decoder replaces invalid bytes with U+FFFD, so without one nothing was lost.
  if (!text.includes("\ufffd")) return text;

  const binary = Array.from(bytes, (byte) => String.fromCharCode(byte)).join("");
  return binary.replace(MULTI_BYTE_OR_INVALID, (match) => {
    if (match.length === 1) return String.fromCharCode(SURROGATE_BASE + match.charCodeAt(0));
    return decoder.decode(Uint8Array.from(match, (char) => char.charCodeAt(0)));
  });
}

/** @type {(text: string) => boolean} */
export const isUtf8 = (text) => !INVALID_BYTE.test(text);

/** @type {(text: string) => Uint8Array} */
export function toBytes(text) {
  if (isUtf8(text)) return encoder.encode(text);

  const bytesOf = (part) => (isUtf8(part) ? [...encoder.encode(part)] : [part.charCodeAt(0) - SURROGATE_BASE]);
  return Uint8Array.from(text.split(INVALID_BYTE).flatMap(bytesOf));
}

/** Without a mark, a name that ends with these looks like the name without them. */
const TRAILING_SPACES = /(?<!\p{Zs})\p{Zs}+$/u;

/**
 * Writes out invisible characters and trailing spaces as in `\u000a`, and invalid bytes as in
 * `\xff`.
 * @type {(text: string) => string}
 */
export function visible(text) {
  return text.replace(INVISIBLE, escapeCharacter).replace(TRAILING_SPACES, (spaces) => Array.from(spaces, escapeCharacter).join(""));
}

function escapeCharacter(char) {
  const digits = char.charCodeAt(0).toString(16).padStart(4, "0");
  return isUtf8(char) ? `\\u${digits}` : `\\x${digits.slice(2)}`;
}
