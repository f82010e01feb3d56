#pragma once

/* Assertions remain enabled in release builds, because a process with inconsistent state must stop
 * before it can corrupt other replicas. Never assert on data from the disk or the network. Validate
 * it and return an error instead.
 *
 * Assert one condition at a time, and write an implication as `if (a) { NK_ASSERT(b); }`. */

#define NK_ASSERT(cond) ((cond) ? (void)0 : nk_assert_fail(#cond, __FILE__, __LINE__, __func__))

/* NK_INVARIANT is for expensive checks. It is enabled only in the dev and asan presets. */
#ifdef NK_INVARIANTS
#define NK_INVARIANT(cond) NK_ASSERT(cond)
#else
#define NK_INVARIANT(cond) ((void)sizeof(cond))
#endif

/* Reports a failed assertion and aborts. Each program provides its own definition. The one in
 * common/env_posix/assert_posix.c logs a line, and the simulator's also prints a replay command. */
_Noreturn void nk_assert_fail(const char *condition, const char *file, int line, const char *func);
