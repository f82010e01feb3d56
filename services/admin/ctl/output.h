#pragma once

/* How answers are printed: tables for people, --json for programs. */

#include <protobuf-c/protobuf-c.h>

#include "common/service/json.h"

/* An object on one line of standard output: begin, write its fields, end. */
void ctl_json_begin(struct nk_json *json, struct nk_buf *memory);
void ctl_json_end(struct nk_json *json);

void ctl_json_text(struct nk_json *json, const char *name, const char *text);
void ctl_json_number(struct nk_json *json, const char *name, uint64_t number);

void ctl_json_numbers(struct nk_json *json, const char *name, const uint32_t *numbers,
                      size_t count);

/* All fields of a message by their names, on one line; the values of enums in lower case.  It has
 * only numbers, booleans, texts, enums and such messages. */
void ctl_json_message(const ProtobufCMessage *message);

#define CTL_CELL_SIZE ((size_t)32)

/* For people; each returns `out`.  "1.5 GiB"; "2026-12-26 02:30:00" in UTC or "-"; "running". */
const char *ctl_bytes(uint64_t bytes, char out[CTL_CELL_SIZE]);
const char *ctl_time(uint64_t wall_ms, char out[CTL_CELL_SIZE]);
const char *ctl_enum(const ProtobufCEnumDescriptor *type, int value, char out[CTL_CELL_SIZE]);

/* Cells, row after row; the first row has the heads.  Each column is as wide as its widest cell. */
struct ctl_table {
    size_t column_count;
    struct nk_buf cells; /* texts with their NULs */
};

void ctl_table_init(struct ctl_table *table, size_t column_count);
void ctl_table_add(struct ctl_table *table, const char *text);
void ctl_table_add_number(struct ctl_table *table, uint64_t number);

/* Numbers in rising order: "0-3,7"; "-": there are none. */
void ctl_table_add_ranges(struct ctl_table *table, const uint32_t *numbers, size_t count);

/* Prints and frees it. */
void ctl_table_end(struct ctl_table *table);
