#pragma once

/* Helpers for parsing arguments, exiting on errors, and measuring the resource usage of this
 * process. */

#include <stdbool.h>
#include <stdint.h>

/* Prints an error message to stderr and exits with status 1. */
_Noreturn void bench_fail(const char *format, ...) __attribute__((format(printf, 1, 2)));

/* Parses a positive option value, and exits if it is invalid. */
uint64_t bench_number(const char *text);
double bench_seconds(const char *text);

/* Returns the monotonic time in nanoseconds. */
uint64_t process_now_ns(void);
void process_sleep_us(uint64_t us);
uint64_t process_cpu_us(void);

/* Returns write_bytes from /proc/self/io. The kernel counts a page each time it becomes dirty. */
uint64_t process_written_bytes(void);

/* The totals of the system calls with which this process has read and written. */
struct process_io {
    uint64_t read_calls;
    uint64_t read_bytes;
    uint64_t written_bytes;
};
struct process_io process_io(void);

/* Returns the current resident set size (VmRSS). */
uint64_t process_memory_bytes(void);

/* Returns the peak resident set size (VmHWM). */
uint64_t process_peak_bytes(void);

/* Returns the disk space allocated to all files under `directory`, and stores the portion that
 * `is_log` matches in *out_log_bytes. */
uint64_t process_disk_bytes(const char *directory, bool (*is_log)(const char *path),
                            uint64_t *out_log_bytes);

/* Evicts the files in `directory` from the page cache. They must already be synced. */
void process_drop_page_cache(const char *directory);

/* Removes a directory recursively. Does nothing if it does not exist. */
void process_remove(const char *directory);
