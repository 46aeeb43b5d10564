// Decodes the large arguments of a task, which are stored as MessagePack in a string.
import { bytesOf } from "./dom.js";

const LEVELS_MAX = 17; // as in lua/moonkeeper/queue/arguments.lua, plus the value itself

// By type byte, the DataView getter and the size of a number.
const NUMBERS = {
  0xca: ["Float32", 4], 0xcb: ["Float64", 8],
  0xcc: ["Uint8", 1], 0xcd: ["Uint16", 2], 0xce: ["Uint32", 4], 0xcf: ["BigUint64", 8],
  0xd0: ["Int8", 1], 0xd1: ["Int16", 2], 0xd2: ["Int32", 4], 0xd3: ["BigInt64", 8],
};
// By type byte, the kind of a container and the number type of its length.
const CONTAINERS = {
  0xc4: ["text", 0xcc], 0xc5: ["text", 0xcd], 0xc6: ["text", 0xce],
  0xd9: ["text", 0xcc], 0xda: ["text", 0xcd], 0xdb: ["text", 0xce],
  0xdc: ["array", 0xcd], 0xdd: ["array", 0xce], 0xde: ["map", 0xcd], 0xdf: ["map", 0xce],
};
const CONSTANTS = { 0xc0: null, 0xc2: false, 0xc3: true };

/** Returns the value for JSON.stringify(). Throws a RangeError if the input is invalid. */
export function decode(packed) {
  const bytes = bytesOf(packed);
  const view = new DataView(bytes.buffer);
  let offset = 0;

  function readNumber(type) {
    const [name, size] = NUMBERS[type];
    const number = view[`get${name}`](offset);
    offset += size;
    return typeof number === "bigint" ? (JSON.rawJSON ?? String)(number) : number;
  }

  function readContainer(kind, length, level) {
    if (length > bytes.length - offset || level > LEVELS_MAX) throw new RangeError("invalid MessagePack");
    if (kind === "text") return new TextDecoder().decode(bytes.subarray(offset, (offset += length)));
    const next = () => read(level + 1);
    if (kind === "array") return Array.from({ length }, next);
    return Object.fromEntries(Array.from({ length }, () => [next(), next()])
      .map(([key, value]) => [typeof key === "string" ? key : JSON.stringify(key), value]));
  }

  function read(level) {
    const type = readNumber(0xcc);
    if (type < 0x80) return type;
    if (type < 0x90) return readContainer("map", type - 0x80, level);
    if (type < 0xa0) return readContainer("array", type - 0x90, level);
    if (type < 0xc0) return readContainer("text", type - 0xa0, level);
    if (type >= 0xe0) return type - 0x100;
    if (type in CONSTANTS) return CONSTANTS[type];
    if (type in NUMBERS) return readNumber(type);
    if (type in CONTAINERS) return readContainer(CONTAINERS[type][0], readNumber(CONTAINERS[type][1]), level);
    throw new RangeError("invalid MessagePack");
  }

  return read(0);
}
