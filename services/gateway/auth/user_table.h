#pragma once

/* Finds users by their credentials and keyspaces by their names, in constant time. The table is
 * built from the pages of the user list (common/registry/user_pages.h), and an update decodes only
 * the head and the new pages. This module performs no I/O.
 *
 * One thread updates the table, and any thread may search it. */

#include "common/registry/user_pages.h"
#include "common/tls/tls.h"
#include "services/gateway/auth/users.h"

struct gateway_user_table;

/* The source of the permissions of the anonymous user. */
enum gateway_anonymous_access {
    /* The permissions are those of nk_user_list_anonymous. */
    GATEWAY_ANONYMOUS_LISTED,

    /* The user has no permissions, because auth.required is set. */
    GATEWAY_ANONYMOUS_DENIED,

    /* The user is an administrator with the keyspace of its entry, because the gateway has no
     * cluster secret. */
    GATEWAY_ANONYMOUS_ADMIN,
};

/* A user that has been found. It remains valid across updates until it is released. */
struct gateway_user_ref {
    /* NULL if the caller has no user. */
    const struct gateway_user *user;

    /* The record of gateway_user_keyspace(user), unless `is_orphaned` is set. */
    struct gateway_keyspace keyspace;

    /* Set if the user's keyspace has no record or has been replaced by one of the same name, or if
     * the user is unconfirmed. */
    bool is_orphaned;

    struct gateway_user_page *page;
};

/* Creates a table without users, not even the anonymous user. */
struct gateway_user_table *gateway_user_table_new(enum gateway_anonymous_access access);
void gateway_user_table_free(struct gateway_user_table **table);

/* Makes every update pass the stored issuers to `trust`, which must outlive the table. The table
 * must not have any users yet. */
void gateway_user_table_set_trust(struct gateway_user_table *table, struct nk_trust *trust);

/* The numbers of users that wait for an administrator. */
struct gateway_pending_users {
    /* Certificate users that have no issuer. */
    size_t unbound;

    /* See nk_user_list_is_unconfirmed. */
    size_t unconfirmed;
};

/* Must be called on the thread that updates the table. */
struct gateway_pending_users
gateway_user_table_count_pending(const struct gateway_user_table *table);

/* Makes the table equal to a list of which no page is missing. Only the pages that the table lacks
 * need to have their contents. Invalid users are skipped.
 *
 * Sets *out_only_added if the update has only added users and records, so that every caller that
 * had access still has the same access. Returns NK_INVALID, and changes nothing, if a page is
 * malformed. */
enum nk_err gateway_user_table_update(struct gateway_user_table *table,
                                      const struct nk_user_pages *list, bool *out_only_added);

/* Finds the user that has the caller's token, or no user if the token is unknown. Without a token,
 * finds the user that has the certificate's common name and issuer. A certificate without a user
 * yields no user if the list has had a certificate user. Other callers are the anonymous user. The
 * caller must check `expires_ms`, and release the result. Thread-safe. */
struct gateway_user_ref gateway_user_table_find(struct gateway_user_table *table,
                                                const struct gateway_caller *caller);

/* Releases and clears a reference, which may be empty. Thread-safe. */
void gateway_user_ref_release(struct gateway_user_ref *ref);

/* Finds the record of a keyspace. The default keyspace is always found. If the list has no records
 * yet, a keyspace is found if a user names it, with the ID 0 and the smallest quota of its users.
 * Thread-safe. */
bool gateway_user_table_find_keyspace(struct gateway_user_table *table, const char *name,
                                      struct gateway_keyspace *out_keyspace);

/* These functions return whether the list has records, and call `visit` for each keyspace that
 * gateway_user_table_find_keyspace finds in the list. They must be called on the thread that
 * updates the table. */
bool gateway_user_table_has_records(const struct gateway_user_table *table);
void gateway_user_table_visit_keyspaces(const struct gateway_user_table *table,
                                        void (*visit)(void *ctx, const char *name,
                                                      const struct gateway_keyspace *keyspace),
                                        void *ctx);

/* The numbers of users whose current token needs to be rotated. */
struct gateway_token_counts {
    /* The token is in the last quarter of its lifetime, and expires within 14 days. */
    size_t expiring;
    size_t expired;
};

/* Must be called on the thread that updates the table. */
struct gateway_token_counts gateway_user_table_count_tokens(const struct gateway_user_table *table,
                                                            uint64_t now_ms);
