#pragma once

/* Helpers for mutable protobuf messages, all of whose parts are allocated with malloc. The
 * functions may be called on any thread. */

#include <protobuf-c/protobuf-c.h>

void *message_copy(const ProtobufCMessage *message);

/* Frees a message. Freeing NULL is a no-op. */
void message_free(void *message);
void message_set_text(char **field, const char *text);
bool message_equal(const ProtobufCMessage *a, const ProtobufCMessage *b);

/* Removes the unknown fields of a message and of the messages that it contains. */
void message_drop_unknown_fields(ProtobufCMessage *message);

/* Appends to a repeated message field and takes ownership of `message`. `field` is the address of
 * the field. */
void message_append(void *field, size_t *count, void *message);

/* Removes and frees the element at index `at` of a repeated message field. */
void message_remove(void *field, size_t *count, size_t at);
