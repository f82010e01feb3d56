#pragma once

/* Protobuf messages whose parts are from malloc, so that they can be changed.  Any thread. */

#include <stdbool.h>

#include <protobuf-c/protobuf-c.h>

void *message_copy(const ProtobufCMessage *message);
void message_free(void *message); /* NULL is a no-op */
void message_set_text(char **field, const char *text);
bool message_equal(const ProtobufCMessage *a, const ProtobufCMessage *b);

/* For a repeated field of messages. */
void message_append(void *field, size_t *count, void *message);
void message_remove(void *field, size_t *count, size_t at); /* and frees it */
