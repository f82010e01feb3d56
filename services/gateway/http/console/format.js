/* Formats numbers, sizes and times. */

const MISSING = "–";

const sum = (items, valueOf) => items.reduce((total, item) => total + valueOf(item), 0);
const compareNames = new Intl.Collator("en", {numeric: true}).compare;
const joinFacts = (...facts) => facts.filter(Boolean).join(" · ");

const formatCount = count => count.toLocaleString("en");
const plural = (count, noun) => `${formatCount(count)} ${noun}${count === 1 ? "" : "s"}`;
const formatRate = rate => rate > 0 && rate < 10 ? rate.toFixed(1) : formatCount(Math.round(rate));
const formatPercent = fraction => `${(100 * fraction).toFixed(1)}%`;
const formatMs = ms => `${ms.toFixed(ms >= 100 ? 0 : ms >= 1 ? 1 : 2)} ms`;
const formatClock = unixMs => new Date(unixMs).toLocaleTimeString("en-GB");

/**
 * @param {number} bytes
 * @returns {{size: number, suffix: string}} The largest unit that does not exceed the size.
 */
function unitOfBytes(bytes) {
  const names = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = names.findLastIndex((_, i) => i === 0 || bytes >= 1024 ** i);
  return {size: 1024 ** power, suffix: ` ${names[power]}`};
}

function formatBytes(bytes) {
  const {size, suffix} = unitOfBytes(bytes);
  return (bytes / size).toFixed(size === 1 || bytes / size >= 100 ? 0 : 1) + suffix;
}

function formatDuration(ms) {
  const seconds = Math.max(0, Math.ceil(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 2 * 3600) return `${Math.round(seconds / 60)} min`;
  if (seconds < 2 * 86400) return `${Math.round(seconds / 3600)} hours`;
  return `${formatCount(Math.round(seconds / 86400))} days`;
}

