#pragma once

/* Reads a user list that is stored in several keys of the system shard. This module performs no
 * I/O. The gateways and the admin processes send its requests, and pass the responses back.
 *
 * The value of NK_USERS_KEY is the *head*, which is a UserList. It holds the flags, the entry for
 * anonymous and the most recently added users and records. It also names the *pages* that hold the
 * others. A short list has no pages, and then has the format of version 0.12.0.
 *
 * A page is stored in a numbered *slot*, and starts with a random *stamp* that identifies its
 * contents. A writer never modifies a page of the current head. It stores new pages in unused slots
 * and then replaces the head, so every change is atomic. A reader fetches only the pages whose
 * stamps are new to it. If a slot has another stamp than the head names, the slot has been reused,
 * and the reader must read the head again. */

#include "common/base/buf.h"
#include "common/base/err.h"
#include "common/base/map.h"
#include "common/base/units.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"

/* The size of the pages that one transaction reads or writes, unless a single page is larger. */
constexpr size_t NK_USER_PAGES_BATCH_BYTES = 512 * NK_KIB;

constexpr size_t NK_USER_PAGE_KEY_SIZE = sizeof "{users}4294967295";

struct nk_user_pages {
    /* NULL until a head has been set. */
    Norikv__Internal__V1__UserList *head;

    /* Maps the stamp of each page of the head that has been fetched to a struct nk_buf. */
    struct nk_map fetched;
};

void nk_user_pages_init(struct nk_user_pages *pages);
void nk_user_pages_deinit(struct nk_user_pages *pages);

/* Replaces the head, and discards the pages that the new head does not name. Returns NK_INVALID,
 * and changes nothing, if `head` is malformed. */
enum nk_err nk_user_pages_set_head(struct nk_user_pages *pages, struct nk_bytes head);

/* Returns whether all pages of the head have been fetched. */
bool nk_user_pages_is_complete(const struct nk_user_pages *pages);

/* Appends a request for SHARD_OP_TXN_READ that fetches some of the missing pages. Returns false if
 * no page is missing. `consistency` is the field of GetRequest. */
bool nk_user_pages_request(const struct nk_user_pages *pages, const char *consistency,
                           struct nk_buf *out_request);

/* Stores the pages in the response to the last request. Returns NK_CONFLICT if the head must be
 * read again, or NK_INVALID if the response is malformed. */
enum nk_err nk_user_pages_receive(struct nk_user_pages *pages, struct nk_bytes response);

/* Stores a copy of a page that the caller has written, and that the head names. */
void nk_user_pages_add(struct nk_user_pages *pages, uint64_t stamp, struct nk_bytes entries);

/* Returns the encoded UserList of a page without its stamp, or an empty string if the page has not
 * been fetched or has been freed. */
struct nk_bytes nk_user_pages_entries(const struct nk_user_pages *pages, uint64_t stamp);

/* Frees the contents of the pages, for a caller that has stored them in another form. The pages
 * are not fetched again while the head names them. */
void nk_user_pages_free_entries(struct nk_user_pages *pages);

/* Returns the key of a slot, which points into `storage`. Its hash tag allows a transaction to
 * combine it with the head. */
struct nk_bytes nk_user_page_key(uint32_t slot, char storage[static NK_USER_PAGE_KEY_SIZE]);

/* Appends the encoded field UserList.stamp. */
void nk_user_page_append_stamp(struct nk_buf *out, uint64_t stamp);
