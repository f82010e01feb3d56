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

/* ---- etcd's mapping ----
 *
 * These functions convert the packed messages of proto/etcd/v3 to and from the JSON of etcd's HTTP
 * interface. That is the standard mapping (https://protobuf.dev/programming-guides/json), with the
 * field names of the .proto file in the output. */

/* Parses any number of consecutive JSON objects, and appends each of them to `out` as a packed
 * message in a protobuf field, so that wire_next can iterate over them. As in etcd, unknown members
 * and null values are ignored. NK_DATA_JSON_ELEMENTS_MAX applies to the whole text.
 *
 * If the text is invalid, returns false and appends the position and the cause to `reason`. `out`
 * may then contain an incomplete message. */
bool nk_etcd_json_read(const ProtobufCMessageDescriptor *type, struct nk_bytes text,
                       struct nk_buf *out, struct nk_text *reason);

/* Encodes a response in chunks, so that neither a decoded message nor its whole text has to be in
 * memory. The fields are private. */
struct nk_etcd_json_writer {
    struct nk_json json;

    /* The objects that are open, outermost first. */
    struct nk_buf objects;

    /* The part of the current bytes value that has not been written. */
    struct nk_bytes value;
};

/* `packed` is borrowed until the writer is deinitialized. It must not have repeated numeric fields,
 * and its strings must be valid UTF-8. Unknown and malformed fields are omitted. */
void nk_etcd_json_writer_init(struct nk_etcd_json_writer *writer,
                              const ProtobufCMessageDescriptor *type, struct nk_bytes packed);
void nk_etcd_json_writer_deinit(struct nk_etcd_json_writer *writer);

/* Appends about 16 KiB of text. Returns true if the text is then complete. */
bool nk_etcd_json_write_chunk(struct nk_etcd_json_writer *writer, struct nk_buf *out);
