#pragma once

/* A streaming JSON writer that appends to a buffer and inserts commas automatically. For example:
 *
 *   nk_json_open(&json, '{');
 *   nk_json_name(&json, "role");
 *   nk_json_text(&json, "gossip");
 *   nk_json_close(&json, '}'); */

#include "common/base/buf.h"

struct nk_json {
    struct nk_buf *out;

    /* Whether a comma must precede the next name or value. */
    bool comma;

    /* If the caller sets this flag, nk_json_string copies the control characters whose escapes have
     * six bytes. The output is then not valid JSON until these characters have been escaped. */
    bool defers_escapes;
};

void nk_json_init(struct nk_json *json, struct nk_buf *out);

/* Starts an object or array. `bracket` is '{' or '['. */
void nk_json_open(struct nk_json *json, char bracket);
void nk_json_close(struct nk_json *json, char bracket);

/* Writes a member name. The name is not escaped, so it must be trusted. */
void nk_json_name(struct nk_json *json, const char *name);
void nk_json_number(struct nk_json *json, uint64_t number);
void nk_json_signed(struct nk_json *json, int64_t number);
void nk_json_bool(struct nk_json *json, bool value);

/* Writes a number with two decimal places, or null if the number is not finite. */
void nk_json_decimal(struct nk_json *json, double number);

/* Writes an escaped string. Bytes outside printable ASCII are replaced with U+FFFD, so the output
 * is always valid JSON. */
void nk_json_text(struct nk_json *json, const char *text);

/* Writes an escaped string that preserves every character, including NUL. `text` must be valid
 * UTF-8. */
void nk_json_string(struct nk_json *json, struct nk_bytes text);

/* Writes `text` with nk_json_string if it is valid UTF-8, and with nk_json_text otherwise. */
void nk_json_unchecked_string(struct nk_json *json, const char *text);

/* Starts a value and returns the buffer, to which the caller must append the encoded value. */
struct nk_buf *nk_json_raw(struct nk_json *json);
