#pragma once

/* A template describes the requests of a flow. It is a tree that results from making one choice for
 * each field of a message's descriptor, so a new field needs no code. The name of a choice is the
 * path of its field, such as "success.ignore_value".
 *
 * The choice for a message field is the number of its elements, and the choice "case" selects the
 * member of a oneof. A repeated field has a second group of elements, such as "success2", so that
 * one request can mix two kinds of operations. */

#include "common/base/arena.h"
#include "tests/hostile/choices.h"
#include "tests/hostile/methods.h"

/* What a field refers to, which follows from its name or else from its type. */
enum meaning {
    MEANING_MESSAGE,
    MEANING_NUMBER,
    MEANING_TEXT,
    MEANING_KEY,
    MEANING_RANGE_END,
    MEANING_PREFIX,
    MEANING_VALUE,
    MEANING_LEASE,
    /* The choice is the number of revisions by which the field is behind the keyspace. */
    MEANING_REVISION,
    MEANING_ID,
    MEANING_RETRY_WINDOW,
    MEANING_LEARNED,
};

struct template_field {
    const ProtobufCFieldDescriptor *descriptor;
    enum meaning meaning;

    /* The chosen value, and its number, which is an enum learned_field for MEANING_LEARNED. */
    struct nk_bytes word;
    uint64_t number;

    /* Set for the revision of a Compact request. */
    bool is_compaction;

    /* For MEANING_MESSAGE, the fields of each element, and the number of additional transactions
     * that enclose it. */
    struct template_field *children;
    uint64_t depth;

    struct template_field *next;
};

/* Returns the first field of a new template, or NULL if the message is to be empty. The names of
 * the choices start with `path`. */
struct template_field *template_new(const ProtobufCMessageDescriptor *type, const char *path,
                                    struct choices *choices, struct nk_arena *arena);
