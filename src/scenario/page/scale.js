// Maps times to positions on the horizontal axis.
//
// A bug typically involves calls that are a millisecond apart and timeouts of several seconds. To show both
// at once, a compressed scale gives each gap between two events a width that grows with the logarithm of
// its duration. The order of events is always preserved.

const SHORT_GAP_US = 250;

// Returns the index of the segment of a sorted array that contains a value, or else of the nearest segment.
function findSegment(values, value) {
  let low = 0;
  let high = values.length - 2;
  while (low < high) {
    const middle = (low + high + 1) >> 1;
    if (values[middle] <= value) low = middle;
    else high = middle - 1;
  }
  return low;
}

function interpolate(from, to, value) {
  const i = findSegment(from, value);
  return to[i] + ((value - from[i]) / (from[i + 1] - from[i])) * (to[i + 1] - to[i]);
}

class Scale {
  constructor(model, items, isCompressed) {
    const events = isCompressed ? items.flatMap((item) => [item.start, item.end]) : [];
    const inside = events.filter((time) => time > model.start && time < model.end);
    this.isCompressed = isCompressed;
    this.times = [...new Set([model.start, ...inside, model.end])].sort((a, b) => a - b);
    this.positions = [0];
    for (let i = 1; i < this.times.length; i++) {
      const gap = this.times[i] - this.times[i - 1];
      this.positions.push(this.positions[i - 1] + 1 + Math.log2(1 + gap / SHORT_GAP_US));
    }
    this.length = this.positions.at(-1);
  }

  position(time) {
    return interpolate(this.times, this.positions, time);
  }

  time(position) {
    return interpolate(this.positions, this.times, position);
  }

  // Returns [start, end] for each gap between events that is visible between two positions.
  gaps(from, to) {
    const first = findSegment(this.positions, from);
    const last = findSegment(this.positions, to);
    return this.times.slice(first, last + 1).map((time, i) => [time, this.times[first + i + 1]]);
  }

  // Returns at most `count` round times between two positions.
  ticks(from, to, count) {
    const width = (to - from) / count;
    if (!this.isCompressed) {
      const start = this.time(from);
      const end = this.time(to);
      const step = roundSteps().findLast((size) => size >= (end - start) / count) ?? end - start;
      const first = Math.ceil(start / step);
      return Array.from({ length: Math.floor(end / step) - first + 1 }, (_, i) => (first + i) * step);
    }
    const slots = Array.from({ length: count }, (_, i) => from + i * width);
    return slots.flatMap((slot) => {
      const start = this.time(slot + 0.3 * width);
      const end = this.time(slot + 0.7 * width);
      const step = roundSteps().find((size) => Math.ceil(start / size) * size <= end);
      return step ? [Math.ceil(start / step) * step] : [];
    });
  }
}

// Returns 5, 2 and 1 times each power of ten, in descending order.
function roundSteps() {
  return Array.from({ length: 13 }, (_, i) => 10 ** (12 - i)).flatMap((power) => [5 * power, 2 * power, power]);
}
