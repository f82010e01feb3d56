#include "services/gateway/request/range.h"

#include "proto/wire.h"

/* The field numbers of norikv.v1.KeyRange. */
enum range_field { RANGE_PREFIX = 1, RANGE_START, RANGE_END, RANGE_FIELD_END };

static const struct {
    const char *name;
    size_t bytes_max;
} range_fields[RANGE_FIELD_END] = {
    [RANGE_PREFIX] = {"prefix", NK_KEY_BYTES_MAX},
    [RANGE_START] = {"start", NK_KEY_BYTES_MAX + 1},
    [RANGE_END] = {"end", NK_KEY_BYTES_MAX + 1},
};

static bool read_range(struct nk_bytes message, struct nk_bytes out_values[RANGE_FIELD_END])
{
    size_t position = 0;
    struct wire_field field;
    enum nk_err err;
    while ((err = wire_next(message, &position, &field)) == NK_OK) {
        if (field.number < RANGE_FIELD_END) {
            if (field.type != WIRE_BYTES) {
                return false;
            }
            out_values[field.number] = field.bytes;
        }
    }
    return err == NK_NOT_FOUND;
}

enum nk_err gateway_validate_range(struct nk_bytes message, struct nk_key_bound *storage,
                                   struct nk_key_range *out_range, struct nk_text *text)
{
    struct nk_bytes values[RANGE_FIELD_END] = {{0}};
    if (!read_range(message, values)) {
        nk_text_add(text, "range is not a valid KeyRange message");
        return NK_INVALID;
    }
    for (size_t i = RANGE_PREFIX; i < RANGE_FIELD_END; i++) {
        if (values[i].size > range_fields[i].bytes_max) {
            nk_text_printf(text, "%s has %zu bytes; the limit is %zu", range_fields[i].name,
                           values[i].size, range_fields[i].bytes_max);
            return NK_TOO_LARGE;
        }
    }
    struct nk_key_range bounds = {values[RANGE_START], values[RANGE_END]};
    *out_range =
        nk_key_range_intersect(nk_key_range_of_prefix(values[RANGE_PREFIX], storage), bounds);
    return NK_OK;
}
