/**
 * Identifies a write, in the form `TERM.INDEX`. The versions of a key strictly increase and are
 * never reused. Test versions for equality with `===`, and order them with `compareVersions`.
 */
export type Version = `${bigint}.${bigint}`;

/** The version of a missing key. As a condition, it requires that the key not exist. */
export const ABSENT: Version = "0.0";

/** Returns a negative number if `a` is older than `b`, and a positive number if it is newer. */
export function compareVersions(a: Version, b: Version): number {
  const [left, right] = [toFencingToken(a), toFencingToken(b)];
  return Number(left > right) - Number(left < right);
}

/** @internal Pads both numbers of a version, so that the results are ordered as strings. */
export function toFencingToken(version: Version): string {
  return version.replace(/\d+/g, digits => digits.padStart(20, "0"));
}
