// Draws the timeline and its overview. A run can have a hundred thousand items, so both are canvases.

const GUTTER = 112; // width of the node and row names
const AXIS_HEIGHT = 40;
const TRACK_HEIGHT = 21;
const BAR_HEIGHT = 17;
const LANE_PADDING = 5;
// The number of tracks of a row. Further simultaneous items are drawn on top of each other.
const TRACKS_MAX = { Outages: 4, Faults: 3, Leases: 4, Programs: 4, HTTP: 3, Writes: 2, Reads: 2 };
const TICK_SPACING = 150;
const TICK_MARGIN = 30; // A label this close to an edge is not centered on its tick.
const IDLE_US_MIN = 50000; // Shorter gaps are not labeled.
const FONT = "12px system-ui, sans-serif";
const SMALL_FONT = "11px system-ui, sans-serif";

// Sizes a canvas for the screen's resolution, and returns its context with the colors of style.css.
function preparePainter(canvas, height) {
  const width = canvas.clientWidth;
  const ratio = window.devicePixelRatio;
  Object.assign(canvas, { width: width * ratio, height: height * ratio });
  canvas.style.height = `${height}px`;
  const context = canvas.getContext("2d");
  const style = getComputedStyle(canvas);
  const colors = {};
  const color = (name) => (colors[name] ??= style.getPropertyValue(`--${name}`));
  context.scale(ratio, ratio);
  context.textBaseline = "middle";
  context.font = FONT;
  return {
    context, color, width,
    fill(name, alpha, x, y, w, h, radius = 0) {
      Object.assign(context, { fillStyle: color(name), globalAlpha: alpha });
      context.beginPath();
      context.roundRect(x, y, w, h, radius);
      context.fill();
      context.globalAlpha = 1;
    },
    // Shortens the text to `room` pixels, and returns its width.
    text(name, text, x, y, { room = Infinity, align = "left", font = FONT } = {}) {
      Object.assign(context, { fillStyle: color(name), textAlign: align, font });
      let shown = text.slice(0, room / 3); // No character is narrower than that.
      while (shown.length > 3 && context.measureText(shown).width > room) shown = `${shown.slice(0, -2)}…`;
      if (shown !== text && shown.length <= 3) return 0;
      context.fillText(shown, x, y);
      return context.measureText(shown).width;
    },
  };
}

// Distributes the items of a row over tracks, so that they do not overlap in time.
function packTracks(items, tracksMax = 1) {
  const tracks = [];
  for (const item of items) {
    const track = tracks.find((candidate) => candidate.at(-1).end <= item.start);
    if (track) track.push(item);
    else if (tracks.length < tracksMax) tracks.push([item]);
    else tracks.at(-1).push(item);
  }
  return tracks;
}

class Chart {
  boxes = []; // where the items were drawn
  selected = null;

  // `faults` is the result of Model.locateFaults().
  constructor(model, items, faults, isCompressed) {
    Object.assign(this, { model, items, faults, scale: new Scale(model, items, isCompressed) });
    for (const item of items) {
      item.from = this.scale.position(item.start);
      item.to = this.scale.position(item.end);
    }
    this.from = 0;
    this.to = this.scale.length;
    this.rows = groupBy(items, (item) => `${item.node} ${item.row}`);
  }

  // ---- the visible period ----

  // Shows the positions from `from` to `to`, within the limits of the run and with a small margin.
  setView(from, to) {
    const { length } = this.scale;
    const center = this.scale.time((from + to) / 2);
    const narrowest = this.scale.position(center + 10) - this.scale.position(center - 10);
    const width = Math.min(Math.max(to - from, narrowest), length * 1.02);
    this.from = Math.max(-0.01 * width, Math.min((from + to - width) / 2, length - 0.99 * width));
    this.to = this.from + width;
  }

  showPeriod(start, end) {
    this.setView(this.scale.position(start), this.scale.position(end));
  }

  period() {
    return [this.scale.time(this.from), this.scale.time(this.to)];
  }

  // Zooms by a factor while keeping the point at a fraction of the width in place.
  zoom(factor, fraction = 0.5) {
    const fixed = this.from + fraction * (this.to - this.from);
    const width = (this.to - this.from) / factor;
    this.setView(fixed - fraction * width, fixed + (1 - fraction) * width);
  }

  pan(fraction) {
    const distance = fraction * (this.to - this.from);
    this.setView(this.from + distance, this.to + distance);
  }

  center(time) {
    this.pan((this.scale.position(time) - this.from) / (this.to - this.from) - 0.5);
  }

  x(position) {
    return GUTTER + ((position - this.from) / (this.to - this.from)) * (this.width - GUTTER);
  }

  xOfTime(time) {
    return this.x(this.scale.position(time));
  }

  itemAt(x, y) {
    const distance = (box) => Math.max(box.left - x, x - box.right, 0);
    const near = this.boxes.filter((box) => y >= box.top && y < box.top + TRACK_HEIGHT && distance(box) <= 4);
    return near.reverse().sort((a, b) => distance(a) - distance(b))[0]?.item;
  }

  // ---- the timeline ----

  // Each lane has the rows that its node uses anywhere in the run, so that panning does not move them.
  layOut() {
    let top = AXIS_HEIGHT;
    const first = this.rows.has("0 Outages") ? 0 : 1;
    const lanes = Array.from({ length: this.model.nodes + 1 - first }, (_, i) => {
      const lane = { node: first + i, top, rows: [] };
      top += LANE_PADDING;
      for (const name of ROWS) {
        const tracks = packTracks(this.rows.get(`${lane.node} ${name}`) ?? [], TRACKS_MAX[name]);
        if (tracks.length === 0 && (name !== "Raft" || lane.node === 0)) continue;
        lane.rows.push({ name, top, tracks });
        top += Math.max(tracks.length, 1) * TRACK_HEIGHT;
      }
      top += LANE_PADDING;
      return Object.assign(lane, { height: top - lane.top });
    });
    return { lanes, height: top + 1 };
  }

  draw(canvas) {
    this.layout ??= this.layOut();
    const { lanes, height } = this.layout;
    const painter = preparePainter(canvas, height);
    this.width = painter.width;
    this.boxes = [];
    for (const lane of lanes) {
      painter.fill("border", 1, 0, lane.top, this.width, 1);
      const middle = (row) => row.top + TRACK_HEIGHT / 2;
      painter.text("text", nameLane(lane.node), 0, middle(lane.rows[0]), { font: "bold 14px system-ui, sans-serif" });
      for (const row of lane.rows) painter.text("muted", row.name, GUTTER - 10, middle(row), { align: "right" });
    }
    painter.fill("border", 1, 0, height - 1, this.width, 1);
    painter.text("muted", `Time (${TIME_UNIT})`, GUTTER - 10, 9, { align: "right" });
    painter.context.beginPath();
    painter.context.rect(GUTTER, 0, this.width - GUTTER, height);
    painter.context.clip();
    this.drawAxis(painter, height);
    if (this.scale.isCompressed) this.drawGaps(painter);
    for (const lane of lanes) this.drawOutages(painter, lane);
    this.drawFaults(painter, height);
    for (const row of lanes.flatMap((lane) => lane.rows)) {
      row.tracks.forEach((track, i) => this.drawTrack(painter, track, row.top + i * TRACK_HEIGHT));
    }
  }

  drawAxis(painter, height) {
    const count = Math.max(1, Math.floor((this.width - GUTTER) / TICK_SPACING));
    for (const time of this.scale.ticks(this.from, this.to, count)) {
      const x = Math.round(this.xOfTime(time));
      painter.fill("border", 0.7, x, 18, 1, height - 18);
      let align = "center";
      if (x < GUTTER + TICK_MARGIN) align = "left";
      else if (x > this.width - TICK_MARGIN) align = "right";
      painter.text("muted", formatTime(time).replace(/\.?0+$/, ""), x, 9, { align });
    }
  }

  // Labels the idle periods of a compressed scale with their durations.
  drawGaps(painter) {
    for (const [start, end] of this.scale.gaps(this.from, this.to)) {
      const left = Math.max(this.xOfTime(start), GUTTER);
      const right = Math.min(this.xOfTime(end), this.width);
      if (end - start < IDLE_US_MIN || right - left < 48) continue;
      painter.fill("muted", 0.1, left + 1, 21, right - left - 2, 16, 8);
      const center = (left + right) / 2;
      painter.text("muted", formatDuration(end - start), center, 29.5, { align: "center", font: SMALL_FONT });
    }
  }

  // Shades a lane while its node is down or paused.
  drawOutages(painter, lane) {
    for (const item of lane.rows.slice(0, 2).flatMap((row) => row.tracks.flat())) {
      if (item.kind !== "down" && item.kind !== "paused") continue;
      const left = Math.max(this.x(item.from), 0);
      const right = Math.min(this.x(item.to), this.width);
      if (left < right) painter.fill(item.kind, 0.1, left, lane.top + 1, right - left, lane.height - 1);
    }
  }

  drawFaults(painter, height) {
    let free = -Infinity; // Simultaneous faults have their numbers side by side.
    this.faults.forEach((fault, i) => {
      const x = this.xOfTime(fault.time);
      for (let y = AXIS_HEIGHT - 2; y < height; y += 7) painter.fill("fault", 0.8, Math.round(x), y, 1, 4);
      const center = Math.max(x, free);
      painter.fill("fault", 1, center - 9, 20, 18, 18, 9);
      painter.text("surface", `${i + 1}`, center, 29.5, { align: "center", font: `bold ${FONT}` });
      free = center + 19;
    });
  }

  drawTrack(painter, track, top) {
    let drawn = { left: -Infinity, right: -Infinity };
    for (const [i, item] of track.entries()) {
      if (item.to < this.from || item.from > this.to) continue;
      const left = Math.max(this.x(item.from), GUTTER - 5);
      const right = Math.max(Math.min(this.x(item.to), this.width + 5), left + 3);
      const isMarked = item.isBlamed || item === this.selected;
      const isHidden = left < drawn.left + 1 && right < drawn.right + 1;
      if (isHidden && !isMarked && !item.isError) continue;
      drawn = { left, right };
      const limit = Math.min(i + 1 < track.length ? this.x(track[i + 1].from) : Infinity, this.width);
      this.drawBar(painter, item, left, right, top + (TRACK_HEIGHT - BAR_HEIGHT) / 2);
      const labelEnd = this.drawLabel(painter, item, left, right, limit, top + TRACK_HEIGHT / 2 + 0.5);
      this.boxes.push({ item, left, right: Math.max(right, labelEnd), top });
    }
  }

  // A solid line marks the start of an item, and a dot on its lower edge the time at which it took effect.
  drawBar(painter, item, left, right, top) {
    painter.fill("surface", 1, left, top, right - left, BAR_HEIGHT, 3);
    painter.fill(item.kind, 0.24, left, top, right - left, BAR_HEIGHT, 3);
    painter.fill(item.kind, 1, left, top, 3, BAR_HEIGHT, 1);
    if (item.effect !== undefined && right - left > 12) {
      painter.fill(item.kind, 1, this.xOfTime(item.effect) - 2.5, top + BAR_HEIGHT - 3, 5, 5, 2.5);
    }
    if (item.isBlamed || item === this.selected) {
      const { context } = painter;
      Object.assign(context, { strokeStyle: painter.color(item.isBlamed ? "bad" : "text"), lineWidth: 2 });
      context.beginPath();
      context.roundRect(left - 1, top - 1, right - left + 2, BAR_HEIGHT + 2, 4);
      context.stroke();
    }
  }

  // Writes the label, an error and the source line, as far as they fit before `limit`. Returns where they end.
  drawLabel(painter, item, left, right, limit, y) {
    const error = item.isError && item.row !== "Log" ? item.outcome : "";
    const parts = [["text", item.short ?? item.label], ["bad", error], ["muted", item.source]];
    let x = Math.max(left, GUTTER) + 7;
    painter.context.font = FONT;
    for (const [i, [color, text]] of parts.entries()) {
      if (!text || limit - x < 28) continue;
      const width = painter.context.measureText(text).width;
      // Text is easier to read if it does not cross the end of its bar.
      const crosses = x < right + 5 && x + width > right - 2;
      if (crosses && (right - left < 28 || right + 9 + width <= limit)) x = right + 5;
      const room = limit - 4 - x;
      if (room >= 24 && (i === 0 || width <= room)) x += painter.text(color, text, x, y, { room }) + 7;
    }
    return x - 7;
  }

  // ---- the overview ----

  // Draws the whole run on a linear scale, with a frame around the visible period.
  drawOverview(canvas) {
    const { model } = this;
    const laneHeight = Math.max(4, Math.min(9, Math.floor(40 / model.nodes)));
    const height = model.nodes * laneHeight + 6;
    const painter = preparePainter(canvas, height);
    const width = painter.width - GUTTER;
    const x = (time) => GUTTER + Math.min(Math.max((time - model.start) / (model.end - model.start), 0), 1) * width;
    const title = `All ${formatDuration(model.end - model.start)}`;
    painter.text("muted", title, GUTTER - 10, height / 2, { align: "right" });
    painter.fill("inset", 1, GUTTER, 0, width, height, 4);
    const drawn = new Set();
    for (const item of this.items) {
      const isState = item.row === "Raft" || item.row === "Faults";
      const left = Math.floor(x(item.start));
      const top = 3 + (item.node - 1) * laneHeight;
      const key = `${item.kind} ${top} ${left}`;
      if (!isState && drawn.has(key)) continue;
      drawn.add(key);
      if (item.node === 0) painter.fill(item.kind, 1, left, 0, Math.max(x(item.end) - left, 2), 2);
      else if (isState) painter.fill(item.kind, 0.45, left, top, Math.max(x(item.end) - left, 2), laneHeight - 1);
      else painter.fill(item.kind, 0.9, left, top + laneHeight / 4, 1, laneHeight / 2 - 1);
    }
    const [left, right] = this.period().map(x);
    painter.fill("accent", 0.14, left, 0, right - left, height);
    for (const edge of [left, right]) painter.fill("accent", 1, Math.min(edge, painter.width - 2), 0, 2, height);
  }
}
