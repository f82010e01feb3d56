/* Passes the input to every parser involved in authentication: the secret file, the Authorization
 * header, sealed packets and the user records.
 *
 * No input may be accepted as a credential, and no user may gain permissions that its record does
 * not grant. */

#include <ctype.h>

#include "common/base/assert.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "common/registry/issuers.h"
#include "services/gateway/auth/user_table.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static const struct nk_secret secret = {2, {{1}, {2}}};

static void try_credentials(struct nk_bytes bytes)
{
    char memory[128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_secret parsed;
    if (nk_secret_parse(bytes, &parsed, &reason) == NK_OK) {
        size_t digit_count = 0;
        for (size_t i = 0; i < bytes.size; i++) {
            digit_count += isxdigit(bytes.data[i]) != 0;
        }
        NK_ASSERT(parsed.count > 0 && digit_count == parsed.count * 2 * NK_SECRET_BYTES);
    }
    char token[NK_TOKEN_SIZE];
    char again[NK_TOKEN_SIZE];
    nk_token_of_header(bytes, token);
    NK_ASSERT(strcmp(token, "?") == 0 ||
              nk_token_parse(nk_bytes_of_string(token), again, &reason) == NK_OK);
    NK_ASSERT(nk_proof_check(&secret, 0, token) != NK_OK);
}

static bool receive_once(void *ctx, struct nk_endpoint *out_from, uint8_t *out_data,
                         size_t capacity, size_t *out_size)
{
    struct nk_bytes *packet = ctx;
    *out_from = (struct nk_endpoint){.port = 1};
    *out_size = nk_min_size(packet->size, capacity);
    memcpy(out_data, packet->data, *out_size);
    packet->size = 0;
    return *out_size > 0;
}

static void count_rejection(void *count, const struct nk_endpoint *from, const char *reason)
{
    (void)from, (void)reason;
    ++*(size_t *)count;
}

static void try_packet(struct nk_bytes bytes)
{
    static const struct nk_udp_ops ops = {.receive = receive_once};
    size_t rejected = 0;
    struct nk_seal *seal;
    nk_seal_open(&(struct nk_seal_options){&secret, {&ops, &bytes}, count_rejection, &rejected},
                 &seal);
    struct nk_udp udp = nk_seal_udp(seal);
    struct nk_endpoint from;
    uint8_t datagram[64];
    size_t size;
    NK_ASSERT(!udp.ops->receive(udp.ctx, &from, datagram, sizeof datagram, &size));
    NK_ASSERT(rejected == 1);
    nk_seal_close(&seal);
}

static bool any_may_read(const Norikv__Internal__V1__UserList *list, const char *name,
                         struct nk_bytes key)
{
    bool may = false;
    for (size_t i = 0; i < list->n_users; i++) {
        const Norikv__V1__User *user = list->users[i];
        bool is_named = user->certificate && strcmp(nk_user_common_name(user), name) == 0;
        may = may || (is_named && user->admin);
        for (size_t k = 0; k < user->n_read && is_named; k++) {
            may = may ||
                  nk_bytes_starts_with(key, nk_bytes_of(user->read[k].data, user->read[k].len));
        }
    }
    return may;
}

/* Uses the input as the head of a user list, and as the response to a request for its pages. */
static void try_users(struct nk_bytes bytes)
{
    struct nk_user_pages list;
    nk_user_pages_init(&list);
    struct gateway_user_table *table = gateway_user_table_new(GATEWAY_ANONYMOUS_DENIED);
    bool only_added;
    if (nk_user_pages_set_head(&list, bytes) == NK_OK &&
        gateway_user_table_update(table, &list, &only_added) == NK_OK) {
        const struct nk_bytes key = nk_bytes_of_string("key");
        struct gateway_user_ref ref = gateway_user_table_find(
            table, &(struct gateway_caller){
                       .certificate_name = "a",
                       .certificate_origin = {.source = NK_ISSUER_IN_FILE, .is_below_file = true}});
        NK_ASSERT(ref.user == NULL ||
                  !gateway_user_has_permission(ref.user, GATEWAY_PERMISSION_READ, key) ||
                  any_may_read(list.head, "a", key));
        gateway_user_ref_release(&ref);
        enum nk_err err = nk_user_pages_receive(&list, bytes);
        NK_ASSERT(err != NK_OK || list.head->n_pages == 0 || list.fetched.count > 0);
    }
    gateway_user_table_free(&table);
    nk_user_pages_deinit(&list);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    if (size > 0) {
        try_credentials(nk_bytes_of(data, size));
        try_packet(nk_bytes_of(data, size));
        try_users(nk_bytes_of(data, size));
    }
    return 0;
}
