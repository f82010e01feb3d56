#pragma once

/* Reads the YAML file of "norikvctl apply", together with the tokens and issuers that it names.
 * This module makes every check that does not need the cluster. */

#include "common/base/arena.h"
#include "common/base/text.h"
#include "proto/norikv/v1/admin.pb-c.h"

struct described_keyspace {
    /* The request that creates or changes the keyspace. */
    Norikv__V1__KeyspaceSettings settings;
    size_t line;
};

struct described_user {
    /* The request that adds the user. Its issuers also have their output fields. */
    Norikv__V1__User user;

    /* Set if the file has `read` or `write` for the user. */
    bool names_prefixes;
    size_t line;
};

/* Everything is allocated in the arena. */
struct description {
    const char *path;
    struct nk_arena arena;
    struct described_keyspace *keyspaces;
    size_t keyspace_count;
    struct described_user *users;
    size_t user_count;
};

/* Reads the file at `path`, which is borrowed, or standard input if that is "-".
 * On failure, appends a message with the path and the
 * line to `reason`. The caller must call description_deinit in either case. */
bool description_read(struct description *description, const char *path, struct nk_text *reason);
void description_deinit(struct description *description);

/* Appends "PATH:LINE: " and a message to `reason`. Always returns false. */
[[gnu::format(printf, 4, 5)]] bool description_reject(const struct description *description,
                                                      size_t line, struct nk_text *reason,
                                                      const char *format, ...);
