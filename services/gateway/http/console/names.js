/* Displays the names of keys, prefixes and keyspaces.
 *
 * A name is divided into units, each of which is a visible character or an escape. Escapes are
 * highlighted, so a backslash in a name needs no escape and appears as it was typed. */

/* A longer name is reduced to three parts: its start, its end and one part in between. */
const NAME_UNITS_MAX = 66;
const NAME_PART_UNITS = NAME_UNITS_MAX / 3;

const graphemeSegmenter = new Intl.Segmenter();

/**
 * @param {string} name A byte string.
 * @returns {string[]} The units. Only an escape consists of a backslash and further characters.
 */
function unitsOf(name) {
  return toPrintable(name).split(/(\\x[0-9a-f]{2})/).flatMap((part, i) => i % 2 === 0
    ? Array.from(graphemeSegmenter.segment(part), ({segment}) => segment)
    : part === "\\x5c" ? "\\" : part);
}

/**
 * @param {string[]} units
 * @returns {(string|Element)[]} The text of the units, with an element for each run of escapes.
 */
function renderUnits(units) {
  const isEscape = (/** @type {string} */ unit) => unit.startsWith("\\x");
  const runs = [];
  units.forEach((unit, i) => {
    if (i > 0 && isEscape(unit) === isEscape(units[i - 1])) runs.at(-1).push(unit);
    else runs.push([unit]);
  });

  // Without isolation, a right-to-left folder name would change places with its neighbors.
  return runs.flatMap(run => isEscape(run[0]) ? html("span", {class: "escape"}, run.join(""))
    : run.join("").split(/([/:])/).map(part => RIGHT_TO_LEFT_LETTER.test(part) ? html("bdi", {}, part) : part));
}

/** @type {(name: string) => Element} */
const renderFullName = name => code(renderUnits(unitsOf(name)));

/** @type {(name: string) => boolean} */
const isLongName = name => unitsOf(name).length > NAME_UNITS_MAX;

/**
 * Returns an element that shows a name. A long name is shortened, and its tooltip is the full name.
 * @param {string} name
 * @param {string[]} neighbors Names from which the shortened name must remain distinguishable.
 * @returns {Element}
 */
function renderName(name, neighbors = []) {
  const units = unitsOf(name);
  if (units.length <= NAME_UNITS_MAX) return code(renderUnits(units));
  const endStart = units.length - NAME_PART_UNITS;
  const difference = Math.max(0, ...neighbors.map(unitsOf)
    .map(other => units.findIndex((unit, i) => unit !== other[i])));
  const middleStart = Math.min(endStart - NAME_PART_UNITS,
    difference < 2 * NAME_PART_UNITS ? NAME_PART_UNITS : difference - NAME_PART_UNITS / 2);
  const middleEnd = middleStart + NAME_PART_UNITS;
  return html("code", {title: units.join("")}, renderUnits([
    ...units.slice(0, NAME_PART_UNITS), ...middleStart > NAME_PART_UNITS ? ["…"] : [],
    ...units.slice(middleStart, middleEnd), ...middleEnd < endStart ? ["…"] : [],
    ...units.slice(endStart)]));
}

