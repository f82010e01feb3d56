#pragma once

/* Provides the descriptors of the gateway's services. One serialized
 * google.protobuf.FileDescriptorProto per .proto file is embedded at build time (see
 * descriptors.S). All returned bytes are static, and all functions are thread-safe. */

#include "common/base/bytes.h"

/* Field numbers from google/protobuf/descriptor.proto. */
enum {
    DESCRIPTOR_FILE_DEPENDENCY = 3,
    DESCRIPTOR_FILE_SERVICE = 6,
    /* The name has this field number in every named descriptor. */
    DESCRIPTOR_NAME = 1,
};

struct descriptor_file {
    /* The serialized FileDescriptorProto. */
    struct nk_bytes bytes;
    struct nk_bytes name;
    struct nk_bytes package;
};

/* Reads the next file. Initialize *position to 0. Returns false after the last file. */
bool descriptors_next(size_t *position, struct descriptor_file *out_file);

bool descriptors_find(struct nk_bytes name, struct descriptor_file *out_file);

/* Returns whether the file declares a message, field, enum, enum value, service or method with the
 * given fully qualified name, such as "norikv.v1.Kv.Put". */
bool descriptor_declares(const struct descriptor_file *file, struct nk_bytes symbol);

/* Reads the next length-delimited field with the given number from a serialized message. Initialize
 * *position to 0. Returns false if there are no more such fields. */
bool descriptor_next_field(struct nk_bytes message, uint32_t number, size_t *position,
                           struct nk_bytes *out_field);
