#include "services/gateway/etcd/keyspace_change.h"

#include "common/base/keyspace_instance.h"
#include "common/registry/users.h"
#include "common/service/schema.h"
#include "common/service/version.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/gateway/api/admin_proxy.h"

#define ACTION(name) NORIKV__INTERNAL__V1__KEYSPACE_CHANGE__ACTION__##name

static bool is_default(const struct keyspace_change *change)
{
    return strcmp(change->settings.name, NK_DEFAULT_KEYSPACE) == 0;
}

static bool is_write(const struct keyspace_change *change)
{
    return change->kind == KEYSPACE_CHANGE_DELETE || change->kind == KEYSPACE_CHANGE_PUBLISH;
}

/* The instance of the default keyspace is always 0, so replacing or emptying it needs the admin
 * process only to check for its users. */
static bool needs_record(const struct keyspace_change *change)
{
    return !is_write(change) || !is_default(change) ||
           (change->calls->has_users && change->kind == KEYSPACE_CHANGE_DELETE);
}

static void fail_with_shard_error(struct keyspace_change *change)
{
    const struct gateway_request *failed = &change->shard.internal.request;
    change->done(change, ETCD_ERROR(failed->err, failed->text));
}

/* ---- The write to the shard ---- */

static void handle_write_done(struct keyspace_call *shard, const keyspace_response *response)
{
    struct keyspace_change *change = NK_CONTAINER_OF(shard, struct keyspace_change, shard);
    if (response == NULL) {
        fail_with_shard_error(change);
        return;
    }
    struct etcd_error error = etcd_error_of_response(response);
    if (response->error == KEYSPACE_PB(ERROR__KEYSPACE_ERROR_OTHER_INSTANCE)) {
        error.text = "another command has changed the keyspace at the same time; check its state "
                     "with \"keyspace list\"";
    } else if (error.err == NK_EXISTS && change->kind == KEYSPACE_CHANGE_CREATE) {
        error.text = NK_KEYSPACE_EXISTS_TEXT;
    } else if (error.err == NK_NOT_FOUND && change->has_removed_record) {
        error = ETCD_OK;
    }
    change->revision = response->revision;
    change->done(change, error);
}

static void write_to_shard(struct keyspace_change *change, uint64_t new_instance)
{
    keyspace_write write = KEYSPACE_PB(WRITE__INIT);
    write.new_instance = new_instance;
    if (change->kind == KEYSPACE_CHANGE_PUBLISH) {
        write.command_case = KEYSPACE_PB(WRITE__COMMAND_FINISH_COPY);
        write.copy_id = change->copy_id;
        write.finish_copy = &change->copy;
    } else if (change->kind == KEYSPACE_CHANGE_DELETE) {
        write.command_case = KEYSPACE_PB(WRITE__COMMAND_DROP);
    } else {
        write.command_case = KEYSPACE_PB(WRITE__COMMAND_BIND);
        write.bind = change->kind == KEYSPACE_CHANGE_SET;
    }
    change->shard.done = handle_write_done;
    keyspace_client_write(change->calls->client, &change->shard, &write);
}

/* ---- The record ---- */

/* Returns whether the shard has a keyspace of this name, which may be empty. */
static bool exists_in_shard(const struct keyspace_change *change)
{
    return change->status->has_data || nk_keyspace_is_bound(change->status->instance) ||
           is_default(change);
}

void keyspace_change_handle_record(void *, struct gateway_request *record_request)
{
    struct keyspace_change *change =
        NK_CONTAINER_OF(record_request, struct keyspace_change, record_request);
    if (record_request->err != NK_OK) {
        change->done(change, ETCD_ERROR(record_request->err, record_request->text));
        return;
    }
    const Norikv__Internal__V1__KeyspaceRecord *record =
        (const void *)nk_unpack(&norikv__internal__v1__keyspace_record__descriptor,
                                record_request->response, change->arena);
    if (record == NULL) {
        change->done(change, ETCD_ERROR(NK_CORRUPT, "the admin process sent an invalid record"));
        return;
    }
    change->settings.id = record->id;
    change->settings.quota_bytes = record->quota_bytes;
    change->settings.adopt_data &= change->kind == KEYSPACE_CHANGE_SET;
    if (change->kind == KEYSPACE_CHANGE_DELETE) {
        change->has_removed_record = record->name[0] != '\0';
        if (change->has_removed_record || exists_in_shard(change)) {
            write_to_shard(change, is_default(change) ? 0 : NK_KEYSPACE_DELETED);
        } else {
            change->done(change, ETCD_NO_SUCH_KEYSPACE);
        }
    } else if (change->kind == KEYSPACE_CHANGE_PUBLISH ||
               (record->id != change->status->instance &&
                (change->kind == KEYSPACE_CHANGE_CREATE || change->settings.adopt_data))) {
        write_to_shard(change, record->id);
    } else {
        change->done(change, ETCD_OK);
    }
}

static void change_record(struct keyspace_change *change,
                          Norikv__Internal__V1__KeyspaceChange__Action action)
{
    Norikv__Internal__V1__KeyspaceChange message = NORIKV__INTERNAL__V1__KEYSPACE_CHANGE__INIT;
    message.action = action;
    message.settings = &change->settings;
    struct nk_buf packed = {0};
    nk_pack(&message.base, &packed);
    change->record_request = (struct gateway_request){.op = GATEWAY_OP_SET_KEYSPACE,
                                                      .user = change->request->user,
                                                      .deadline_us = change->request->deadline_us};
    admin_proxy_forward(change->calls->admin, &change->record_request, "ChangeKeyspace",
                        nk_buf_bytes(&packed), nk_mono_us(&change->calls->client->clock));
    nk_buf_deinit(&packed);
}

/* ---- The state of the shard ---- */

static uint64_t new_instance(const struct keyspace_change *change)
{
    return is_default(change) ? 0 : nk_keyspace_new_instance(nk_prng_next(&change->calls->prng));
}

/* A name that is bound but has no data can be created again, because a recovery may have lost its
 * record. The admin process rejects the creation if the record exists. */
static void create_record(struct keyspace_change *change)
{
    Norikv__V1__KeyspaceSettings *settings = &change->settings;
    settings->id = nk_keyspace_is_bound(settings->id) ? settings->id : new_instance(change);
    if (is_default(change) ||
        (change->status->has_data && change->status->instance != settings->id)) {
        change->done(change, ETCD_ERROR(NK_EXISTS, NK_KEYSPACE_EXISTS_TEXT));
    } else {
        settings->adopt_data = !exists_in_shard(change);
        change_record(change, ACTION(CREATE));
    }
}

static void handle_status(struct keyspace_call *shard, const keyspace_response *response)
{
    struct keyspace_change *change = NK_CONTAINER_OF(shard, struct keyspace_change, shard);
    if (response != NULL && response->status == NULL) {
        keyspace_call_reject_response(shard);
    }
    if (response == NULL || response->status == NULL) {
        fail_with_shard_error(change);
        return;
    }
    change->status = response->status;
    shard->instance = response->status->instance;
    switch (change->kind) {
    case KEYSPACE_CHANGE_CREATE:
        create_record(change);
        break;
    case KEYSPACE_CHANGE_SET:
        change->settings.id = is_default(change) ? 0 : shard->instance;
        change_record(change, exists_in_shard(change) ? ACTION(UPDATE_OR_CREATE) : ACTION(UPDATE));
        break;
    case KEYSPACE_CHANGE_DELETE:
        if (needs_record(change)) {
            change_record(change, ACTION(REMOVE));
        } else {
            write_to_shard(change, 0);
        }
        break;
    case KEYSPACE_CHANGE_PUBLISH:
        /* The shard rejects such a request or recognizes a repetition, so it needs no record. */
        if (response->status->has_data && !change->copy.replace) {
            write_to_shard(change, shard->instance);
        } else {
            change->settings.id = new_instance(change);
            change_record(change, ACTION(UPDATE_OR_CREATE));
        }
        break;
    }
}

void keyspace_change_start(struct keyspace_change *change)
{
    struct etcd_calls *calls = change->calls;
    change->shard = (struct keyspace_call){.done = handle_status,
                                           .keyspace = change->settings.name,
                                           .arena = change->arena,
                                           .parent = change->request};

    uint32_t version = nk_cluster_version(nk_gossip_client_cluster(calls->gossip_client));
    if (needs_record(change) && version == NK_VERSION_UNKNOWN) {
        change->done(change, ETCD_ERROR(NK_UNAVAILABLE,
                                        "this gateway does not know the cluster version yet"));
    } else if ((needs_record(change) || change->kind == KEYSPACE_CHANGE_DELETE) &&
               nk_schema_has(version, NK_SCHEMA_KEYSPACE_RECORDS)) {
        keyspace_read read = KEYSPACE_PB(READ__INIT);
        read.is_administrative = true;
        keyspace_client_read(calls->client, &change->shard, &read);
    } else if (is_write(change)) {
        write_to_shard(change, 0);
    } else {
        change->done(change, ETCD_ERROR(NK_CONFLICT, NK_KEYSPACE_VERSION_TEXT));
    }
}

void keyspace_change_cancel(struct keyspace_change *change)
{
    keyspace_call_cancel(&change->shard);
    admin_proxy_cancel(&change->record_request);
}
