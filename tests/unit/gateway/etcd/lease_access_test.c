/* Tests how the keys of a lease are authorized for a user with prefixes. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/registry/users.h"
#include "common/secret/secret.h"
#include "proto/frame.h"
#include "tests/unit/gateway/etcd/rig.h"

#define TOKEN           "the-token-of-a-user-with-prefixes"
#define KEYS_PER_PREFIX ((size_t)20000)

static struct etcd_rig rig;
static struct etcd_rig_call call;
static struct nk_charge *charge;

/* The keys of the lease in ascending order. */
static ProtobufCBinaryData keys[3 * KEYS_PER_PREFIX + 1];
static size_t key_count;

/* The reads of the last call, and the keys that they have returned. */
static size_t read_count;
static size_t returned_count;

/* Adds the user, who may write the prefixes "b/", "d/" and "f/". The rig has started without a
 * secret, so its user list never becomes stale. */
static void add_user(void)
{
    static const struct nk_secret secret = {.count = 1};
    rig.fake.context.secret = &secret;
    ProtobufCBinaryData prefixes[] = {binary_of_string("f/"), binary_of_string("b/1"),
                                      binary_of_string("b/"), binary_of_string("d/")};
    Norikv__V1__KeyspaceAccess access = NORIKV__V1__KEYSPACE_ACCESS__INIT;
    access.name = (char *)NK_DEFAULT_KEYSPACE;
    access.write = prefixes;
    access.n_write = NK_COUNT_OF(prefixes);
    access.read = &(ProtobufCBinaryData){0};
    access.n_read = 1;
    uint8_t hash[NK_TOKEN_HASH_BYTES];
    nk_token_hash(nk_bytes_of_string(TOKEN), hash);
    Norikv__V1__User user = NORIKV__V1__USER__INIT;
    user.name = (char *)"agent";
    user.token_sha256 = (ProtobufCBinaryData){sizeof hash, hash};
    user.keyspace = &access;
    Norikv__Internal__V1__UserList head = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    head.users = (Norikv__V1__User *[]){&user};
    head.n_users = 1;

    struct nk_buf packed = {0};
    nk_pack(&head.base, &packed);
    struct nk_user_pages list;
    nk_user_pages_init(&list);
    cr_assert_eq(nk_user_pages_set_head(&list, nk_buf_bytes(&packed)), NK_OK);
    bool only_added;
    cr_assert_eq(
        gateway_user_table_update(gateway_authorizer_table(rig.authorizer), &list, &only_added),
        NK_OK);
    nk_user_pages_deinit(&list);
    nk_buf_deinit(&packed);
}

static void open_rig(void)
{
    etcd_rig_open(&rig);
    charge = test_connection_charge(&rig.connection, 0);
    add_user();
}

static void close_rig(void)
{
    etcd_rig_end(&call);
    etcd_rig_close(&rig);
}

TestSuite(etcd_lease_access, .init = open_rig, .fini = close_rig, .timeout = 60);

/* Fills each of the user's prefixes with `count` keys, and adds `other` unless it is NULL. */
static void attach_keys(size_t count, const char *other)
{
    static char names[3 * KEYS_PER_PREFIX][16];
    key_count = 0;
    for (size_t i = 0; i < 3 * count; i++) {
        (void)snprintf(names[i], sizeof names[i], "%c/%05u", "bdf"[i / count],
                       (unsigned)(i % count));
        if (other != NULL && strcmp(other, names[i]) < 0) {
            keys[key_count++] = binary_of_string(other);
            other = NULL;
        }
        keys[key_count++] = binary_of_string(names[i]);
    }
    if (other != NULL) {
        keys[key_count++] = binary_of_string(other);
    }
}

/* Responds to a lease query with a page, in which a key takes about as much as in a shardhost. */
static void reply_with_keys(const keyspace_read *read)
{
    size_t first = 0;
    while (first < key_count && nk_bytes_compare(nk_bytes_of_binary(keys[first]),
                                                 nk_bytes_of_binary(read->lease->start_key)) < 0) {
        first++;
    }
    size_t page_bytes = read->page_bytes != 0 ? read->page_bytes : NK_KEYSPACE_PAGE_BYTES_MAX;
    Norikv__Internal__V1__KeyspaceLease lease = KEYSPACE_PB(LEASE__INIT);
    lease.keys = &keys[first];
    lease.n_keys = nk_min_size(key_count - first, page_bytes / 72);
    if (first + lease.n_keys < key_count) {
        lease.next_key = keys[first + lease.n_keys];
    }
    read_count++;
    returned_count += lease.n_keys;
    keyspace_response response = KEYSPACE_PB(RESPONSE__INIT);
    response.lease = &lease;
    etcd_rig_reply(&rig, 0, NK_OK, &response);
}

/* Attaches a key to the lease or revokes it. Returns whether the gateway has sent the write. */
static bool is_permitted(enum gateway_op op)
{
    Etcdserverpb__PutRequest put = ETCD_PB(PUT_REQUEST__INIT);
    put.key = binary_of_string("b/new");
    put.lease = 7;
    Etcdserverpb__LeaseRevokeRequest revocation = ETCD_PB(LEASE_REVOKE_REQUEST__INIT);
    revocation.id = 7;
    etcd_rig_end(&call);
    etcd_rig_settle(&rig);
    call.request.charge = charge;
    memcpy(call.request.caller.token, TOKEN, sizeof TOKEN);
    etcd_rig_start(&rig, &call, op, op == GATEWAY_OP_ETCD_PUT ? &put.base : &revocation.base);
    read_count = returned_count = 0;
    while (!call.is_done && rig.requests[0].read != NULL) {
        cr_assert_eq(rig.request_count, 1);
        reply_with_keys(rig.requests[0].read);
    }
    if (call.is_done) {
        cr_assert_eq(call.request.err, NK_DENIED, "%s", call.request.text);
        cr_assert_eq(rig.request_count, 0);
        return false;
    }
    cr_assert_not_null(rig.requests[0].write);
    keyspace_response response = KEYSPACE_PB(RESPONSE__INIT);
    response.error = KEYSPACE_PB(ERROR__KEYSPACE_ERROR_LEASE_NOT_FOUND);
    etcd_rig_reply(&rig, 0, NK_OK, &response);
    return true;
}

static const enum gateway_op ops[] = {GATEWAY_OP_ETCD_PUT, GATEWAY_OP_ETCD_LEASE_REVOKE};

Test(etcd_lease_access, a_large_lease_takes_one_small_page_for_each_prefix)
{
    attach_keys(KEYS_PER_PREFIX, NULL);
    for (size_t i = 0; i < NK_COUNT_OF(ops); i++) {
        cr_expect(is_permitted(ops[i]));
        cr_expect_leq(read_count, 4);
        cr_expect_leq(returned_count, 200);
    }
}

Test(etcd_lease_access, a_small_lease_takes_one_read)
{
    for (size_t count = 0; count <= 10; count += 10) {
        attach_keys(count, NULL);
        cr_expect(is_permitted(GATEWAY_OP_ETCD_PUT));
        cr_expect_eq(read_count, 1);
    }
}

/* The counts move the end of a page across the bounds of the prefixes. "b0" is the first key after
 * the prefix "b/". */
Test(etcd_lease_access, one_key_outside_of_the_prefixes_denies_access)
{
    static const char *const others[] = {"a", "b", "b0", "c", "d.\xff", "d0", "f", "f0", "\xff"};
    for (size_t count = 0; count < 120; count++) {
        for (size_t i = 0; i < NK_COUNT_OF(others); i++) {
            attach_keys(count, others[i]);
            cr_assert_not(is_permitted(ops[(count + i) % 2]), "%zu keys and %s", count, others[i]);
        }
        attach_keys(count, "d/\xff");
        cr_assert(is_permitted(ops[count % 2]));
    }
}
