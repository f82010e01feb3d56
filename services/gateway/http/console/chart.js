/* Draws line charts of recent samples. */

/* The time axis grows with the history, between these limits. */
const CHART_SPAN_MS_MIN = 60 * 1000;
const CHART_SPAN_MS_MAX = 10 * 60 * 1000;

/* A line is interrupted between samples that are further apart. */
const CHART_GAP_MS = 10 * 1000;

const CHART_MARGINS = {left: 62, right: 6, top: 10, bottom: 24};
const TIME_LABEL_WIDTH = 64;
const TIME_STEPS_MS = [15, 30, 60, 120, 300].map(seconds => seconds * 1000);
const tickFormat = new Intl.NumberFormat("en", {notation: "compact", maximumSignificantDigits: 3});

/* Returns the smallest number of the form 1, 2 or 5 times a power of ten that is at least `min`. */
function roundStep(min) {
  const power = 10 ** Math.floor(Math.log10(min));
  return power * [1, 2, 5, 10].find(factor => factor * power >= min);
}

class Chart {
  /* Each sample has a Unix time and one value for each line. A value is null if it is unknown. */
  #samples = [];

  /* `unit` is appended to the labels of the vertical axis. It can also be a function such as
   * unitOfBytes, which selects a unit for the largest value. */
  constructor(id, unit) {
    Object.assign(this, {id, unitOf: typeof unit === "string" ? () => ({size: 1, suffix: unit}) : unit});
    new ResizeObserver(() => this.draw()).observe($(id));
  }

  add(values) {
    this.#samples.push({timeMs: Date.now(), values});
  }

  clear() {
    this.#samples = [];
  }

  draw() {
    const nowMs = Date.now();
    const samples = this.#samples.filter(({timeMs}) => timeMs > nowMs - CHART_SPAN_MS_MAX);
    this.#samples = samples;
    const {clientWidth: width, clientHeight: height} = $(this.id);
    if (width === 0) return;

    const {left, top} = CHART_MARGINS;
    const [right, bottom] = [width - CHART_MARGINS.right, height - CHART_MARGINS.bottom];
    const spanMs = Math.max(CHART_SPAN_MS_MIN, nowMs - (samples[0]?.timeMs ?? nowMs));
    const max = Math.max(1, ...samples.flatMap(sample => sample.values));
    const unit = this.unitOf(max);
    const step = unit.size * roundStep(max / unit.size / 4);
    const stepCount = Math.ceil(max / step);
    const xOf = timeMs => Math.round(right - (right - left) * (nowMs - timeMs) / spanMs);
    const yOf = value => Math.round(bottom - (bottom - top) * value / (step * stepCount)) + 0.5;

    const valueAxis = Array.from({length: stepCount + 1}, (_, i) => [
      svg("path", {class: "grid", d: `M${left},${yOf(i * step)}H${right}`}),
      svg("text", {class: "y", x: left - 8, y: yOf(i * step) + 4},
        tickFormat.format(i * step / unit.size) + unit.suffix),
    ]);
    const stepMs = TIME_STEPS_MS.find(ms => right - xOf(nowMs - ms) >= 1.2 * TIME_LABEL_WIDTH)
      ?? CHART_SPAN_MS_MAX;
    const timeAxis = [];
    for (let ms = nowMs - nowMs % stepMs; ms >= nowMs - spanMs; ms -= stepMs) {
      if (xOf(ms) > width - TIME_LABEL_WIDTH / 2) continue;
      timeAxis.push(svg("path", {class: "grid", d: `M${xOf(ms) + 0.5},${bottom}v5`}),
        svg("text", {class: "x", x: xOf(ms), y: bottom + 19}, formatClock(ms)));
    }

    // The segment "h0" makes a sample without neighbors visible as a dot.
    const lines = samples[0]?.values.map((_, line) => svg("path", {
      class: `line series-${line}`,
      d: samples.map(({timeMs, values}, i) => {
        if (values[line] === null) return "";
        const point = `${xOf(timeMs)},${yOf(values[line])}`;
        const continues = timeMs - samples[i - 1]?.timeMs <= CHART_GAP_MS && samples[i - 1].values[line] !== null;
        return continues ? `L${point}` : `M${point}h0`;
      }).join(""),
    }));
    setChildren($(this.id), valueAxis, timeAxis, lines);
  }
}

