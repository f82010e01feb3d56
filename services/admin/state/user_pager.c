#include "services/admin/state/user_pager.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "common/base/limits.h"
#include "common/base/prng.h"
#include "common/registry/users.h"
#include "proto/binary.h"
#include "proto/frame.h"

/* A page ends with the entry at which it reaches the maximum size, or earlier with an entry that is
 * selected by the hash of its name. The boundaries thus depend on the nearby entries only, and a
 * change rarely affects more than two pages. This is content-defined chunking; see Muthitacharoen,
 * Chen and Mazieres, "A low-bandwidth network file system", 2001. */
constexpr size_t PAGE_BYTES_MIN = 4 * NK_KIB;
constexpr size_t PAGE_BYTES_MEAN = 16 * NK_KIB;
constexpr size_t PAGE_BYTES_MAX = 48 * NK_KIB;

/* A page is found by its first bytes, which include the name in its first entry. */
constexpr size_t PAGE_PREFIX_BYTES = 2 * NK_USER_NAME_BYTES_MAX;

/* The slots that are unused even after a write that replaces all pages. A reader must start again
 * only if at least about this many pages are written while it reads. */
constexpr size_t SPARE_SLOTS = 64;

typedef Norikv__Internal__V1__UserList user_list;
typedef Norikv__Internal__V1__UserPage page_link;

/* The users or records of a page, none of which has changed since the page was encoded. */
struct span {
    page_link link;
    void **members;
    size_t member_count;

    /* The number of positions in the list, which includes any entry for anonymous in between. */
    size_t length;
};

struct new_page {
    /* The index in `links`. */
    size_t index;

    /* Valid only until the page has a slot. */
    struct span *span;
    struct nk_buf entries;
};

struct write {
    struct nk_buf head;
    page_link *links;
    size_t link_count;
    size_t link_capacity;
    struct new_page *pages;
    size_t page_count;
    size_t page_capacity;

    /* The current step stores pages[step_start] up to pages[step_end - 1]. */
    size_t step_start;
    size_t step_end;
};

struct user_pager {
    struct nk_user_pages stored;
    struct nk_prng prng;

    /* Slots are used in rotation, so that a replaced page remains readable for a while. */
    uint32_t next_slot;
    struct write write;

    /* Maps the address of each member of a span to that span. */
    struct nk_map spans;
};

static struct span *find_span(const struct user_pager *pager, const void *entry)
{
    return nk_map_get(&pager->spans, nk_bytes_of(&entry, sizeof entry));
}

void user_pager_invalidate_entry(struct user_pager *pager, const void *entry)
{
    struct span *span = find_span(pager, entry);
    if (span != NULL) {
        for (size_t i = 0; i < span->member_count; i++) {
            (void)nk_map_remove(&pager->spans, nk_bytes_of(&span->members[i], sizeof(void *)));
        }
        nk_free(span->members);
        nk_free(span);
    }
}

void user_pager_invalidate_all(struct user_pager *pager)
{
    struct nk_map_entry *entry;
    for (size_t at = 0; (entry = nk_map_next(&pager->spans, &at)) != NULL;) {
        struct span *span = entry->value;
        if (--span->member_count == 0) {
            nk_free(span->members);
            nk_free(span);
        }
    }
    nk_map_deinit(&pager->spans);
    nk_map_init(&pager->spans);
}

static void clear_write(struct write *write)
{
    for (size_t i = 0; i < write->page_count; i++) {
        nk_buf_deinit(&write->pages[i].entries);
    }
    nk_free(write->pages);
    nk_free(write->links);
    nk_buf_deinit(&write->head);
    *write = (struct write){0};
}

struct user_pager *user_pager_new(uint64_t seed)
{
    struct user_pager *pager = nk_alloc_zero(1, sizeof *pager);
    nk_user_pages_init(&pager->stored);
    nk_prng_init(&pager->prng, seed);
    nk_map_init(&pager->spans);
    return pager;
}

void user_pager_free(struct user_pager **pager)
{
    if (*pager != NULL) {
        clear_write(&(*pager)->write);
        user_pager_invalidate_all(*pager);
        nk_map_deinit(&(*pager)->spans);
        nk_user_pages_deinit(&(*pager)->stored);
        nk_free(*pager);
        *pager = NULL;
    }
}

void user_pager_clear(struct user_pager *pager)
{
    clear_write(&pager->write);
    user_pager_invalidate_all(pager);
    nk_user_pages_deinit(&pager->stored);
    nk_user_pages_init(&pager->stored);
}

struct nk_user_pages *user_pager_stored(struct user_pager *pager)
{
    return &pager->stored;
}

user_list *user_pager_assemble(const struct user_pager *pager)
{
    user_list head = *pager->stored.head;
    struct nk_buf packed = {0};
    for (size_t i = 0; i < head.n_pages; i++) {
        nk_buf_append(&packed, nk_user_pages_entries(&pager->stored, head.pages[i]->stamp));
    }
    head.n_pages = 0;
    head.stamp = 0;
    nk_pack(&head.base, &packed);
    user_list *list = norikv__internal__v1__user_list__unpack(NULL, packed.size, packed.data);
    nk_buf_deinit(&packed);
    return list;
}

/* ---- Division into pages ---- */

struct divider {
    struct user_pager *pager;

    /* The links of the stored pages that have not been reused, indexed by prefix_of. The map is
     * filled only if no span is known. */
    struct nk_map reusable;

    /* The entries since the end of the last page, in encoded form and by address, and the position
     * of the first one in the list. */
    struct nk_buf entries;
    void **members;
    size_t member_count;
    size_t member_capacity;
    size_t start;
};

static struct nk_bytes prefix_of(struct nk_bytes entries)
{
    return nk_bytes_of(entries.data, nk_min_size(entries.size, PAGE_PREFIX_BYTES));
}

static uint64_t new_stamp(struct user_pager *pager)
{
    return nk_prng_between(&pager->prng, 1, UINT64_MAX);
}

static void append_link(struct write *write, const page_link *link)
{
    write->links =
        nk_grow(write->links, write->link_count, &write->link_capacity, sizeof *write->links);
    write->links[write->link_count++] = *link;
}

/* Ends the current page at `position`. Links to the stored page that has the same entries, or else
 * to a new page without a slot. */
static void end_page(struct divider *divider, size_t position, bool has_users)
{
    struct user_pager *pager = divider->pager;
    struct write *write = &pager->write;
    struct nk_bytes entries = nk_buf_bytes(&divider->entries);
    NK_ASSERT(divider->member_count > 0);
    struct span *span = nk_alloc(sizeof *span);
    *span = (struct span){.link = NORIKV__INTERNAL__V1__USER_PAGE__INIT,
                          .members = divider->members,
                          .member_count = divider->member_count,
                          .length = position + 1 - divider->start};
    divider->members = NULL;
    divider->member_count = divider->member_capacity = 0;
    for (size_t i = 0; i < span->member_count; i++) {
        (void)nk_map_put(&pager->spans, nk_bytes_of(&span->members[i], sizeof(void *)), span);
    }
    span->link.size_bytes = (uint32_t)entries.size;
    span->link.has_users = has_users;
    const page_link *stored = nk_map_remove(&divider->reusable, prefix_of(entries));
    if (stored != NULL &&
        nk_bytes_equal(entries, nk_user_pages_entries(&pager->stored, stored->stamp))) {
        span->link.slot = stored->slot;
        span->link.stamp = stored->stamp;
        nk_buf_clear(&divider->entries);
    } else {
        span->link.stamp = new_stamp(pager);
        write->pages =
            nk_grow(write->pages, write->page_count, &write->page_capacity, sizeof *write->pages);
        write->pages[write->page_count++] =
            (struct new_page){write->link_count, span, divider->entries};
        divider->entries = (struct nk_buf){0};
    }
    append_link(write, &span->link);
}

/* Adds the user or record `member` to the current page, or links to the unchanged page that starts
 * with it. `entry` is a list that has only this member. Returns the next position in the list. */
static size_t add_entry(struct divider *divider, size_t position, void *member,
                        const user_list *entry, const char *name)
{
    const struct span *span = find_span(divider->pager, member);
    if (span != NULL && span->members[0] == member && divider->member_count == 0) {
        append_link(&divider->pager->write, &span->link);
        return position + span->length;
    }
    user_pager_invalidate_entry(divider->pager, member);
    divider->start = divider->member_count == 0 ? position : divider->start;
    divider->members = nk_grow(divider->members, divider->member_count, &divider->member_capacity,
                               sizeof *divider->members);
    divider->members[divider->member_count++] = member;
    size_t start = divider->entries.size;
    nk_pack(&entry->base, &divider->entries);
    size_t end = divider->entries.size;
    uint64_t hash = nk_xxh64(nk_bytes_of_string(name), 0);
    bool is_selected = hash % (PAGE_BYTES_MEAN - PAGE_BYTES_MIN) < end - start;
    if (end >= (is_selected ? PAGE_BYTES_MIN : PAGE_BYTES_MAX)) {
        end_page(divider, position, entry->n_users > 0);
    }
    return position + 1;
}

/* Puts the users other than anonymous into pages. Gives `head` a new array that has `anonymous` and
 * the remaining users. */
static void divide_users(struct divider *divider, const user_list *list,
                         Norikv__V1__User *anonymous, user_list *head)
{
    user_list entry = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    entry.n_users = 1;
    for (size_t i = 0; i < list->n_users;) {
        entry.users = &list->users[i];
        i = strcmp(list->users[i]->name, NK_USER_ANONYMOUS) != 0
                ? add_entry(divider, i, list->users[i], &entry, list->users[i]->name)
                : i + 1;
    }
    head->users = nk_alloc((divider->member_count + 1) * sizeof *head->users);
    head->users[0] = anonymous;
    head->n_users = list->n_users > 0 ? 1 : 0;
    for (size_t i = 0; i < divider->member_count; i++) {
        head->users[head->n_users++] = divider->members[i];
    }
    divider->member_count = 0;
    nk_buf_clear(&divider->entries);
}

/* Puts the records into pages, and leaves the remaining ones in `head`. */
static void divide_records(struct divider *divider, const user_list *list, user_list *head)
{
    user_list entry = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    entry.n_keyspaces = 1;
    for (size_t i = 0; i < list->n_keyspaces;) {
        entry.keyspaces = &list->keyspaces[i];
        i = add_entry(divider, i, list->keyspaces[i], &entry, list->keyspaces[i]->name);
    }
    head->n_keyspaces = divider->member_count;
    head->keyspaces = head->n_keyspaces > 0 ? &list->keyspaces[divider->start] : NULL;
}

/* Gives each new page a slot that the stored head does not name. */
static void assign_slots(struct user_pager *pager)
{
    const user_list *head = pager->stored.head;
    struct write *write = &pager->write;
    size_t slot_count = head->n_pages + write->link_count + SPARE_SLOTS;
    bool *is_used = nk_alloc_zero(slot_count, sizeof *is_used);
    for (size_t i = 0; i < head->n_pages; i++) {
        if (head->pages[i]->slot < slot_count) {
            is_used[head->pages[i]->slot] = true;
        }
    }
    for (size_t i = 0; i < write->page_count; i++) {
        uint32_t slot;
        do {
            slot = (uint32_t)(pager->next_slot % slot_count);
            pager->next_slot = slot + 1;
        } while (is_used[slot]);
        is_used[slot] = true;
        write->links[write->pages[i].index].slot = write->pages[i].span->link.slot = slot;
    }
    nk_free(is_used);
}

/* Encodes the head of a list, and collects the pages that are not stored yet. */
static void divide_list(struct user_pager *pager, const user_list *list,
                        struct user_restrictions restrictions)
{
    struct divider divider = {.pager = pager};
    nk_map_init(&divider.reusable);
    for (size_t i = 0; i < pager->stored.head->n_pages && pager->spans.count == 0; i++) {
        page_link *link = pager->stored.head->pages[i];
        (void)nk_map_put(&divider.reusable,
                         prefix_of(nk_user_pages_entries(&pager->stored, link->stamp)), link);
    }

    user_list head = *list;
    head.has_had_tenants = restrictions.has_had_tenants;
    head.has_had_certificates = restrictions.has_had_certificates;
    divide_users(&divider, list, &restrictions.anonymous, &head);
    divide_records(&divider, list, &head);
    assign_slots(pager);

    struct write *write = &pager->write;
    head.pages = nk_alloc((write->link_count + 1) * sizeof *head.pages);
    for (head.n_pages = 0; head.n_pages < write->link_count; head.n_pages++) {
        head.pages[head.n_pages] = &write->links[head.n_pages];
    }
    nk_pack(head.n_pages > 0 ? &head.base : &list->base, &write->head);
    nk_free(head.pages);
    nk_free(head.users);
    nk_free(divider.members);
    nk_buf_deinit(&divider.entries);
    nk_map_deinit(&divider.reusable);
}

/* ---- Steps ---- */

static bool is_last_step(const struct write *write)
{
    return write->step_end == write->page_count;
}

static void start_next_step(struct user_pager *pager)
{
    struct write *write = &pager->write;
    write->step_start = write->step_end;
    size_t bytes = 0;
    while (!is_last_step(write) && bytes < NK_USER_PAGES_BATCH_BYTES &&
           write->step_end - write->step_start < NK_TXN_OPS_MAX - 1) {
        bytes += write->pages[write->step_end++].entries.size;
    }
    pager->stored.head->stamp = new_stamp(pager);
}

void user_pager_start_write(struct user_pager *pager, const user_list *list,
                            const struct user_restrictions *restrictions)
{
    /* The spans of an abandoned write may name pages that have not been stored. */
    if (pager->write.head.size > 0) {
        user_pager_invalidate_all(pager);
    }
    clear_write(&pager->write);
    if (list->has_records) {
        divide_list(pager, list, *restrictions);
    } else {
        nk_pack(&list->base, &pager->write.head);
    }
    start_next_step(pager);
}

void user_pager_append_head(const struct user_pager *pager, struct nk_buf *out)
{
    if (is_last_step(&pager->write)) {
        nk_buf_append(out, nk_buf_bytes(&pager->write.head));
    } else {
        nk_pack(&pager->stored.head->base, out);
    }
}

/* Appends a TxnRequest with one operation. Concatenated messages are merged. */
static void append_put(Norikv__V1__PutRequest *put, struct nk_buf *out_request)
{
    Norikv__V1__Op op = NORIKV__V1__OP__INIT;
    op.op_case = NORIKV__V1__OP__OP_PUT;
    op.put = put;
    Norikv__V1__TxnRequest txn = NORIKV__V1__TXN_REQUEST__INIT;
    txn.ops = (Norikv__V1__Op *[]){&op};
    txn.n_ops = 1;
    nk_pack(&txn.base, out_request);
}

bool user_pager_append_txn(const struct user_pager *pager, Norikv__V1__PutRequest *put_head,
                           struct nk_buf *out_request)
{
    const struct write *write = &pager->write;
    if (write->step_start == write->step_end) {
        return false;
    }
    append_put(put_head, out_request);
    struct nk_buf value = {0};
    for (size_t i = write->step_start; i < write->step_end; i++) {
        const page_link *link = &write->links[write->pages[i].index];
        nk_buf_clear(&value);
        nk_user_page_append_stamp(&value, link->stamp);
        nk_buf_append(&value, nk_buf_bytes(&write->pages[i].entries));
        char key[NK_USER_PAGE_KEY_SIZE];
        Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
        put.key = nk_binary_of(nk_user_page_key(link->slot, key));
        put.value = nk_binary_of(nk_buf_bytes(&value));
        append_put(&put, out_request);
    }
    nk_buf_deinit(&value);
    return true;
}

bool user_pager_finish_step(struct user_pager *pager)
{
    struct write *write = &pager->write;
    if (!is_last_step(write)) {
        start_next_step(pager);
        return false;
    }
    enum nk_err err = nk_user_pages_set_head(&pager->stored, nk_buf_bytes(&write->head));
    NK_ASSERT(err == NK_OK);
    for (size_t i = 0; i < write->page_count; i++) {
        nk_user_pages_add(&pager->stored, write->links[write->pages[i].index].stamp,
                          nk_buf_bytes(&write->pages[i].entries));
    }
    clear_write(write);
    return true;
}
