"""Lists the skipped test cases in a JUnit report from CTest, grouped by reason.

  Usage: summary.py REPORT

CTest treats a whole program as one test. A program reports each case that it skipped with a line
of the form "SKIPPED CASE: REASON". If NK_FORBID_SKIPS is 1, the exit status is 1 if any case was
skipped."""

import collections
import os
import re
import sys
from xml.etree import ElementTree

SKIPPED_CASE = re.compile(r"^SKIPPED (.+?): (.*)$", re.MULTILINE)


def skipped_cases(report):
    """Returns a map from each reason to the names of the cases that were skipped for it."""
    cases = collections.defaultdict(list)
    for test in ElementTree.parse(report).iter("testcase"):
        reported = SKIPPED_CASE.findall(test.findtext("system-out", ""))
        for case, reason in reported:
            cases[reason].append(f"{test.get('name')} {case}")
        skipped = test.find("skipped")
        if skipped is not None and not reported:
            cases[skipped.get("message")].append(test.get("name"))
    return cases


def main(report):
    cases = skipped_cases(report)
    print(f"\nSkipped test cases: {sum(map(len, cases.values()))}")
    for reason, names in sorted(cases.items()):
        print(f"  {reason}")
        for name in sorted(names):
            print(f"    {name}")
    if cases and os.environ.get("NK_FORBID_SKIPS") == "1":
        sys.exit("Test cases were skipped although NK_FORBID_SKIPS is 1.")


if __name__ == "__main__":
    main(*sys.argv[1:])
