#include "services/ctl/import_input.h"

#include <errno.h>

#include "common/base/user_text.h"

void ctl_import_input_init(struct ctl_import_input *input, int fd, size_t entry_bytes_max)
{
    *input = (struct ctl_import_input){0};
    ctl_lines_init(&input->lines, fd, entry_bytes_max);
}

void ctl_import_input_deinit(struct ctl_import_input *input)
{
    ctl_lines_deinit(&input->lines);
}

/* ---- Splitting JSON ---- */

static bool is_space(int byte)
{
    return byte == ' ' || byte == '\t' || byte == '\r' || byte == '\n';
}

/* Returns the byte at `offset` in the unconsumed input, or -1 if `read_result` is not
 * CTL_LINE_OK. */
static int byte_at(struct ctl_import_input *input, size_t offset)
{
    const struct ctl_lines *lines = &input->lines;
    while (offset >= lines->buffer.size - lines->position) {
        if (input->read_result == CTL_LINE_OK) {
            input->read_result = ctl_lines_read_more(&input->lines);
        }
        if (input->read_result != CTL_LINE_OK) {
            return -1;
        }
    }
    return lines->buffer.data[lines->position + offset];
}

/* Consumes white space, and returns the next byte or -1. */
static int skip_space(struct ctl_import_input *input)
{
    while (is_space(byte_at(input, 0))) {
        ctl_lines_consume(&input->lines, 1);
    }
    return byte_at(input, 0);
}

/* Consumes `byte` if it is the next byte other than white space. */
static bool accept_byte(struct ctl_import_input *input, int byte)
{
    bool matches = skip_space(input) == byte;
    ctl_lines_consume(&input->lines, matches);
    return matches;
}

/* Consumes one JSON value without validating it. The text is valid until the next read. */
static bool take_value(struct ctl_import_input *input, struct nk_bytes *out_text)
{
    (void)skip_space(input);
    size_t depth = 0;
    bool is_in_string = false;
    size_t size = 0;
    for (;; size++) {
        int byte = byte_at(input, size);
        if (byte < 0) {
            return false;
        }
        if (is_in_string) {
            is_in_string = byte != '"';
            size += byte == '\\';
        } else if (byte == '"') {
            is_in_string = true;
        } else if (byte == '{' || byte == '[') {
            depth++;
        } else if (depth > 0) {
            depth -= byte == '}' || byte == ']';
        } else if (byte == '}' || byte == ']' || byte == ',' || byte == ':' || is_space(byte)) {
            break;
        }
    }
    *out_text = nk_bytes_of(ctl_lines_buffered(&input->lines).data, size);
    ctl_lines_consume(&input->lines, size);
    return size > 0;
}

/* Returns whether the unconsumed input starts with `text`, apart from white space. */
static bool starts_with(struct ctl_import_input *input, const char *text)
{
    for (size_t offset = 0; *text != '\0'; offset++) {
        int byte = byte_at(input, offset);
        if (!is_space(byte) && byte != *text++) {
            return false;
        }
    }
    return true;
}

/* Returns whether `text` occurs in the unconsumed input, within the size limit of an entry. */
static bool occurs_ahead(struct ctl_import_input *input, const char *text)
{
    struct nk_bytes ahead;
    do {
        ahead = ctl_lines_buffered(&input->lines);
        if (memmem(ahead.data, ahead.size, text, strlen(text)) != NULL) {
            return true;
        }
    } while (byte_at(input, ahead.size) >= 0);
    return false;
}

static bool is_text(struct nk_bytes bytes, const char *text)
{
    return nk_bytes_equal(bytes, nk_bytes_of_string(text));
}

/* ---- The documents of etcd and Consul ---- */

/* Explains why the document cannot be read further, and returns false. */
static bool report_malformed(const struct ctl_import_input *input, struct nk_text *reason)
{
    if (input->read_result == CTL_LINE_ERROR) {
        nk_text_add(reason, strerror(errno));
    } else if (input->read_result == CTL_LINE_TOO_LONG) {
        nk_text_add(reason, "the entry is longer than 8 MiB");
    } else if (input->read_result == CTL_LINE_END) {
        nk_text_add(reason, "the input is truncated");
    } else {
        nk_text_printf(reason, "not in the format of %s: unexpected data at byte %" PRIu64,
                       input->format == CTL_IMPORT_ETCD ? "etcdctl get -w json"
                                                        : "consul kv export",
                       input->lines.consumed_bytes + 1);
    }
    return false;
}

/* Starts etcd's array of entries. etcd omits an empty value, so the output of --keys-only looks
 * like a range of empty values, and importing it would erase the existing values. */
static bool start_etcd_entries(struct ctl_import_input *input, struct nk_text *reason)
{
    if (!accept_byte(input, '[')) {
        return report_malformed(input, reason);
    }
    input->state = CTL_IMPORT_STATE_FIRST_ENTRY;
    if (skip_space(input) != '{' || occurs_ahead(input, "\"value\"")) {
        return true;
    }
    if (input->read_result == CTL_LINE_ERROR ||
        (input->read_result == CTL_LINE_END && !occurs_ahead(input, "]"))) {
        return report_malformed(input, reason);
    }
    nk_text_add(reason, "the keys have no values; run etcdctl without --keys-only, or, if the "
                        "values are empty, pipe the input through jq '.kvs[].value //= \"\"'");
    return false;
}

static bool read_etcd_member(struct ctl_import_input *input, struct nk_text *reason)
{
    struct nk_bytes text;
    if (!take_value(input, &text)) {
        return report_malformed(input, reason);
    }
    bool is_entries = is_text(text, "\"kvs\"");
    bool is_more = is_text(text, "\"more\"");
    bool is_count = is_text(text, "\"count\"");
    if (!(is_entries || is_more || is_count || is_text(text, "\"header\"")) ||
        !accept_byte(input, ':')) {
        return report_malformed(input, reason);
    }
    if (is_entries) {
        return start_etcd_entries(input, reason);
    }
    if (!take_value(input, &text) ||
        (is_count && !ctl_import_count_parse(text, &input->total_count))) {
        return report_malformed(input, reason);
    }
    input->has_more |= is_more && !is_text(text, "false");
    input->state = CTL_IMPORT_STATE_AFTER_MEMBER;
    return true;
}

static enum ctl_import_result finish_document(struct ctl_import_input *input,
                                              struct nk_text *reason)
{
    if (skip_space(input) >= 0 || input->read_result != CTL_LINE_END) {
        (void)report_malformed(input, reason);
        return CTL_IMPORT_FAILED;
    }

    /* The count exceeds the number of entries if the user has removed some, which is valid. */
    if (input->has_more || (input->number == 0 && input->total_count > 0)) {
        nk_text_printf(reason,
                       "etcd returned only %" PRIu64 " of %" PRIu64
                       " keys; run etcdctl without --limit or --count-only",
                       input->number, input->total_count);
        return CTL_IMPORT_FAILED;
    }
    return CTL_IMPORT_END;
}

static enum ctl_import_result next_element(struct ctl_import_input *input, struct nk_arena *arena,
                                           struct ctl_import_entry *out_entry,
                                           struct nk_text *reason)
{
    for (bool is_valid = true; is_valid;) {
        struct nk_bytes text;
        if (input->state == CTL_IMPORT_STATE_AFTER_DOCUMENT) {
            return finish_document(input, reason);
        }
        if (input->state == CTL_IMPORT_STATE_MEMBER) {
            is_valid = read_etcd_member(input, reason);
        } else if (input->state == CTL_IMPORT_STATE_AFTER_MEMBER) {
            bool is_last = accept_byte(input, '}');
            input->state = is_last ? CTL_IMPORT_STATE_AFTER_DOCUMENT : CTL_IMPORT_STATE_MEMBER;
            is_valid = is_last || accept_byte(input, ',') || report_malformed(input, reason);
        } else if (accept_byte(input, ']')) {
            input->state = input->format == CTL_IMPORT_ETCD ? CTL_IMPORT_STATE_AFTER_MEMBER
                                                            : CTL_IMPORT_STATE_AFTER_DOCUMENT;
        } else if ((input->state == CTL_IMPORT_STATE_FIRST_ENTRY || accept_byte(input, ',')) &&
                   take_value(input, &text)) {
            input->state = CTL_IMPORT_STATE_AFTER_ENTRY;
            input->number++;
            return ctl_import_entry_parse(input->format, text, arena, out_entry, reason)
                       ? CTL_IMPORT_ENTRY
                       : CTL_IMPORT_INVALID;
        } else {
            is_valid = report_malformed(input, reason);
        }
    }
    return CTL_IMPORT_FAILED;
}

/* ---- JSON lines ---- */

static enum ctl_import_result next_line(struct ctl_import_input *input, struct nk_arena *arena,
                                        struct ctl_import_entry *out_entry, struct nk_text *reason)
{
    struct nk_bytes line;
    enum ctl_line_result result;
    do {
        result = ctl_lines_next(&input->lines, &line);
        input->number = input->lines.number;
    } while (result == CTL_LINE_OK && nk_user_text_trim(line).size == 0);
    if (result == CTL_LINE_END) {
        return CTL_IMPORT_END;
    }
    if (result != CTL_LINE_OK) {
        nk_text_add(reason, result == CTL_LINE_TOO_LONG ? "the line is longer than 8 MiB"
                                                        : strerror(errno));
        return CTL_IMPORT_FAILED;
    }
    const Norikv__V1__KeyValue *item = ctl_import_line_parse(line, arena, reason);
    if (item == NULL) {
        return CTL_IMPORT_INVALID;
    }
    *out_entry = (struct ctl_import_entry){.key = nk_bytes_of_binary(item->key),
                                           .value = nk_bytes_of_binary(item->value),
                                           .ttl_ms = item->ttl_ms};
    return CTL_IMPORT_ENTRY;
}

static void skip_byte_order_mark(struct ctl_import_input *input)
{
    /* A pipe may deliver the bytes of the mark separately. */
    (void)byte_at(input, NK_BYTE_ORDER_MARK_BYTES - 1);
    struct nk_bytes start = ctl_lines_buffered(&input->lines);
    ctl_lines_consume(&input->lines, start.size - nk_user_text_skip_bom(start).size);
}

static void detect_format(struct ctl_import_input *input)
{
    skip_byte_order_mark(input);
    input->state = CTL_IMPORT_STATE_FIRST_ENTRY;
    if (starts_with(input, "[")) {
        input->format = CTL_IMPORT_CONSUL;
        (void)accept_byte(input, '[');
    } else if (starts_with(input, "{\"header\"") || starts_with(input, "{\"kvs\"") ||
               starts_with(input, "{\"count\"")) {
        input->format = CTL_IMPORT_ETCD;
        input->state = CTL_IMPORT_STATE_MEMBER;
        (void)accept_byte(input, '{');
    }
}

enum ctl_import_result ctl_import_input_next(struct ctl_import_input *input, struct nk_arena *arena,
                                             struct ctl_import_entry *out_entry,
                                             struct nk_text *reason)
{
    if (input->state == CTL_IMPORT_STATE_START) {
        detect_format(input);
        if (input->read_result == CTL_LINE_ERROR) {
            (void)report_malformed(input, reason);
            return CTL_IMPORT_FAILED;
        }
    }
    return input->format == CTL_IMPORT_LINES ? next_line(input, arena, out_entry, reason)
                                             : next_element(input, arena, out_entry, reason);
}
