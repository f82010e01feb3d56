#include "common/service/json.h"

#include <math.h>

#include "common/base/assert.h"
#include "common/base/text.h"
#include "common/base/utf8.h"

static void begin_value(struct nk_json *json)
{
    if (json->comma) {
        nk_buf_append_u8(json->out, ',');
    }
    json->comma = true;
}

void nk_json_init(struct nk_json *json, struct nk_buf *out)
{
    *json = (struct nk_json){.out = out};
}

void nk_json_open(struct nk_json *json, char bracket)
{
    NK_ASSERT(bracket == '{' || bracket == '[');
    begin_value(json);
    nk_buf_append_u8(json->out, (uint8_t)bracket);
    json->comma = false;
}

void nk_json_close(struct nk_json *json, char bracket)
{
    NK_ASSERT(bracket == '}' || bracket == ']');
    nk_buf_append_u8(json->out, (uint8_t)bracket);
    json->comma = true;
}

void nk_json_name(struct nk_json *json, const char *name)
{
    begin_value(json);
    nk_buf_append_u8(json->out, '"');
    nk_buf_append_string(json->out, name);
    nk_buf_append_string(json->out, "\":");
    json->comma = false;
}

void nk_json_number(struct nk_json *json, uint64_t number)
{
    begin_value(json);
    char digits[24];
    struct nk_text text;
    nk_text_init(&text, digits, sizeof digits);
    nk_text_add_u64(&text, number);
    nk_buf_append_string(json->out, digits);
}

void nk_json_signed(struct nk_json *json, int64_t number)
{
    nk_buf_printf(nk_json_raw(json), "%" PRId64, number);
}

void nk_json_decimal(struct nk_json *json, double number)
{
    if (isfinite(number)) {
        nk_buf_printf(nk_json_raw(json), "%.2f", number);
    } else {
        nk_buf_append_string(nk_json_raw(json), "null");
    }
}

void nk_json_bool(struct nk_json *json, bool value)
{
    begin_value(json);
    nk_buf_append_string(json->out, value ? "true" : "false");
}

void nk_json_text(struct nk_json *json, const char *text)
{
    begin_value(json);
    nk_buf_append_u8(json->out, '"');
    for (const char *at = text; *at != '\0'; at++) {
        uint8_t byte = (uint8_t)*at;
        if (byte == '"' || byte == '\\') {
            nk_buf_append_u8(json->out, '\\');
            nk_buf_append_u8(json->out, byte);
        } else if (byte >= 0x20 && byte < 0x7f) {
            nk_buf_append_u8(json->out, byte);
        } else {
            nk_buf_append_string(json->out, "\\ufffd");
        }
    }
    nk_buf_append_u8(json->out, '"');
}

static void append_escape(const struct nk_json *json, uint8_t byte)
{
    static const char letters[] = {
        ['\b'] = 'b', ['\t'] = 't', ['\n'] = 'n',  ['\f'] = 'f',
        ['\r'] = 'r', ['"'] = '"',  ['\\'] = '\\',
    };
    static const char digits[] = "0123456789abcdef";
    if (letters[byte] != 0) {
        const char escape[] = {'\\', letters[byte]};
        nk_buf_append(json->out, nk_bytes_of(escape, sizeof escape));
    } else if (json->defers_escapes) {
        nk_buf_append_u8(json->out, byte);
    } else {
        const char escape[] = {'\\', 'u', '0', '0', digits[byte >> 4], digits[byte & 15]};
        nk_buf_append(json->out, nk_bytes_of(escape, sizeof escape));
    }
}

/* Returns whether DEL or a C1 control character starts at position `i`. JSON allows these
 * characters, but terminals interpret them. */
static bool starts_with_high_control(struct nk_bytes text, size_t i)
{
    return text.data[i] == 0x7f ||
           (text.data[i] == 0xc2 && i + 1 < text.size && text.data[i + 1] <= 0x9f);
}

void nk_json_string(struct nk_json *json, struct nk_bytes text)
{
    begin_value(json);
    nk_buf_append_u8(json->out, '"');
    size_t copied = 0;
    for (size_t i = 0; i < text.size; i++) {
        uint8_t byte = text.data[i];
        if (byte < 0x20 || byte == '"' || byte == '\\') {
            nk_buf_append(json->out, nk_bytes_of(text.data + copied, i - copied));
            append_escape(json, byte);
            copied = i + 1;
        } else if (byte >= 0x7f && !json->defers_escapes && starts_with_high_control(text, i)) {
            nk_buf_append(json->out, nk_bytes_of(text.data + copied, i - copied));
            i += byte != 0x7f;
            nk_buf_printf(json->out, "\\u%04x", text.data[i]);
            copied = i + 1;
        }
    }
    if (copied < text.size) {
        nk_buf_append(json->out, nk_bytes_of(text.data + copied, text.size - copied));
    }
    nk_buf_append_u8(json->out, '"');
}

void nk_json_unchecked_string(struct nk_json *json, const char *text)
{
    if (nk_utf8_valid(nk_bytes_of_string(text))) {
        nk_json_string(json, nk_bytes_of_string(text));
    } else {
        nk_json_text(json, text);
    }
}

struct nk_buf *nk_json_raw(struct nk_json *json)
{
    begin_value(json);
    return json->out;
}
