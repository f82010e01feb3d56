#pragma once

/* The memory in which a message with keys and values is built. */

#include "messages.h"
#include "view.h"

struct keyspace_output {
    struct nk_arena arena;

    /* The size of the items so far, and its limit. */
    size_t bytes;
    size_t bytes_max;

    /* Set if the first item may exceed the limit, which guarantees progress. */
    bool admits_first;

    /* The elements of the repeated field that is being built. */
    struct nk_buf list;
};

/* Initializes an output for items of up to `bytes_max` in total. */
void keyspace_output_init(struct keyspace_output *output, size_t bytes_max, bool admits_first);
void keyspace_output_deinit(struct keyspace_output *output);

/* Accounts for an item of `bytes`. Returns false, with no effect, if the item does not fit. */
bool keyspace_output_admit(struct keyspace_output *output, size_t bytes);

/* Allocates a message of the given type with default values. */
void *keyspace_output_new(struct keyspace_output *output, const ProtobufCMessageDescriptor *type);

/* These functions copy their arguments into the output. */
ProtobufCBinaryData keyspace_output_bytes(struct keyspace_output *output, struct nk_bytes bytes);
position_message *keyspace_output_position(struct keyspace_output *output,
                                           struct keyspace_position position);
Mvccpb__KeyValue *keyspace_output_kv(struct keyspace_output *output,
                                     const struct keyspace_view *view, struct nk_bytes key,
                                     const struct keyspace_head *head, struct nk_bytes value);

/* Packs a KeyValue, and appends it to output->list as a ProtobufCBinaryData. */
void keyspace_output_append_packed_kv(struct keyspace_output *output,
                                      const struct keyspace_view *view, struct nk_bytes key,
                                      const struct keyspace_head *head, struct nk_bytes value);

/* Appends a message to output->list. */
void keyspace_output_append(struct keyspace_output *output, const void *message);

/* Empties output->list, and returns its elements of `size` bytes as an array. */
void *keyspace_output_take_list(struct keyspace_output *output, size_t size, size_t *out_count);
