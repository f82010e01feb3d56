#include "services/admin/state/keyspace_survey.h"

#include "common/base/alloc.h"
#include "common/registry/user_list.h"
#include "common/registry/users.h"
#include "common/service/version.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/keyspace.pb-c.h"
#include "services/admin/state/keyspaces.h"

typedef Norikv__Internal__V1__UserList user_list;

struct keyspace_survey {
    struct admin *admin;

    /* Set if this process has seen a cluster version without records. */
    bool has_seen_earlier_version;

    /* The epoch of the user list that has the records of the listed shards, or 0 while idle. */
    uint64_t epoch;
    bool *is_listed;
    uint32_t listed_count;

    /* The shards are tried in rotation, so that an unavailable one does not block the others. */
    struct nk_call call;
    struct nk_buf request;
    bool call_in_progress;
    uint64_t retry_us;
};

struct keyspace_survey *keyspace_survey_new(struct admin *admin)
{
    struct keyspace_survey *survey = nk_alloc_zero(1, sizeof *survey);
    survey->admin = admin;
    Norikv__Internal__V1__KeyspaceRead read = NORIKV__INTERNAL__V1__KEYSPACE_READ__INIT;
    read.query_case = NORIKV__INTERNAL__V1__KEYSPACE_READ__QUERY_LIST_KEYSPACES;
    nk_pack(&read.base, &survey->request);
    return survey;
}

static void reset_survey(struct keyspace_survey *survey)
{
    if (survey->call_in_progress) {
        nk_call_cancel(&survey->call);
    }
    survey->call_in_progress = false;
    nk_free(survey->is_listed);
    survey->is_listed = NULL;
    survey->listed_count = 0;
    survey->epoch = 0;
}

void keyspace_survey_free(struct keyspace_survey **survey)
{
    if (*survey != NULL) {
        reset_survey(*survey);
        nk_buf_deinit(&(*survey)->request);
        nk_free(*survey);
        *survey = NULL;
    }
}

/* A keyspace with another instance has had a record, and is adopted only by an operator. */
static void add_missing_records(struct admin *admin,
                                const Norikv__Internal__V1__KeyspaceResponse *listing)
{
    for (size_t i = 0; i < listing->n_keyspaces; i++) {
        keyspace_record record = NORIKV__INTERNAL__V1__KEYSPACE_RECORD__INIT;
        record.name = listing->keyspaces[i]->name;
        if (listing->keyspaces[i]->id == 0 && strcmp(record.name, NK_DEFAULT_KEYSPACE) != 0 &&
            keyspaces_find(admin, record.name) == NULL && keyspaces_add(admin, &record)) {
            (void)system_record_save_indexed(admin->users);
        }
    }
}

static void handle_shard_listed(struct nk_call *call, enum nk_err err, const char *,
                                struct nk_bytes response)
{
    struct keyspace_survey *survey = NK_CONTAINER_OF(call, struct keyspace_survey, call);
    survey->call_in_progress = false;
    Norikv__Internal__V1__KeyspaceResponse *listing =
        err == NK_OK && survey->epoch == system_record_epoch(survey->admin->users)
            ? norikv__internal__v1__keyspace_response__unpack(NULL, response.size, response.data)
            : NULL;
    if (listing == NULL) {
        survey->retry_us = admin_now_us(survey->admin) + NK_USERS_POLL_INTERVAL_US;
        return;
    }
    add_missing_records(survey->admin, listing);
    survey->is_listed[call->shard] = true;
    survey->listed_count++;
    message_free(listing);
}

static void list_next_shard(struct keyspace_survey *survey)
{
    uint32_t shard = survey->call.shard;
    do {
        shard = (shard + 1) % survey->admin->identity.total_shards;
    } while (survey->is_listed[shard]);
    survey->call = (struct nk_call){
        .callee = NK_CALLEE_LEADER,
        .shard = shard,
        .op = SHARD_OP(KEYSPACE_POLL),
        .request = nk_buf_bytes(&survey->request),
        .timeout_us = NK_USERS_PROPAGATION_US,
        .done = handle_shard_listed,
    };
    survey->call_in_progress = true;
    nk_call_begin(survey->admin->calls, &survey->call);
}

/* Returns the user list once it is loaded and has records, and otherwise NULL. A cluster that has
 * neither had users nor been upgraded keeps its empty list until the first command needs it. */
static user_list *migrate_list(struct keyspace_survey *survey)
{
    struct admin *admin = survey->admin;
    if (!keyspaces_are_enabled(admin)) {
        survey->has_seen_earlier_version |= admin->cluster_version != NK_VERSION_UNKNOWN;
        return NULL;
    }
    user_list *list = system_record_value(admin->users);
    if (list == NULL && admin->active &&
        system_record_is_complete(admin->users, system_record_last_ticket(admin->users))) {
        (void)system_record_refresh(admin->users);
    } else if (list != NULL && (survey->has_seen_earlier_version || !nk_user_list_is_new(list))) {
        keyspaces_migrate(admin);
    }
    return list != NULL && list->has_records ? list : NULL;
}

void keyspace_survey_tick(struct keyspace_survey *survey)
{
    struct admin *admin = survey->admin;
    user_list *list = migrate_list(survey);
    if (survey->epoch != system_record_epoch(admin->users)) {
        reset_survey(survey);
    }
    if (list == NULL || !list->needs_survey || survey->call_in_progress ||
        admin_now_us(admin) < survey->retry_us) {
        return;
    }
    if (survey->epoch == 0) {
        survey->epoch = system_record_epoch(admin->users);
        survey->is_listed = nk_alloc_zero(admin->identity.total_shards, sizeof *survey->is_listed);
    }
    if (survey->listed_count < admin->identity.total_shards) {
        list_next_shard(survey);
    } else {
        list->needs_survey = false;
        (void)system_record_save_indexed(admin->users);
        reset_survey(survey);
    }
}
