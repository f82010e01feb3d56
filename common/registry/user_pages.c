#include "common/registry/user_pages.h"

#include <inttypes.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "common/registry/users.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "proto/wire.h"

constexpr uint32_t STAMP_FIELD = 15;

/* The pages that one request fetches. */
struct batch {
    const Norikv__Internal__V1__UserPage *pages[NK_TXN_OPS_MAX];
    size_t count;
};

static void free_page(struct nk_buf *page)
{
    if (page != NULL) {
        nk_buf_deinit(page);
        nk_free(page);
    }
}

void nk_user_pages_init(struct nk_user_pages *pages)
{
    pages->head = NULL;
    nk_map_init(&pages->fetched);
}

void nk_user_pages_deinit(struct nk_user_pages *pages)
{
    struct nk_map_entry *entry;
    for (size_t at = 0; (entry = nk_map_next(&pages->fetched, &at)) != NULL;) {
        free_page(entry->value);
    }
    nk_map_deinit(&pages->fetched);
    protobuf_c_message_free_unpacked((ProtobufCMessage *)pages->head, NULL);
    pages->head = NULL;
}

enum nk_err nk_user_pages_set_head(struct nk_user_pages *pages, struct nk_bytes head)
{
    struct nk_user_pages next;
    next.head = norikv__internal__v1__user_list__unpack(NULL, head.size, head.data);
    if (next.head == NULL) {
        return NK_INVALID;
    }
    nk_map_init(&next.fetched);
    for (size_t i = 0; i < next.head->n_pages; i++) {
        struct nk_bytes stamp = nk_map_key_u64(&next.head->pages[i]->stamp);
        struct nk_buf *page = nk_map_remove(&pages->fetched, stamp);
        if (page != NULL) {
            (void)nk_map_put(&next.fetched, stamp, page);
        }
    }
    nk_user_pages_deinit(pages);
    *pages = next;
    return NK_OK;
}

static void select_batch(const struct nk_user_pages *pages, struct batch *out_batch)
{
    size_t bytes = 0;
    out_batch->count = 0;
    for (size_t i = 0; i < pages->head->n_pages && out_batch->count < NK_TXN_OPS_MAX &&
                       bytes < NK_USER_PAGES_BATCH_BYTES;
         i++) {
        const Norikv__Internal__V1__UserPage *page = pages->head->pages[i];
        if (nk_map_get(&pages->fetched, nk_map_key_u64(&page->stamp)) == NULL) {
            out_batch->pages[out_batch->count++] = page;
            bytes += page->size_bytes;
        }
    }
}

bool nk_user_pages_is_complete(const struct nk_user_pages *pages)
{
    struct batch batch;
    select_batch(pages, &batch);
    return batch.count == 0;
}

bool nk_user_pages_request(const struct nk_user_pages *pages, const char *consistency,
                           struct nk_buf *out_request)
{
    struct batch batch;
    select_batch(pages, &batch);

    /* Concatenated messages are merged, so each operation is encoded as a request of its own. */
    for (size_t i = 0; i < batch.count; i++) {
        char key[NK_USER_PAGE_KEY_SIZE];
        Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
        get.key = nk_binary_of(nk_user_page_key(batch.pages[i]->slot, key));
        get.consistency = (char *)consistency;
        Norikv__V1__Op op = NORIKV__V1__OP__INIT;
        op.op_case = NORIKV__V1__OP__OP_GET;
        op.get = &get;
        Norikv__V1__TxnRequest txn = NORIKV__V1__TXN_REQUEST__INIT;
        txn.ops = (Norikv__V1__Op *[]){&op};
        txn.n_ops = 1;
        nk_pack(&txn.base, out_request);
    }
    return batch.count > 0;
}

/* Stores the page in the result of a get. Returns false if its slot has other contents. */
static bool store_result(struct nk_user_pages *pages, uint64_t stamp,
                         const Norikv__V1__OpResult *result)
{
    if (result->result_case != NORIKV__V1__OP_RESULT__RESULT_GET) {
        return false;
    }
    struct nk_bytes value = nk_bytes_of_binary(result->get->value);
    size_t end = 0;
    struct wire_field field;
    if (wire_next(value, &end, &field) != NK_OK || field.number != STAMP_FIELD ||
        field.value != stamp) {
        return false;
    }
    nk_user_pages_add(pages, stamp, nk_bytes_of(value.data + end, value.size - end));
    return true;
}

enum nk_err nk_user_pages_receive(struct nk_user_pages *pages, struct nk_bytes response)
{
    struct batch batch;
    select_batch(pages, &batch);
    Norikv__V1__TxnResponse *txn =
        norikv__v1__txn_response__unpack(NULL, response.size, response.data);
    enum nk_err err = txn != NULL && txn->n_results == batch.count ? NK_OK : NK_INVALID;

    /* The pages after a mismatch are stored too, because the next head probably names them. */
    for (size_t i = 0; i < batch.count && err != NK_INVALID; i++) {
        err = store_result(pages, batch.pages[i]->stamp, txn->results[i]) ? err : NK_CONFLICT;
    }
    protobuf_c_message_free_unpacked((ProtobufCMessage *)txn, NULL);
    return err;
}

void nk_user_pages_add(struct nk_user_pages *pages, uint64_t stamp, struct nk_bytes entries)
{
    struct nk_buf *page = nk_alloc_zero(1, sizeof *page);
    nk_buf_append(page, entries);
    free_page(nk_map_put(&pages->fetched, nk_map_key_u64(&stamp), page));
}

struct nk_bytes nk_user_pages_entries(const struct nk_user_pages *pages, uint64_t stamp)
{
    const struct nk_buf *page = nk_map_get(&pages->fetched, nk_map_key_u64(&stamp));
    return page != NULL ? nk_buf_bytes(page) : (struct nk_bytes){0};
}

void nk_user_pages_free_entries(struct nk_user_pages *pages)
{
    struct nk_map_entry *entry;
    for (size_t at = 0; (entry = nk_map_next(&pages->fetched, &at)) != NULL;) {
        nk_buf_deinit(entry->value);
    }
}

struct nk_bytes nk_user_page_key(uint32_t slot, char storage[static NK_USER_PAGE_KEY_SIZE])
{
    (void)snprintf(storage, NK_USER_PAGE_KEY_SIZE, "{" NK_USERS_KEY "}%" PRIu32, slot);
    return nk_bytes_of_string(storage);
}

void nk_user_page_append_stamp(struct nk_buf *out, uint64_t stamp)
{
    nk_buf_append_u8(out, STAMP_FIELD << 3 | WIRE_FIXED64);
    nk_put_u64(nk_buf_extend(out, sizeof stamp), stamp);
}
