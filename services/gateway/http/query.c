#include "services/gateway/http/query.h"

#include "common/base/units.h"
#include "common/data_json/data_json.h"
#include "common/secret/secret.h"

#include "services/gateway/http/percent.h"

/* The maximum number of bytes of invalid input quoted in an error message. */
#define QUOTED_BYTES_MAX ((size_t)32)

static struct nk_bytes split_at(struct nk_bytes text, char separator, struct nk_bytes *out_rest);

bool http_query_next(struct nk_bytes *query, struct http_parameter *out_parameter)
{
    while (query->size > 0) {
        struct nk_bytes part = split_at(*query, '&', query);
        if (part.size > 0) {
            out_parameter->name = split_at(part, '=', &out_parameter->value);
            return true;
        }
    }
    return false;
}

/* Returns the text before the first separator and sets *out_rest to the text after it. If there is
 * no separator, *out_rest is empty. */
static struct nk_bytes split_at(struct nk_bytes text, char separator, struct nk_bytes *out_rest)
{
    const uint8_t *found = text.size > 0 ? memchr(text.data, separator, text.size) : NULL;
    if (found == NULL) {
        *out_rest = nk_bytes_of(text.data + text.size, 0);
        return text;
    }
    size_t size = (size_t)(found - text.data);
    *out_rest = nk_bytes_of(found + 1, text.size - size - 1);
    return nk_bytes_of(text.data, size);
}

void http_quote_input(struct nk_text *reason, const char *before, struct nk_bytes input,
                      const char *after)
{
    nk_text_add(reason, before);
    nk_text_add_escaped(reason, nk_bytes_of(input.data, nk_min_size(input.size, QUOTED_BYTES_MAX)));
    nk_text_add(reason, after);
}

/* Decodes a value into the arena, and terminates it with a NUL that `len` does not include. */
static bool decode_value(struct nk_bytes text, struct nk_arena *arena,
                         ProtobufCBinaryData *out_value)
{
    uint8_t *data = nk_arena_alloc(arena, text.size + 1);
    for (size_t i = 0; i < text.size; i++) {
        data[i] = text.data[i] == '+' ? ' ' : text.data[i];
    }
    size_t size;
    if (!http_percent_decode(nk_bytes_of(data, text.size), data, text.size, &size)) {
        return false;
    }
    data[size] = 0;
    *out_value = (ProtobufCBinaryData){size, data};
    return true;
}

/* Decodes a token in place. */
static bool decode_token(ProtobufCBinaryData text, ProtobufCBinaryData *out_token)
{
    struct nk_buf token = {0};
    bool valid = nk_base64url_decode(nk_bytes_of_binary(text), &token);
    if (token.size > 0) {
        memcpy(text.data, token.data, token.size);
    }
    *out_token = (ProtobufCBinaryData){token.size, text.data};
    nk_buf_deinit(&token);
    return valid;
}

static bool store_value(const struct http_query_field *field, ProtobufCBinaryData value)
{
    struct nk_bytes text = nk_bytes_of_binary(value);
    char *word = (char *)value.data;
    bool is_word = text.size < HTTP_QUERY_WORD_BYTES && strlen(word) == text.size;
    uint64_t number = 0;
    switch (field->type) {
    case HTTP_QUERY_BYTES:
        *(ProtobufCBinaryData *)field->value = value;
        return true;
    case HTTP_QUERY_TOKEN:
        return decode_token(value, field->value);
    case HTTP_QUERY_WORD:
        *(char **)field->value = word;
        return is_word;
    case HTTP_QUERY_BOOL: {
        bool is_true = strcmp(word, "true") == 0 || strcmp(word, "1") == 0;
        *(protobuf_c_boolean *)field->value = is_true;
        return is_word && (is_true || strcmp(word, "false") == 0 || strcmp(word, "0") == 0);
    }
    case HTTP_QUERY_COUNT:
        if (!is_word || !nk_text_parse_u64(text, &number) || number > UINT32_MAX) {
            return false;
        }
        *(uint32_t *)field->value = (uint32_t)number;
        return true;
    case HTTP_QUERY_MILLISECONDS:
        return is_word && nk_text_parse_u64(text, field->value);
    case HTTP_QUERY_SIGNED:
        return is_word && nk_data_json_parse_signed(text, field->value);
    }
    return false;
}

static bool read_field(struct http_query_field *field, struct nk_bytes text, struct nk_arena *arena,
                       struct nk_text *reason)
{
    static const char *const problems[] = {
        [HTTP_QUERY_BYTES] = "\" has a % that is not followed by two hexadecimal digits",
        [HTTP_QUERY_TOKEN] = "\" is not a valid token",
        [HTTP_QUERY_WORD] = "\" is unknown",
        [HTTP_QUERY_BOOL] = "\" is neither true nor false",
        [HTTP_QUERY_COUNT] = "\" is not an unsigned 32-bit integer",
        [HTTP_QUERY_MILLISECONDS] = "\" is not a number of milliseconds",
        [HTTP_QUERY_SIGNED] = "\" is not a signed 64-bit integer",
    };
    if (field->is_present) {
        nk_text_printf(reason, "query parameter \"%s\" is repeated", field->name);
        return false;
    }
    field->is_present = true;
    ProtobufCBinaryData value;
    if (!decode_value(text, arena, &value) || !store_value(field, value)) {
        nk_text_add(reason, field->name);
        http_quote_input(reason, " \"", text, problems[field->type]);
        return false;
    }
    return true;
}

bool http_query_read(struct nk_bytes query, struct http_query_field *fields, size_t field_count,
                     struct nk_arena *arena, struct nk_text *reason)
{
    struct http_parameter parameter;
    while (http_query_next(&query, &parameter)) {
        size_t i = 0;
        while (i < field_count &&
               !nk_bytes_equal(parameter.name, nk_bytes_of_string(fields[i].name))) {
            i++;
        }
        if (i == field_count) {
            http_quote_input(reason, "query parameter \"", parameter.name,
                             "\" is unknown for this method");
            for (i = 0; i < field_count; i++) {
                nk_text_printf(reason, "%s%s", i == 0 ? "; valid parameters: " : ", ",
                               fields[i].name);
            }
            return false;
        }
        if (!read_field(&fields[i], parameter.value, arena, reason)) {
            return false;
        }
    }
    return true;
}
