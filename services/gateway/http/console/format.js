/* Formats numbers, sizes and times. */

const MISSING = "–";

const sum = (items, valueOf) => items.reduce((total, item) => total + valueOf(item), 0);
const compareNames = (a, b) => a.localeCompare(b, "en", {numeric: true});
const joinFacts = (...facts) => facts.filter(Boolean).join(" · ");

const formatCount = count => count.toLocaleString("en");
const plural = (count, noun) => `${formatCount(count)} ${noun}${count === 1 ? "" : "s"}`;
const formatRate = rate => rate > 0 && rate < 10 ? rate.toFixed(1) : formatCount(Math.round(rate));
const formatPercent = fraction => `${(100 * fraction).toFixed(1)}%`;
const formatMs = ms => `${ms.toFixed(ms >= 100 ? 0 : ms >= 1 ? 1 : 2)} ms`;
const formatClock = unixMs => new Date(unixMs).toLocaleTimeString("en-GB");

function formatBytes(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  for (; bytes >= 1024 && unit < units.length - 1; unit++) bytes /= 1024;
  return `${bytes.toFixed(unit === 0 || bytes >= 100 ? 0 : 1)} ${units[unit]}`;
}

function formatDuration(ms) {
  const seconds = Math.max(0, Math.ceil(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 2 * 3600) return `${Math.round(seconds / 60)} min`;
  if (seconds < 2 * 86400) return `${Math.round(seconds / 3600)} hours`;
  return `${formatCount(Math.round(seconds / 86400))} days`;
}

