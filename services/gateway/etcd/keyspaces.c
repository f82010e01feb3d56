#include "services/gateway/etcd/keyspaces.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/keyspace_instance.h"
#include "common/registry/cluster_registry.h"
#include "common/registry/users.h"
#include "common/service/copy_string.h"
#include "services/gateway/etcd/keyspace_change.h"
#include "services/gateway/etcd/keyspace_states.h"
#include "services/gateway/etcd/snapshot_stream.h"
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

    /* Set if the request is a step of another call, and completes through its own callback. */
    bool is_step;

    /* Holds the decoded request and the responses of the shardhosts. */
    struct nk_arena arena;

    /* The steps of an import use only the first part, except for the last step. */
    struct part parts[PARTS_MAX];
    struct keyspace_change change;

    /* For a listing, the remaining shards, and arrays for the fields of the response. */
    uint32_t next_shard;
    uint32_t first_shard;
    uint32_t end_shard;
    bool waits_for_shards;
    struct nk_buf keyspaces;
    struct nk_buf unavailable_shards;

    /* The result of keyspace_states_collect_expected. */
    struct nk_buf expected_names;
};

static void free_call(struct call *call)
{
    for (size_t i = 0; i < PARTS_MAX; i++) {
        keyspace_call_cancel(&call->parts[i].shard);
    }
    keyspace_change_cancel(&call->change);
    nk_arena_deinit(&call->arena);
    nk_buf_deinit(&call->keyspaces);
    nk_buf_deinit(&call->unavailable_shards);
    nk_buf_deinit(&call->expected_names);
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
    bool is_step = call->is_step;
    free_call(call);
    request->response = nk_buf_bytes(&packed);
    if (is_step) {
        request->done(request);
    } else {
        calls->completed(calls->ctx, request);
    }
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
    NK_ASSERT(call->next_shard == call->end_shard);
    Norikv__V1__ListKeyspacesResponse response = NORIKV__V1__LIST_KEYSPACES_RESPONSE__INIT;
    response.unavailable_shards = (void *)call->unavailable_shards.data;
    response.n_unavailable_shards = call->unavailable_shards.size / sizeof(uint32_t);
    if (response.n_unavailable_shards > 0) {
        qsort(response.unavailable_shards, response.n_unavailable_shards, sizeof(uint32_t),
              nk_compare_u32);
    }
    const struct keyspace_shards shards = {call->first_shard, call->end_shard,
                                           response.unavailable_shards,
                                           response.n_unavailable_shards};
    keyspace_states_merge(call->calls, &shards, &call->arena, &call->keyspaces);
    response.keyspaces = (void *)call->keyspaces.data;
    response.n_keyspaces = call->keyspaces.size / sizeof(void *);
    if (response.n_keyspaces > 0) {
        qsort(response.keyspaces, response.n_keyspaces, sizeof(void *), compare_names);
    }
    complete_call(call, ETCD_OK, &response.base);
}

static void list_shard(struct part *part, uint32_t shard)
{
    struct keyspace_client *client = part->call->calls->client;
    const struct gateway_router *router = gateway_dispatcher_router(client->dispatcher);
    const ProtobufCBinaryData *names = (const void *)part->call->expected_names.data;
    struct nk_buf selected = {0};
    for (size_t i = 0; i < part->call->expected_names.size / sizeof *names; i++) {
        if (gateway_router_shard_of_key(router, nk_bytes_of_binary(names[i])) == shard) {
            nk_buf_append(&selected, nk_bytes_of(&names[i], sizeof *names));
        }
    }
    keyspace_read read = KEYSPACE_PB(READ__INIT);
    read.query_case = KEYSPACE_PB(READ__QUERY_LIST_KEYSPACES);
    read.expected_names = (void *)selected.data;
    read.n_expected_names = selected.size / sizeof *names;
    part->shard.internal.shard = shard;
    keyspace_client_read(client, &part->shard, &read);
    nk_buf_deinit(&selected);
}

/* Gives a shard to each idle part, and responds once all parts remain idle. A shard without a
 * leader is normally skipped, because waiting for it could fail the whole call. */
static void continue_listing(struct call *call)
{
    struct keyspace_client *client = call->calls->client;
    const struct gateway_router *router = gateway_dispatcher_router(client->dispatcher);
    bool is_running = false;
    for (struct part *part = call->parts; part < call->parts + PARTS_MAX; part++) {
        while (!part->shard.is_running && call->next_shard < call->end_shard) {
            uint32_t shard = call->next_shard++;
            if (call->waits_for_shards || gateway_router_has_leader(router, shard)) {
                list_shard(part, shard);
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

static void start_listing(struct call *call)
{
    keyspace_states_collect_expected(call->calls, &call->arena, &call->expected_names);
    continue_listing(call);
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
        nk_buf_append(&call->keyspaces, nk_bytes_of(&keyspace, sizeof(void *)));
    }
    continue_listing(call);
}

/* ---- Reads ---- */

static bool has_record(const struct call *call, const char *name)
{
    return gateway_authorizer_find_keyspace(call->calls->authorizer, name,
                                            &(struct gateway_keyspace){0});
}

/* A mistyped name must not look like an empty keyspace. */
static bool is_unknown(const struct call *call, const char *name, const keyspace_response *result)
{
    return result->status != NULL && !result->status->has_data &&
           !nk_keyspace_is_bound(result->status->instance) && !has_record(call, name);
}

static void handle_page_read(struct keyspace_call *shard, const keyspace_response *result)
{
    struct part *part = NK_CONTAINER_OF(shard, struct part, shard);
    struct call *call = part->call;
    if (result != NULL && etcd_error_of_response(result).err != NK_OK) {
        complete_call(call, etcd_error_of_response(result), NULL);
        return;
    }
    if (result != NULL && (result->n_results != 1 || result->results[0]->page == NULL ||
                           result->results[0]->position == NULL)) {
        keyspace_call_reject_response(shard);
        result = NULL;
    }
    if (result == NULL) {
        fail_with_shard_error(part);
        return;
    }
    if (is_unknown(call, shard->keyspace, result)) {
        complete_call(call, ETCD_NO_SUCH_KEYSPACE, NULL);
        return;
    }
    const keyspace_page *page = result->results[0]->page;
    Norikv__V1__ReadKeyspaceResponse response = NORIKV__V1__READ_KEYSPACE_RESPONSE__INIT;
    response.revision = result->results[0]->position->revision - 1;
    response.next_key = page->next_key;
    response.keys = nk_arena_alloc(&call->arena, (page->n_kvs + 1) * sizeof *response.keys);
    for (size_t i = 0; i < page->n_kvs; i++) {
        const etcd_key_value *kv = (const void *)nk_unpack(
            &mvccpb__key_value__descriptor, nk_bytes_of_binary(page->kvs[i]), &call->arena);
        if (kv == NULL) {
            keyspace_call_reject_response(shard);
            fail_with_shard_error(part);
            return;
        }
        Norikv__V1__ImportedKey *key = nk_arena_alloc(&call->arena, sizeof *key);
        norikv__v1__imported_key__init(key);
        key->key = kv->key;
        key->value = kv->value;
        key->create_revision = kv->create_revision;
        key->mod_revision = kv->mod_revision;
        key->version = kv->version;
        key->lease = kv->lease;
        response.keys[response.n_keys++] = key;
    }
    complete_call(call, ETCD_OK, &response.base);
}

static void read_page(struct call *call, const Norikv__V1__ReadKeyspaceRequest *request)
{
    if (!nk_cluster_node_id_valid(request->name) || request->key.len == 0) {
        complete_call(call,
                      ETCD_ERROR(NK_INVALID, request->key.len == 0 ? "the key must not be empty"
                                                                   : NK_KEYSPACE_NAME_TEXT),
                      NULL);
        return;
    }
    etcd_range_request range = ETCD_PB(RANGE_REQUEST__INIT);
    range.key = request->key;
    range.range_end = request->range_end;
    range.revision = request->revision;
    range.keys_only = request->keys_only;
    Norikv__Internal__V1__KeyspaceOp op = KEYSPACE_PB(OP__INIT);
    op.op_case = KEYSPACE_PB(OP__OP_RANGE);
    op.range = &range;
    op.skip_count = true;
    Norikv__Internal__V1__KeyspaceTxn txn = KEYSPACE_PB(TXN__INIT);
    txn.ops = (Norikv__Internal__V1__KeyspaceOp *[]){&op};
    txn.n_ops = 1;
    keyspace_read read = KEYSPACE_PB(READ__INIT);
    read.query_case = KEYSPACE_PB(READ__QUERY_TXN);
    read.txn = &txn;
    read.is_administrative = true;
    struct keyspace_call *shard = &call->parts[0].shard;
    shard->keyspace = request->name;
    shard->done = handle_page_read;
    keyspace_client_read(call->calls->client, shard, &read);
}

static void handle_page_exported(struct keyspace_call *shard, const keyspace_response *result)
{
    struct part *part = NK_CONTAINER_OF(shard, struct part, shard);
    if (result == NULL) {
        fail_with_shard_error(part);
        return;
    }

    /* A keyspace whose data has been lost must not be exported as an empty one either. */
    bool is_lost = result->status != NULL && result->status->instance == NK_KEYSPACE_DELETED;
    struct etcd_error error = is_lost || is_unknown(part->call, shard->keyspace, result)
                                  ? ETCD_NO_SUCH_KEYSPACE
                                  : etcd_export_check_response(result);
    complete_call(part->call, error, (const ProtobufCMessage *)result->export_page);
}

static void export_page(struct call *call, const Norikv__V1__ExportKeyspaceRequest *request)
{
    if (!nk_cluster_node_id_valid(request->name)) {
        complete_call(call, ETCD_ERROR(NK_INVALID, NK_KEYSPACE_NAME_TEXT), NULL);
        return;
    }
    struct keyspace_call *shard = &call->parts[0].shard;
    shard->keyspace = request->name;
    shard->done = handle_page_exported;
    keyspace_read read = KEYSPACE_PB(READ__INIT);
    read.is_administrative = true;
    etcd_export_select_page(request->cursor, shard, &read);
    keyspace_client_read(call->calls->client, shard, &read);
}

/* ---- Changes ---- */

static void handle_change_done(struct keyspace_change *change, struct etcd_error error)
{
    struct call *call = NK_CONTAINER_OF(change, struct call, change);
    Norikv__V1__ImportKeyspaceResponse imported = NORIKV__V1__IMPORT_KEYSPACE_RESPONSE__INIT;
    Norikv__V1__DeleteKeyspaceResponse deleted = NORIKV__V1__DELETE_KEYSPACE_RESPONSE__INIT;
    imported.revision = change->revision;
    complete_call(call, error,
                  change->kind == KEYSPACE_CHANGE_PUBLISH  ? &imported.base
                  : change->kind == KEYSPACE_CHANGE_DELETE ? &deleted.base
                                                           : &change->settings.base);
}

/* The caller sets any other parameters of call->change first. */
static void start_change(struct call *call, enum keyspace_change_kind kind, char *name)
{
    struct keyspace_change *change = &call->change;
    change->calls = call->calls;
    change->request = call->request;
    change->arena = &call->arena;
    change->kind = kind;
    change->settings.name = name;
    change->done = handle_change_done;
    if (nk_cluster_node_id_valid(name)) {
        keyspace_change_start(change);
    } else {
        complete_call(call, ETCD_ERROR(NK_INVALID, NK_KEYSPACE_NAME_TEXT), NULL);
    }
}

static void change_settings(struct call *call, const Norikv__V1__KeyspaceSettings *request)
{
    bool is_creation = call->request->op == GATEWAY_OP_CREATE_KEYSPACE;
    call->change.settings.quota_bytes = request->quota_bytes;
    call->change.settings.id = request->id;
    call->change.settings.adopt_data = request->adopt_data && !is_creation;
    start_change(call, is_creation ? KEYSPACE_CHANGE_CREATE : KEYSPACE_CHANGE_SET, request->name);
}

/* ---- Imports ---- */

static void handle_write_done(struct keyspace_call *shard, const keyspace_response *result)
{
    struct part *part = NK_CONTAINER_OF(shard, struct part, shard);
    if (result == NULL) {
        fail_with_shard_error(part);
        return;
    }
    Norikv__V1__ImportKeyspaceResponse response = NORIKV__V1__IMPORT_KEYSPACE_RESPONSE__INIT;
    response.revision = result->revision;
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
    if (request->step == STEP(FINISH)) {
        call->change.copy_id = request->import_id;
        call->change.copy = options;
        start_change(call, KEYSPACE_CHANGE_PUBLISH, request->name);
        return;
    }
    if (request->step == STEP(START)) {
        write.command_case = KEYSPACE_PB(WRITE__COMMAND_START_COPY);
        write.start_copy = &options;
    } else {
        write.command_case = KEYSPACE_PB(WRITE__COMMAND_DISCARD_COPY);
    }
    send_write(call, request->name, &write);
}

/* ---- Requests ---- */

static const ProtobufCMessageDescriptor *request_type_of(enum gateway_op op)
{
    switch (op) {
    case GATEWAY_OP_LIST_KEYSPACES:
        return &norikv__v1__list_keyspaces_request__descriptor;
    case GATEWAY_OP_READ_KEYSPACE:
        return &norikv__v1__read_keyspace_request__descriptor;
    case GATEWAY_OP_EXPORT_KEYSPACE:
        return &norikv__v1__export_keyspace_request__descriptor;
    case GATEWAY_OP_IMPORT_KEYSPACE:
        return &norikv__v1__import_keyspace_request__descriptor;
    case GATEWAY_OP_DELETE_KEYSPACE:
        return &norikv__v1__delete_keyspace_request__descriptor;
    default:
        return &norikv__v1__keyspace_settings__descriptor;
    }
}

static void start_call(struct call *call)
{
    enum gateway_op op = call->request->op;
    const void *message = nk_unpack(request_type_of(op), call->request->message, &call->arena);
    norikv__v1__keyspace_settings__init(&call->change.settings);
    if (message == NULL) {
        complete_call(call, ETCD_ERROR(NK_INVALID, "the request is malformed"), NULL);
    } else if (op == GATEWAY_OP_LIST_KEYSPACES) {
        call->waits_for_shards =
            ((const Norikv__V1__ListKeyspacesRequest *)message)->waits_for_shards;
        start_listing(call);
    } else if (op == GATEWAY_OP_READ_KEYSPACE) {
        read_page(call, message);
    } else if (op == GATEWAY_OP_EXPORT_KEYSPACE) {
        export_page(call, message);
    } else if (op == GATEWAY_OP_IMPORT_KEYSPACE) {
        import_keyspace(call, message);
    } else if (op == GATEWAY_OP_DELETE_KEYSPACE) {
        start_change(call, KEYSPACE_CHANGE_DELETE,
                     ((const Norikv__V1__DeleteKeyspaceRequest *)message)->name);
    } else {
        change_settings(call, message);
    }
}

static struct call *new_call(struct etcd_calls *calls, struct gateway_request *request)
{
    struct call *call = nk_alloc_zero(1, sizeof *call);
    call->calls = calls;
    call->request = request;
    call->end_shard = calls->total_shards;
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
    return call;
}

void etcd_keyspaces_list(struct etcd_calls *calls, struct gateway_request *step,
                         const uint32_t *shard)
{
    struct call *call = new_call(calls, step);
    call->is_step = true;
    if (shard != NULL) {
        call->first_shard = call->next_shard = *shard;
        call->end_shard = *shard + 1;
    }
    start_listing(call);
}

void etcd_keyspaces_accept(struct etcd_calls *calls, struct gateway_request *request)
{
    struct call *call = new_call(calls, request);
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
    } else {
        start_call(call);
    }
}

void etcd_keyspaces_cancel(struct gateway_request *request)
{
    if (request->entry != NULL) {
        free_call(request->entry);
    }
}
