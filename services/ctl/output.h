#pragma once

/* Formats output as tables or, with --json, as JSON. */

#include <stdio.h>
#include <protobuf-c/protobuf-c.h>

#include "common/service/json.h"

/* Start and finish a JSON object, which is printed on one line of standard output. */
void ctl_json_begin(struct nk_json *json, struct nk_buf *memory);
void ctl_json_end(struct nk_json *json);

void ctl_json_text(struct nk_json *json, const char *name, const char *text);
void ctl_json_number(struct nk_json *json, const char *name, uint64_t number);

void ctl_json_numbers(struct nk_json *json, const char *name, const uint32_t *numbers,
                      size_t count);

/* Prints a message as one line of JSON, with enum values in lowercase. Supports only unsigned
 * integer, boolean, string, enum and message fields. */
void ctl_json_message(const ProtobufCMessage *message);

/* Appends `bytes` in a form that occupies one line and is safe to print on a terminal. Backslashes
 * and control characters become \xNN, and so do all non-ASCII bytes unless `bytes` is valid
 * UTF-8. */
void ctl_append_printable(struct nk_buf *out, struct nk_bytes bytes);

/* Like ctl_append_printable, but does not escape newlines, tabs and backslashes. */
void ctl_append_printable_lines(struct nk_buf *out, struct nk_bytes bytes);

/* Writes to standard output and flushes it. Returns 0 or an errno value. */
int ctl_write_output(struct nk_bytes bytes);

#define CTL_CELL_SIZE ((size_t)32)

/* These functions format a value for display and return `out`. Examples are "1.5 GiB", "2026-12-26
 * 02:30:00" (in UTC, or "-" for 0) and "running". */
const char *ctl_bytes(uint64_t bytes, char out[CTL_CELL_SIZE]);
const char *ctl_time(uint64_t wall_ms, char out[CTL_CELL_SIZE]);
const char *ctl_enum(const ProtobufCEnumDescriptor *type, int value, char out[CTL_CELL_SIZE]);

/* A table whose cells are added row by row. Each column is as wide as its widest cell. */
struct ctl_table {
    size_t column_count;

    /* The concatenated, NUL-terminated cells. */
    struct nk_buf cells;
};

void ctl_table_init(struct ctl_table *table, const char *const *headers, size_t column_count);
void ctl_table_add(struct ctl_table *table, const char *text);
void ctl_table_add_number(struct ctl_table *table, uint64_t number);

/* Adds ascending numbers as ranges, such as "0-3,7", or "-" if `count` is 0. */
void ctl_table_add_ranges(struct ctl_table *table, const uint32_t *numbers, size_t count);

/* Print the table to standard output or to `stream`, and free its memory. */
void ctl_table_end(struct ctl_table *table);
void ctl_table_end_on(struct ctl_table *table, FILE *stream);
