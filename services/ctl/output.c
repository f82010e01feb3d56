#include "services/ctl/output.h"

#include <ctype.h>
#include <errno.h>
#include <stdio.h>
#include <time.h>

#include "common/base/alloc.h"
#include "common/base/text.h"
#include "common/base/units.h"
#include "common/base/utf8.h"
#include "common/service/shard_list.h"
#include "common/service/size_text.h"

void ctl_json_begin(struct nk_json *json, struct nk_buf *memory)
{
    nk_buf_init(memory);
    nk_json_init(json, memory);
    nk_json_open(json, '{');
}

void ctl_json_end(struct nk_json *json)
{
    nk_json_close(json, '}');
    nk_buf_append_u8(json->out, '\n');
    (void)fwrite(json->out->data, 1, json->out->size, stdout);
    nk_buf_deinit(json->out);
}

void ctl_json_text(struct nk_json *json, const char *name, const char *text)
{
    nk_json_name(json, name);
    nk_json_unchecked_string(json, text);
}

void ctl_json_number(struct nk_json *json, const char *name, uint64_t number)
{
    nk_json_name(json, name);
    nk_json_number(json, number);
}

void ctl_json_numbers(struct nk_json *json, const char *name, const uint32_t *numbers, size_t count)
{
    nk_json_name(json, name);
    nk_json_open(json, '[');
    for (size_t i = 0; i < count; i++) {
        nk_json_number(json, numbers[i]);
    }
    nk_json_close(json, ']');
}

void ctl_table_init(struct ctl_table *table, const char *const *headers, size_t column_count)
{
    table->column_count = column_count;
    nk_buf_init(&table->cells);
    for (size_t i = 0; i < column_count; i++) {
        ctl_table_add(table, headers[i]);
    }
}

void ctl_table_add(struct ctl_table *table, const char *text)
{
    nk_buf_append(&table->cells, nk_bytes_of(text, strlen(text) + 1));
}

void ctl_table_add_number(struct ctl_table *table, uint64_t number)
{
    char memory[24];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_text_add_u64(&text, number);
    ctl_table_add(table, memory);
}

void ctl_table_add_ranges(struct ctl_table *table, const uint32_t *numbers, size_t count)
{
    nk_shard_list_format(&table->cells, numbers, count);

    /* This call also terminates the cell. */
    ctl_table_add(table, count > 0 ? "" : "-");
}

void ctl_table_end(struct ctl_table *table)
{
    ctl_table_end_on(table, stdout);
}

void ctl_table_end_on(struct ctl_table *table, FILE *stream)
{
    size_t columns = table->column_count;
    size_t *widths = nk_alloc_zero(columns, sizeof *widths);
    const char *begin = (const char *)table->cells.data;
    const char *end = begin + table->cells.size;
    size_t column = 0;
    for (const char *cell = begin; cell < end; cell += strlen(cell) + 1) {
        widths[column] = nk_max_size(widths[column], strlen(cell));
        column = (column + 1) % columns;
    }
    for (const char *cell = begin; cell < end; cell += strlen(cell) + 1) {
        bool last = column + 1 == columns;
        (void)fprintf(stream, "%-*s%s", last ? 0 : (int)widths[column], cell, last ? "\n" : "  ");
        column = (column + 1) % columns;
    }
    nk_free(widths);
    nk_buf_deinit(&table->cells);
}

int ctl_write_output(struct nk_bytes bytes)
{
    bool written = bytes.size == 0 || fwrite(bytes.data, 1, bytes.size, stdout) == bytes.size;
    return written && fflush(stdout) == 0 ? 0 : errno;
}

/* ---- Values ---- */

/* Returns whether a byte of valid UTF-8 belongs to one of the C1 control characters, U+0080 to
 * U+009F, which some terminals interpret. */
static bool is_c1_control(struct nk_bytes text, size_t i)
{
    size_t first = text.data[i] == 0xc2 || i == 0 ? i : i - 1;
    return text.data[first] == 0xc2 && text.data[first + 1] <= 0x9f;
}

/* Escapes control characters and invalid UTF-8. `keeps_layout` exempts the characters that are
 * harmless in a text of several lines. */
static void append_escaped(struct nk_buf *out, struct nk_bytes bytes, bool keeps_layout)
{
    bool is_text = nk_utf8_valid(bytes);
    for (size_t i = 0; i < bytes.size; i++) {
        uint8_t byte = bytes.data[i];
        bool is_printable = byte < 0x80 ? byte >= 0x20 && byte != 0x7f && byte != '\\'
                                        : is_text && !is_c1_control(bytes, i);
        if (is_printable || (keeps_layout && (byte == '\n' || byte == '\t' || byte == '\\'))) {
            nk_buf_append_u8(out, byte);
        } else {
            nk_buf_printf(out, "\\x%02x", byte);
        }
    }
}

void ctl_append_printable(struct nk_buf *out, struct nk_bytes bytes)
{
    append_escaped(out, bytes, false);
}

void ctl_append_printable_lines(struct nk_buf *out, struct nk_bytes bytes)
{
    append_escaped(out, bytes, true);
}

const char *ctl_bytes(uint64_t bytes, char out[CTL_CELL_SIZE])
{
    return nk_size_text(bytes, out);
}

const char *ctl_time(uint64_t wall_ms, char out[CTL_CELL_SIZE])
{
    time_t seconds = (time_t)(wall_ms / 1000);
    struct tm time;
    if (wall_ms == 0 || gmtime_r(&seconds, &time) == NULL ||
        strftime(out, CTL_CELL_SIZE, "%Y-%m-%d %H:%M:%S", &time) == 0) {
        return strcpy(out, "-");
    }
    return out;
}

const char *ctl_enum(const ProtobufCEnumDescriptor *type, int value, char out[CTL_CELL_SIZE])
{
    const ProtobufCEnumValue *found = protobuf_c_enum_descriptor_get_value(type, value);
    (void)snprintf(out, CTL_CELL_SIZE, "%s", found != NULL ? found->name : "unknown");
    for (char *at = out; *at != '\0'; at++) {
        *at = (char)tolower((unsigned char)*at);
    }
    return out;
}

/* ---- Messages ---- */

static void json_fields(struct nk_json *json, const ProtobufCMessage *message);

/* Writes element `i` of a field. */
static void json_value(struct nk_json *json, const ProtobufCFieldDescriptor *field,
                       const void *values, size_t i)
{
    char cell[CTL_CELL_SIZE];
    switch (field->type) {
    case PROTOBUF_C_TYPE_UINT64:
        nk_json_number(json, ((const uint64_t *)values)[i]);
        break;
    case PROTOBUF_C_TYPE_BOOL:
        nk_json_bool(json, ((const protobuf_c_boolean *)values)[i]);
        break;
    case PROTOBUF_C_TYPE_ENUM:
        nk_json_text(json, ctl_enum(field->descriptor, ((const int *)values)[i], cell));
        break;
    case PROTOBUF_C_TYPE_STRING:
        nk_json_unchecked_string(json, ((char *const *)values)[i]);
        break;
    case PROTOBUF_C_TYPE_MESSAGE:
        nk_json_open(json, '{');
        json_fields(json, ((ProtobufCMessage *const *)values)[i]);
        nk_json_close(json, '}');
        break;
    default:
        nk_json_number(json, ((const uint32_t *)values)[i]);
    }
}

static void json_fields(struct nk_json *json, const ProtobufCMessage *message)
{
    for (unsigned f = 0; message != NULL && f < message->descriptor->n_fields; f++) {
        const ProtobufCFieldDescriptor *field = &message->descriptor->fields[f];
        const void *member = (const char *)message + field->offset;
        nk_json_name(json, field->name);
        if (field->label != PROTOBUF_C_LABEL_REPEATED) {
            json_value(json, field, member, 0);
            continue;
        }
        const void *count = (const char *)message + field->quantifier_offset;
        nk_json_open(json, '[');
        for (size_t i = 0; i < *(const size_t *)count; i++) {
            json_value(json, field, *(void *const *)member, i);
        }
        nk_json_close(json, ']');
    }
}

void ctl_json_message(const ProtobufCMessage *message)
{
    struct nk_buf memory;
    struct nk_json json;
    ctl_json_begin(&json, &memory);
    json_fields(&json, message);
    ctl_json_end(&json);
}
