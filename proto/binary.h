#pragma once

/* Converts between struct nk_bytes and the `bytes` fields of protobuf-c without copying. */

#include <protobuf-c/protobuf-c.h>

#include "common/base/bytes.h"

static inline struct nk_bytes nk_bytes_of_binary(ProtobufCBinaryData binary)
{
    return nk_bytes_of(binary.data, binary.len);
}

/* The result is not const only because protobuf-c has no constant fields. The caller must not
 * modify or free its data. */
static inline ProtobufCBinaryData nk_binary_of(struct nk_bytes bytes)
{
    return (ProtobufCBinaryData){.len = bytes.size, .data = (uint8_t *)(uintptr_t)bytes.data};
}
