#pragma once

/* The parts that the native mapping and etcd's mapping share. */

#include <jansson.h>

#include "common/data_json/data_json.h"
#include "proto/etcd/v3/rpc.pb-c.h"

/* The position of a value, such as ops[3].put.key. The position of the document itself is NULL. */
struct position {
    const struct position *parent;

    /* The member name, or NULL for an array element. */
    const char *name;
    size_t index;
};

struct reader {
    struct nk_arena *arena;
    struct nk_text *reason;
};

/* Converts a JSON number, such as 30, 30.0 or 3e1, to an integer. Returns false if the value has
 * another type, has a fraction, or may have been rounded by the parser. */
bool nk_data_json_integer_of(const json_t *value, int64_t *out_number);

/* These functions return false or NULL after they have appended the cause to the reason. */
bool nk_data_json_reject(const struct reader *reader, const struct position *position,
                         const char *problem);
bool nk_data_json_read_signed(const struct reader *reader, const struct position *position,
                              const json_t *value, int64_t *out_number);
bool nk_data_json_read_unsigned(const struct reader *reader, const struct position *position,
                                const json_t *value, uint64_t *out_number);

/* Checks that the text has at most NK_DATA_JSON_ELEMENTS_MAX values and names. */
bool nk_data_json_check_size(struct nk_bytes text, struct nk_text *reason);

/* Parses a text whose size has been checked. If `out_size` is not NULL, parsing stops after the
 * first document, whose size is stored there. The caller owns the result. */
json_t *nk_data_json_load(struct nk_bytes text, struct nk_text *reason, size_t *out_size);

/* Writes the name of an enum value, or the number if it has no name. */
void nk_data_json_write_enum(struct nk_json *json, const ProtobufCEnumDescriptor *type, int number);

/* Returns the contents of a string, or no bytes if the value has another type. */
static inline struct nk_bytes string_of(const json_t *value)
{
    return nk_bytes_of(json_string_value(value), json_string_length(value));
}

static inline bool is_string_without_nul(const json_t *value)
{
    return json_is_string(value) && strlen(json_string_value(value)) == json_string_length(value);
}

/* Returns the type of a field that contains a message, or NULL. This includes the nested
 * transactions, which rpc.proto declares as bytes. */
static inline const ProtobufCMessageDescriptor *
etcd_message_type_of(const ProtobufCFieldDescriptor *field)
{
    if (field->type == PROTOBUF_C_TYPE_MESSAGE) {
        return field->descriptor;
    }
    if (strcmp(field->name, "request_txn") == 0) {
        return &etcdserverpb__txn_request__descriptor;
    }
    return strcmp(field->name, "response_txn") == 0 ? &etcdserverpb__txn_response__descriptor
                                                    : NULL;
}
