#pragma once

#include <criterion/criterion.h>
#include <stdio.h>

/* Skips the current test case and does not return. Because Criterion does not report skipped cases,
 * this function also prints the line that tests/runner/summary.py parses. */
static inline void skip_test(const char *reason)
{
    (void)fprintf(stderr, "SKIPPED %s: %s\n", criterion_current_test->name, reason);
    cr_skip_test();
}
