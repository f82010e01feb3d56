#pragma once

/* Converts the messages of proto/norikv/v1/kv.proto to and from JSON. The gateway's HTTP frontend
 * and norikvctl share this mapping, which README.md specifies. All functions are thread-safe. */

#include "common/base/arena.h"
#include "common/base/text.h"
#include "common/service/json.h"
#include "proto/binary.h"
#include "proto/norikv/v1/kv.pb-c.h"

/* Options for writing, which may be combined. */
enum nk_data_json_flag {
    /* Omits the value of each KeyValue, so that it cannot be mistaken for an empty value. */
    NK_DATA_JSON_KEYS_ONLY = 1 << 0,

    /* Writes versions as "TERM.INDEX", the form that norikvctl prints and accepts in options. */
    NK_DATA_JSON_VERSION_TEXT = 1 << 1,
};

/* Writes a message as an object. */
void nk_data_json_write(struct nk_json *json, const ProtobufCMessage *message, unsigned flags);

/* Writes the fields of a message as members of the object that is currently open. */
void nk_data_json_write_fields(struct nk_json *json, const ProtobufCMessage *message,
                               unsigned flags);

/* Writes a string value that contains `bytes` in base64. */
void nk_data_json_write_base64(struct nk_json *json, struct nk_bytes bytes);

/* Returns the remaining lifetime that is stored in `meta`, or 0 if the key never expires. */
uint64_t nk_data_json_ttl_ms(const Norikv__V1__GetResponse *response);

/* The largest number of JSON values and member names in a document. The largest valid batch has
 * about 17,000. */
#define NK_DATA_JSON_ELEMENTS_MAX ((size_t)32768)

/* Parses a JSON object as a BatchRequest, TxnRequest or KeyValue, or as one of their parts. The
 * `data` of a bytes field is NULL only if the field was absent.
 *
 * The message is allocated from `arena`, which must not have a limit. It occupies at most the size
 * of `text` plus 128 bytes per element. If the text is invalid, returns NULL and appends the
 * position and the cause to `reason`. The sizes of keys and values are not checked. */
ProtobufCMessage *nk_data_json_read(const ProtobufCMessageDescriptor *type, struct nk_bytes text,
                                    struct nk_arena *arena, struct nk_text *reason);

/* Parses a decimal integer that may start with '-'. Returns false if the text is malformed or the
 * number does not fit. */
bool nk_data_json_parse_signed(struct nk_bytes text, int64_t *out_number);
