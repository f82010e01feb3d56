#pragma once

/* Converts between a complete UserList and its stored form, which is a head and its pages. See
 * common/registry/user_pages.h. This module performs no I/O.
 *
 * A write consists of steps, each of which is a transaction that replaces the head by
 * compare-and-set. The last step stores the new head, and usually all changed pages. If these do
 * not fit, earlier steps store pages beside a copy of the old head. Every step changes the head's
 * version, so no other writer can overwrite those pages without making this write fail. */

#include "common/registry/user_pages.h"
#include "proto/norikv/v1/kv.pb-c.h"

struct user_pager;

/* The facts that the head states about all users, because gateways derive the access of anonymous
 * clients from the head alone. `anonymous` points into the list. */
struct user_restrictions {
    Norikv__V1__User anonymous;
    bool has_had_tenants;
    bool has_had_certificates;
};

/* Creates a pager without a head. `seed` must be unique to this process. */
struct user_pager *user_pager_new(uint64_t seed);

/* Frees the pager and sets *pager to NULL. Freeing NULL is a no-op. */
void user_pager_free(struct user_pager **pager);

/* Discards the stored list and any write. */
void user_pager_clear(struct user_pager *pager);

/* Returns the stored list, which the caller must load before it starts a write. */
struct nk_user_pages *user_pager_stored(struct user_pager *pager);

/* Returns the complete list, which the caller must free with message_free, or NULL if a page is
 * malformed. No page may be missing. */
Norikv__Internal__V1__UserList *user_pager_assemble(const struct user_pager *pager);

/* Starts a write of a complete list, and abandons any earlier write.
 *
 * The pager remembers the addresses of the users and records in each page, and does not encode that
 * page again. Before the next write, the caller may append entries and modify anonymous, but must
 * report any other change with one of the following two functions. */
void user_pager_start_write(struct user_pager *pager, const Norikv__Internal__V1__UserList *list,
                            const struct user_restrictions *restrictions);

/* Reports that a user or a record is modified or removed. */
void user_pager_invalidate_entry(struct user_pager *pager, const void *entry);

/* Reports that any entry may have changed. */
void user_pager_invalidate_all(struct user_pager *pager);

/* Appends the head that the current step stores, which differs from that of any other step. */
void user_pager_append_head(const struct user_pager *pager, struct nk_buf *out);

/* Appends a TxnRequest that consists of `put_head` and the puts of the current step's pages.
 * Returns false, and appends nothing, if the step has no pages. */
bool user_pager_append_txn(const struct user_pager *pager, Norikv__V1__PutRequest *put_head,
                           struct nk_buf *out_request);

/* Records that the current step has succeeded. Returns true if the write is complete. */
bool user_pager_finish_step(struct user_pager *pager);
