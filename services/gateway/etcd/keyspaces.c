#include "services/gateway/etcd/keyspaces.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/registry/cluster_registry.h"
#include "common/registry/users.h"
#include "common/service/copy_string.h"
#include "services/gateway/request/status.h"

#define STEP(name) NORIKV__V1__IMPORT_KEYSPACE_REQUEST__STEP__##name

/* The number of shards that a listing reads at once. */
#define PARTS_MAX  ((size_t)16)

struct part {
    struct call *call;
    struct keyspace_call shard;
};

struct call {
    struct etcd_calls *calls;
    struct gateway_request *request;

    /* Holds the decoded request and the responses of the shardhosts. */
    struct nk_arena arena;

    /* A write uses only the first part. */
    struct part parts[PARTS_MAX];

    /* For a listing, the next shard to read, and arrays for the fields of the response. */
    uint32_t next_shard;
    struct nk_buf keyspaces;
    struct nk_buf unavailable_shards;
};

static void free_call(struct call *call)
{
    for (size_t i = 0; i < PARTS_MAX; i++) {
        keyspace_call_cancel(&call->parts[i].shard);
    }
    nk_arena_deinit(&call->arena);
    nk_buf_deinit(&call->keyspaces);
    nk_buf_deinit(&call->unavailable_shards);
    call->request->entry = NULL;
    nk_free(call);
}

/* Completes the request with `error`, or with `response` if there is no error. */
static void complete_call(struct call *call, struct etcd_error error,
                          const ProtobufCMessage *response)
{
    struct etcd_calls *calls = call->calls;
    struct gateway_request *request = call->request;
    struct nk_buf packed = {0};
    if (error.err == NK_OK) {
        nk_pack(response, &packed);
    } else {
        gateway_request_set_error(request, error.err, error.text);
    }
    if (error.err == NK_EXISTS) {
        /* The text replaces the usual prefix of this error, which refers to a key. */
        nk_copy_string(request->text, sizeof request->text, error.text);
    }
    free_call(call);
    request->response = nk_buf_bytes(&packed);
    calls->completed(calls->ctx, request);
    nk_buf_deinit(&packed);
}

static void fail_with_shard_error(struct part *part)
{
    const struct gateway_request *failed = &part->shard.internal.request;

    /* A shardhost rejects a chunk that does not fit with NK_CONFLICT, which ends a restore. */
    enum nk_err err = failed->err == NK_CONFLICT ? NK_NO_SPACE : failed->err;
    complete_call(part->call, ETCD_ERROR(err, failed->text), NULL);
}

/* ---- Listing ---- */

static int compare_names(const void *a, const void *b)
{
    return strcmp((*(Norikv__V1__Keyspace *const *)a)->name,
                  (*(Norikv__V1__Keyspace *const *)b)->name);
}

static void finish_listing(struct call *call)
{
    NK_ASSERT(call->next_shard == call->calls->total_shards);
    Norikv__V1__ListKeyspacesResponse response = NORIKV__V1__LIST_KEYSPACES_RESPONSE__INIT;
    response.keyspaces = (void *)call->keyspaces.data;
    response.n_keyspaces = call->keyspaces.size / sizeof(void *);
    response.unavailable_shards = (void *)call->unavailable_shards.data;
    response.n_unavailable_shards = call->unavailable_shards.size / sizeof(uint32_t);
    if (response.n_keyspaces > 0) {
        qsort(response.keyspaces, response.n_keyspaces, sizeof(void *), compare_names);
    }
    if (response.n_unavailable_shards > 0) {
        qsort(response.unavailable_shards, response.n_unavailable_shards, sizeof(uint32_t),
              nk_compare_u32);
    }
    complete_call(call, ETCD_OK, &response.base);
}

/* Gives a shard to each idle part, and responds once all parts remain idle. A shard without a
 * leader is skipped, because waiting for it could fail the whole call. */
static void continue_listing(struct call *call)
{
    struct keyspace_client *client = call->calls->client;
    const struct gateway_router *router = gateway_dispatcher_router(client->dispatcher);
    bool is_running = false;
    for (struct part *part = call->parts; part < call->parts + PARTS_MAX; part++) {
        while (!part->shard.is_running && call->next_shard < call->calls->total_shards) {
            uint32_t shard = call->next_shard++;
            if (gateway_router_has_leader(router, shard)) {
                keyspace_read read = KEYSPACE_PB(READ__INIT);
                read.query_case = KEYSPACE_PB(READ__QUERY_LIST_KEYSPACES);
                part->shard.internal.shard = shard;
                keyspace_client_read(client, &part->shard, &read);
            } else {
                nk_buf_append(&call->unavailable_shards, nk_bytes_of(&shard, sizeof shard));
            }
        }
        is_running |= part->shard.is_running;
    }
    if (!is_running) {
        finish_listing(call);
    }
}

static void handle_shard_listed(struct keyspace_call *shard, const keyspace_response *response)
{
    struct part *part = NK_CONTAINER_OF(shard, struct part, shard);
    struct call *call = part->call;
    if (response == NULL) {
        nk_buf_append(&call->unavailable_shards,
                      nk_bytes_of(&shard->internal.shard, sizeof(uint32_t)));
    }
    for (size_t i = 0; response != NULL && i < response->n_keyspaces; i++) {
        Norikv__V1__Keyspace *keyspace = response->keyspaces[i];
        keyspace->shard = shard->internal.shard;
        keyspace->quota_bytes =
            gateway_authorizer_quota_bytes(call->calls->authorizer, keyspace->name);
        nk_buf_append(&call->keyspaces, nk_bytes_of(&keyspace, sizeof(void *)));
    }
    continue_listing(call);
}

/* ---- Deletions and imports ---- */

static void handle_write_done(struct keyspace_call *shard, const keyspace_response *result)
{
    struct part *part = NK_CONTAINER_OF(shard, struct part, shard);
    if (result == NULL) {
        fail_with_shard_error(part);
        return;
    }

    /* A deletion uses the same message without a revision, because its response has no fields. */
    Norikv__V1__ImportKeyspaceResponse response = NORIKV__V1__IMPORT_KEYSPACE_RESPONSE__INIT;
    response.revision =
        part->call->request->op == GATEWAY_OP_IMPORT_KEYSPACE ? result->revision : 0;
    complete_call(part->call, etcd_error_of_response(result), &response.base);
}

static void send_write(struct call *call, const char *name, keyspace_write *write)
{
    if (nk_cluster_node_id_valid(name)) {
        call->parts[0].shard.keyspace = name;
        keyspace_client_write(call->calls->client, &call->parts[0].shard, write);
    } else {
        complete_call(call, ETCD_ERROR(NK_INVALID, NK_KEYSPACE_NAME_TEXT), NULL);
    }
}

static void delete_keyspace(struct call *call, const Norikv__V1__DeleteKeyspaceRequest *request)
{
    keyspace_write write = KEYSPACE_PB(WRITE__INIT);
    write.command_case = KEYSPACE_PB(WRITE__COMMAND_DROP);
    send_write(call, request->name, &write);
}

static void add_lease(Norikv__Internal__V1__KeyspaceChunk *chunk, int64_t id, int64_t ttl_s)
{
    chunk->lease_id[chunk->n_lease_id++] = id;

    /* A TTL of 0 becomes -1, which the shardhost rejects, because 0 would mark the lease as
     * revoked. */
    chunk->lease_ttl_s[chunk->n_lease_ttl_s++] = ttl_s != 0 ? ttl_s : -1;
}

/* Sends the keys and leases of an ADD step. The number of each event is that of its key within the
 * import, which is unique. */
static void send_chunk(struct call *call, const Norikv__V1__ImportKeyspaceRequest *request)
{
    NK_ASSERT(request->n_keys + request->n_leases <= NK_KEYSPACE_CHUNK_KEYS_MAX);
    etcd_key_value *kvs[NK_KEYSPACE_CHUNK_KEYS_MAX];
    uint32_t events[NK_KEYSPACE_CHUNK_KEYS_MAX];
    int64_t lease_ids[NK_KEYSPACE_CHUNK_KEYS_MAX];
    int64_t lease_ttls_s[NK_KEYSPACE_CHUNK_KEYS_MAX];
    Norikv__Internal__V1__KeyspaceChunk chunk = KEYSPACE_PB(CHUNK__INIT);
    chunk.revision = request->revision > 1 ? request->revision : 1;
    chunk.kvs = kvs;
    chunk.event = events;
    chunk.lease_id = lease_ids;
    chunk.lease_ttl_s = lease_ttls_s;
    for (size_t i = 0; i < request->n_keys; i++) {
        const Norikv__V1__ImportedKey *key = request->keys[i];
        etcd_key_value *kv = nk_arena_alloc(&call->arena, sizeof *kv);
        mvccpb__key_value__init(kv);
        kv->key = key->key;
        kv->value = key->value;
        kv->create_revision = key->create_revision;
        kv->mod_revision = key->mod_revision;
        kv->version = key->version;
        kv->lease = key->lease;
        kvs[chunk.n_kvs++] = kv;
        events[chunk.n_event++] = request->previous_keys + (uint32_t)i;
        chunk.revision = kv->mod_revision > chunk.revision ? kv->mod_revision : chunk.revision;
        if (key->lease != 0) {
            add_lease(&chunk, key->lease, key->lease_ttl_s);
        }
    }
    for (size_t i = 0; i < request->n_leases; i++) {
        add_lease(&chunk, request->leases[i]->id, request->leases[i]->ttl_s);
    }
    if (chunk.revision > NK_KEYSPACE_IMPORT_REVISION_MAX) {
        complete_call(call, ETCD_ERROR(NK_INVALID, "a revision may have at most 15 digits"), NULL);
        return;
    }
    keyspace_write write = KEYSPACE_PB(WRITE__INIT);
    write.copy_id = request->import_id;
    write.command_case = KEYSPACE_PB(WRITE__COMMAND_CHUNK);
    write.chunk = &chunk;
    send_write(call, request->name, &write);
}

static void check_import(struct call *call, const char *name)
{
    Norikv__V1__ImportKeyspaceResponse response = NORIKV__V1__IMPORT_KEYSPACE_RESPONSE__INIT;
    response.shard = gateway_router_shard_of_key(
        gateway_dispatcher_router(call->calls->client->dispatcher), nk_bytes_of_string(name));
    response.quota_bytes = gateway_authorizer_quota_bytes(call->calls->authorizer, name);
    complete_call(call,
                  nk_cluster_node_id_valid(name) ? ETCD_OK
                                                 : ETCD_ERROR(NK_INVALID, NK_KEYSPACE_NAME_TEXT),
                  &response.base);
}

static void import_keyspace(struct call *call, const Norikv__V1__ImportKeyspaceRequest *request)
{
    keyspace_write write = KEYSPACE_PB(WRITE__INIT);
    write.copy_id = request->import_id;
    Norikv__Internal__V1__KeyspaceCopyOptions options = KEYSPACE_PB(COPY_OPTIONS__INIT);
    options.replace = request->replace;
    options.key_count = request->previous_keys;
    if (request->import_id == 0 || request->step < STEP(START) || request->step > STEP(CHECK) ||
        request->n_keys + request->n_leases >
            (request->step == STEP(ADD) ? NK_KEYSPACE_CHUNK_KEYS_MAX : 0)) {
        complete_call(
            call,
            ETCD_ERROR(
                NK_INVALID,
                "import_id and step are required, and only ADD may have up to 512 keys and leases"),
            NULL);
        return;
    }
    if (request->step == STEP(CHECK)) {
        check_import(call, request->name);
        return;
    }
    if (request->step == STEP(ADD)) {
        send_chunk(call, request);
        return;
    }
    if (request->step == STEP(START)) {
        write.command_case = KEYSPACE_PB(WRITE__COMMAND_START_COPY);
        write.start_copy = &options;
    } else if (request->step == STEP(FINISH)) {
        write.command_case = KEYSPACE_PB(WRITE__COMMAND_FINISH_COPY);
        write.finish_copy = &options;
    } else {
        write.command_case = KEYSPACE_PB(WRITE__COMMAND_DISCARD_COPY);
    }
    send_write(call, request->name, &write);
}

/* ---- Requests ---- */

static void start_write(struct call *call)
{
    const struct gateway_request *request = call->request;
    bool is_import = request->op == GATEWAY_OP_IMPORT_KEYSPACE;
    const void *message = nk_unpack(is_import ? &norikv__v1__import_keyspace_request__descriptor
                                              : &norikv__v1__delete_keyspace_request__descriptor,
                                    request->message, &call->arena);
    if (message == NULL) {
        complete_call(call, ETCD_ERROR(NK_INVALID, "the request is malformed"), NULL);
    } else if (is_import) {
        import_keyspace(call, message);
    } else {
        delete_keyspace(call, message);
    }
}

void etcd_keyspaces_accept(struct etcd_calls *calls, struct gateway_request *request)
{
    struct call *call = nk_alloc_zero(1, sizeof *call);
    call->calls = calls;
    call->request = request;
    request->entry = call;
    nk_arena_init(&call->arena, 16 * NK_KIB, 0);
    bool is_listing = request->op == GATEWAY_OP_LIST_KEYSPACES;
    for (struct part *part = call->parts; part < call->parts + PARTS_MAX; part++) {
        part->call = call;
        part->shard.done = is_listing ? handle_shard_listed : handle_write_done;
        part->shard.keyspace = "";
        part->shard.arena = &call->arena;
        part->shard.parent = request;
    }
    char reason[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, reason, sizeof reason);
    enum nk_err err = gateway_authorizer_check_admin(calls->authorizer, request, &text);
    if (err != NK_OK) {
        complete_call(call, ETCD_ERROR(err, reason), NULL);
    } else if (request->message.size > NK_KEYSPACE_PACKED_BYTES_MAX) {
        complete_call(call, ETCD_ERROR(NK_TOO_LARGE, "the request exceeds 1.75 MiB"), NULL);
    } else if (!nk_charge_grow(request->charge, sizeof *call)) {
        complete_call(call, ETCD_ERROR(NK_BUSY, GATEWAY_REJECTED_TEXT), NULL);
    } else if (is_listing) {
        continue_listing(call);
    } else {
        start_write(call);
    }
}

void etcd_keyspaces_cancel(struct gateway_request *request)
{
    if (request->entry != NULL) {
        free_call(request->entry);
    }
}
