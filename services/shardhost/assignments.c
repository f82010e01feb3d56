/* The life of a first use:
 *
 *     assignments_await -> look here: the own replica of the system shard may know the record
 *                       -> record:    propose it, if that replica leads
 *                       -> ask:       else its leader's host, as a gateway would
 *                       -> settle:    create the replica, or name the node that has one */

#include "services/shardhost/assignments.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/shardhost/founding.h"
#include "services/shardhost/peer_addresses.h"
#include "services/shardhost/placements.h"
#include "services/shardhost/replicas.h"

#define RETRY_US      (100 * NK_US_PER_MS) /* without an answer */
#define CONNECT_US    (5 * NK_US_PER_MS)   /* until a question is repeated that could not leave, */
#define ANSWER_US     (500 * NK_US_PER_MS) /* or was not answered; doubled each time */
#define ANSWER_US_MAX (2 * NK_US_PER_SEC)
#define SETTLED_US    (1 * NK_US_PER_SEC)  /* a shard of other stores is not looked up again */
#define LINK_IDLE_US  (10 * NK_US_PER_SEC) /* then it is closed: it carries heartbeats */

/* A shard without a replica here, for which a request has come. */
struct use {
    struct nk_list link;
    uint32_t shard;
    struct nk_list waiting; /* requests */
    bool known;
    struct raft_configuration first; /* if known */
    raft_index recorded;             /* the entry of the system shard that we proposed; 0: none */
    uint64_t asked;                  /* the id of our question to the leader; 0: none */
    bool reads;                      /* that asks for the record; else it is to write `first` */
    uint64_t wait_us;                /* for its answer, before it is repeated */
    uint64_t due_us;                 /* not known: ask again; known: forget */
};

struct assignments {
    struct nk_list uses;
    nk_peer link; /* to the shardhost that leads the system shard; 0: none */
    char address[NK_ADDRESS_BYTES_MAX + 1];
    uint64_t used_us;       /* when the link was needed last */
    uint64_t id_last;       /* of questions */
    raft_index own_last;    /* of the system shard: ours, and we knew all before it */
    bool unrecorded;        /* shards in use here have no record yet */
    raft_index complete_at; /* the last of these records; 0: not proposed */
    struct nk_arena arena;
};

void assignments_open(struct host *host)
{
    struct assignments *assignments = nk_alloc_zero(1, sizeof *assignments);
    struct founding founding;
    nk_list_init(&assignments->uses);
    nk_arena_init(&assignments->arena, 4 * NK_KIB, NK_FRAME_BYTES_MAX);
    assignments->unrecorded =
        founding_read(&host->env->meta, &founding) == NK_OK && founding.unrecorded;
    host->assignments = assignments;
}

static void free_use(struct use *use)
{
    NK_ASSERT(nk_list_empty(&use->waiting));
    nk_list_remove(&use->link);
    nk_free(use);
}

void assignments_close(struct host *host)
{
    struct assignments *assignments = host->assignments;
    if (assignments == NULL) {
        return;
    }
    assignments_expire(host, UINT64_MAX);
    while (!nk_list_empty(&assignments->uses)) {
        free_use(NK_CONTAINER_OF(assignments->uses.next, struct use, link));
    }
    nk_arena_deinit(&assignments->arena);
    nk_free(assignments);
    host->assignments = NULL;
}

void assignments_await(struct host *host, uint32_t shard, const struct request *request)
{
    struct nk_list *uses = &host->assignments->uses;
    struct use *use = NULL;
    for (struct nk_list *at = uses->next; at != uses && use == NULL; at = at->next) {
        struct use *other = NK_CONTAINER_OF(at, struct use, link);
        use = other->shard == shard ? other : NULL;
    }
    if (use == NULL) {
        use = nk_alloc_zero(1, sizeof *use);
        use->shard = shard;
        nk_list_init(&use->waiting);
        nk_list_append(uses, &use->link);
    }
    pending_wait(&host->pending, &use->waiting, pending_new(&host->pending, request));
}

static void refuse(struct host *host, struct use *use, enum nk_err err, const char *message)
{
    struct pending *pending;
    while ((pending = pending_first(&use->waiting)) != NULL) {
        replies_add(host->replies, pending->request.caller, err, message, NULL);
        pending_free(&host->pending, &pending);
    }
}

/* ---- Records ---- */

static struct nk_bytes key_of(uint32_t shard, char out[24])
{
    (void)snprintf(out, 24, "shard/%05u", shard);
    return nk_bytes_of_string(out);
}

/* The request that records `first`, unless there is a record. */
static void pack_put(uint32_t shard, const struct raft_configuration *first, struct nk_buf *out)
{
    char memory[24];
    struct nk_bytes key = key_of(shard, memory);
    struct nk_buf value = {0};
    raft_configuration_encode(first, &value);
    Norikv__V1__Version missing = NORIKV__V1__VERSION__INIT;
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    put.key = (ProtobufCBinaryData){key.size, (uint8_t *)key.data};
    put.value = (ProtobufCBinaryData){value.size, value.data};
    put.if_match = &missing;
    size_t size = norikv__v1__put_request__get_packed_size(&put);
    (void)norikv__v1__put_request__pack(&put, nk_buf_extend(out, size));
    nk_buf_deinit(&value);
}

static struct shard *system_shard(const struct host *host)
{
    struct shard *system = host->by_id[host->total_shards];
    return system != NULL && system->state == SHARD_RUNNING ? system : NULL;
}

/* The record, if the own replica of the system shard has it.  NK_NOT_FOUND, NK_WOULD_BLOCK. */
static enum nk_err read_record(const struct shard *system, uint32_t shard,
                               struct raft_configuration *out_first)
{
    char memory[24];
    struct kv_value found;
    struct nk_buf value = {0};
    enum nk_err err = kv_get(system->kv, key_of(shard, memory), LSM_MEMORY, &found, &value);
    if (err == NK_OK && !raft_configuration_decode(nk_buf_bytes(&value), out_first)) {
        err = NK_CORRUPT;
    }
    nk_buf_deinit(&value);
    return err;
}

static bool has_one_voter(const struct shard *system)
{
    const struct raft_configuration *members = raft_current_configuration(system->raft);
    size_t voters = 0;
    for (size_t i = 0; i < members->count; i++) {
        voters +=
            members->members[i].before == RAFT_VOTER || members->members[i].after == RAFT_VOTER;
    }
    return voters == 1;
}

static raft_index applied_index(const struct shard *system)
{
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_applied(system->db, &applied, &state);
    return applied.index;
}

/* Whether all entries of the system shard are applied, or ours: then its next entry finds what we
 * find now. */
static bool is_current(const struct host *host, const struct shard *system)
{
    struct raft_status status;
    raft_get_status(system->raft, host_now_us(host) / NK_US_PER_MS, &status);
    return status.last == applied_index(system) || status.last == host->assignments->own_last;
}

/* ---- Who gets a new shard ---- */

/* Adds the stores of this cluster whose shardhosts live, or those that do not. */
static size_t add_stores(const struct host *host, bool alive, uint64_t *stores, size_t count,
                         size_t capacity)
{
    const struct nk_cluster *cluster = nk_member_cluster(host->member);
    for (size_t i = 0; i < nk_cluster_member_count(cluster) && count < capacity; i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        bool ours =
            memcmp(member->cluster_id, host->identity.cluster_id, sizeof member->cluster_id) == 0;
        if (ours && member->store != 0 && member->store != host->identity.store &&
            !peer_addresses_lost(host, member->store) &&
            (member->state != NK_MEMBER_FAILED) == alive) {
            stores[count++] = member->store;
        }
    }
    return count;
}

/* The shardhost that leads the system shard; NULL: none is known. */
static const struct nk_cluster_member *find_leader(const struct host *host)
{
    const struct nk_cluster *cluster = nk_member_cluster(host->member);
    const struct shard *system = system_shard(host);
    const char *node = system != NULL ? shard_leader_node(system) : "";
    if (node[0] == '\0') {
        const struct nk_cluster_shard *told = nk_cluster_shard(cluster, host->total_shards);
        node = told != NULL ? told->leader_node : "";
    }
    return node[0] != '\0' ? nk_cluster_member(cluster, node, "shardhost") : NULL;
}

static bool contains(const uint64_t *stores, size_t count, uint64_t store)
{
    size_t i = 0;
    while (i < count && stores[i] != store) {
        i++;
    }
    return i < count;
}

/* What the group of a new shard begins with.  A gossip process that has just started names only
 * some stores, but the peers are known from before.  False: it names too few that live; the entries
 * of the shard would be acknowledged by fewer disks than the cluster has for them. */
static bool first_of(const struct host *host, uint32_t shard, struct raft_configuration *out_first)
{
    uint32_t factor = host->config->cluster.replication_factor;
    uint64_t peers[NK_MEMBERS_MAX];
    size_t peer_count = peer_addresses_stores(host, peers, NK_COUNT_OF(peers));
    uint64_t stores[NK_MEMBERS_MAX] = {host->identity.store};
    size_t count = add_stores(host, true, stores, 1, NK_COUNT_OF(stores));
    for (size_t i = 0; i < peer_count && count < NK_COUNT_OF(stores); i++) {
        if (!contains(stores, count, peers[i]) && peers_heard(host->peers, peers[i])) {
            stores[count++] = peers[i]; /* gossip is not needed for a write */
        }
    }
    if (count < (nk_min_size(factor, peer_count + 1) + 1) / 2) {
        return false;
    }
    /* A store that does not live now comes back, as a rule.  So it gets a replica, too, as long as
     * the others are a majority. */
    size_t most = nk_min_size(factor, 2 * count - 1);
    count = add_stores(host, false, stores, count, most);
    for (size_t i = 0; i < peer_count && count < most; i++) {
        if (!contains(stores, count, peers[i])) {
            stores[count++] = peers[i];
        }
    }
    /* Of two replicas one votes.  So that the other store may die, it is the same one for all
     * shards: the one that leads the system shard. */
    const struct nk_cluster_member *leader = find_leader(host);
    uint64_t voter = count == 2 && leader != NULL && leader->store == stores[1] ? stores[1] : 0;
    struct placement_plan plan =
        placement_begin(shard, factor, voter != 0 ? voter : stores[0], stores, count);
    *out_first = placements_first(&plan, host->replica_ids.highest[shard] + 1);
    return true;
}

/* ---- This host leads the system shard ---- */

static enum nk_err propose(struct host *host, struct shard *system, uint32_t shard,
                           const struct raft_configuration *first, raft_index *out_index)
{
    bool current = is_current(host, system);
    struct nk_buf put = {0};
    pack_put(shard, first, &put);
    enum nk_err err = shard_propose_own(system, KV_OP_PUT, nk_buf_bytes(&put), out_index);
    if (err == NK_OK) {
        host->assignments->own_last = current ? *out_index : 0;
    }
    nk_buf_deinit(&put);
    return err;
}

/* Proposes a record, which counts once it can be read.  It is certain at once if the system shard
 * has one voter, there was no record (`missing`), and the new group has no member elsewhere: those
 * could hear of the group, and go on with it, although a crash here takes the record back. */
static void record(struct host *host, struct shard *system, struct use *use, bool missing)
{
    struct raft_configuration first;
    if (!first_of(host, use->shard, &first)) {
        return;
    }
    bool certain = missing && first.count == 1 && has_one_voter(system);
    if (use->recorded > applied_index(system) || (certain && !is_current(host, system))) {
        return;
    }
    if (propose(host, system, use->shard, &first, &use->recorded) == NK_OK && certain) {
        use->known = true;
        use->first = first;
    }
}

/* ---- Another host leads it ---- */

static void close_link(struct host *host)
{
    struct assignments *assignments = host->assignments;
    host->env->net.ops->close(host->env->net.ctx, assignments->link);
    assignments->link = 0;
}

static bool open_link(struct host *host, const struct nk_cluster_member *leader)
{
    struct assignments *assignments = host->assignments;
    const struct nk_net *net = &host->env->net;
    assignments->used_us = host_now_us(host);
    if (assignments->link != 0 && strcmp(assignments->address, leader->bus_address) != 0) {
        close_link(host);
    }
    if (assignments->link == 0) {
        (void)snprintf(assignments->address, sizeof assignments->address, "%s",
                       leader->bus_address);
        if (net->ops->open(net->ctx, leader->bus_address, NK_LINK_REQUEST, &assignments->link) !=
            NK_OK) {
            assignments->link = 0;
        }
    }
    return assignments->link != 0;
}

/* False: the link is not connected yet. */
static bool send_request(struct host *host, const struct nk_cluster_member *leader, uint64_t id,
                         Norikv__Internal__V1__ShardOp op, struct nk_bytes request)
{
    const struct nk_net *net = &host->env->net;
    Norikv__Internal__V1__ShardRequest message = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
    message.id = id;
    message.shard = host->total_shards;
    message.op = op;
    message.request = (ProtobufCBinaryData){request.size, (uint8_t *)request.data};
    message.timeout_ms = ANSWER_US_MAX / NK_US_PER_MS;
    Norikv__Internal__V1__ShardRequest *list[] = {&message};
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.incarnation = leader->incarnation;
    batch.requests = list;
    batch.n_requests = 1;
    struct nk_buf frame = {0};
    nk_frame_pack(&frame, NK_FRAME_SHARD_REQUESTS, &batch.base);
    bool sent = net->ops->send(net->ctx, host->assignments->link, nk_buf_bytes(&frame)) == NK_OK;
    nk_buf_deinit(&frame);
    return sent;
}

/* Asks the leader to record our proposal, or, after that was refused, what is recorded.  A question
 * without an answer is repeated as it was, with its id: a late answer to the first one counts. */
static void ask(struct host *host, struct use *use, bool read)
{
    const struct nk_cluster_member *leader = find_leader(host);
    use->due_us = host_now_us(host) + RETRY_US;
    if (leader == NULL && host->by_id[host->total_shards] != NULL &&
        host->by_id[host->total_shards]->state == SHARD_QUARANTINED) {
        refuse(host, use, NK_QUARANTINED,
               "SHARD_QUARANTINED: the system shard, which new shards need, is damaged");
    }
    if (leader == NULL || !open_link(host, leader)) {
        return;
    }
    if (use->asked == 0) {
        if (!read && !first_of(host, use->shard, &use->first)) {
            return;
        }
        use->asked = ++host->assignments->id_last;
        use->reads = read;
        use->wait_us = 0;
    }
    struct nk_buf request = {0};
    if (read) {
        char memory[24];
        struct nk_bytes key = key_of(use->shard, memory);
        Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
        get.key = (ProtobufCBinaryData){key.size, (uint8_t *)key.data};
        size_t size = norikv__v1__get_request__get_packed_size(&get);
        (void)norikv__v1__get_request__pack(&get, nk_buf_extend(&request, size));
    } else {
        pack_put(use->shard, &use->first, &request);
    }
    bool sent = send_request(host, leader, use->asked,
                             read ? NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET
                                  : NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT,
                             nk_buf_bytes(&request));
    nk_buf_deinit(&request);
    use->wait_us = nk_max_u64(2 * use->wait_us, sent ? ANSWER_US : CONNECT_US);
    use->wait_us = nk_min_u64(use->wait_us, ANSWER_US_MAX);
    use->due_us = host_now_us(host) + use->wait_us;
}

static bool read_answer(struct nk_arena *arena, const Norikv__Internal__V1__ShardReply *reply,
                        struct raft_configuration *out_first)
{
    const Norikv__V1__GetResponse *found = (const Norikv__V1__GetResponse *)nk_unpack(
        &norikv__v1__get_response__descriptor,
        nk_bytes_of(reply->response.data, reply->response.len), arena);
    return found != NULL &&
           raft_configuration_decode(nk_bytes_of(found->value.data, found->value.len), out_first);
}

static void take_answer(struct host *host, struct use *use,
                        const Norikv__Internal__V1__ShardReply *reply)
{
    enum nk_err err = (enum nk_err)reply->err;
    use->asked = 0;
    use->due_us = host_now_us(host) + RETRY_US;
    if (err == NK_EXISTS && !use->reads) {
        ask(host, use, true);
    } else if (err == NK_OK) {
        use->known = !use->reads || read_answer(&host->assignments->arena, reply, &use->first);
    } else if (err == NK_NO_SPACE) {
        refuse(host, use, err, reply->message);
    }
}

bool assignments_receive(struct host *host, nk_peer from, struct nk_bytes message)
{
    struct assignments *assignments = host->assignments;
    if (assignments->link == 0 || from != assignments->link) {
        return false;
    }
    const Norikv__Internal__V1__ShardReplies *batch =
        (const Norikv__Internal__V1__ShardReplies *)nk_unpack(
            &norikv__internal__v1__shard_replies__descriptor, message, &assignments->arena);
    for (size_t i = 0; batch != NULL && i < batch->n_replies; i++) {
        struct nk_list *uses = &assignments->uses;
        for (struct nk_list *at = uses->next; at != uses; at = at->next) {
            struct use *use = NK_CONTAINER_OF(at, struct use, link);
            if (!use->known && use->asked == batch->replies[i]->id && use->asked != 0) {
                take_answer(host, use, batch->replies[i]);
                break;
            }
        }
    }
    nk_arena_reset(&assignments->arena);
    return batch != NULL;
}

/* ---- The end of a first use ---- */

static void go_on(struct host *host, struct use *use)
{
    struct pending *pending;
    while ((pending = pending_first(&use->waiting)) != NULL) {
        pending_resume(pending);
        pending->request.shard = host->by_id[use->shard];
        nk_list_append(&host->ready, &pending->link);
    }
}

/* The replicas are on other stores. */
static void redirect(struct host *host, struct use *use)
{
    uint64_t store = use->first.members[0].store;
    const char *node = store != host->identity.store
                           ? nk_cluster_node_of(nk_member_cluster(host->member), store)
                           : "";
    struct pending *pending;
    while ((pending = pending_first(&use->waiting)) != NULL) {
        replies_not_leader(host->replies, pending->request.caller, node);
        pending_free(&host->pending, &pending);
    }
}

static void create(struct host *host, struct use *use, raft_id replica)
{
    struct shard *shard;
    if (replica <= host->replica_ids.highest[use->shard]) {
        /* It was here and has moved, or its log was lost. */
        redirect(host, use);
        return;
    }
    enum nk_err err = replicas_create(host, use->shard, replica, &use->first, &shard);
    if (err == NK_OK) {
        shard_campaign(shard);
        go_on(host, use);
    } else if (err == NK_BUSY) {
        refuse(host, use, err, HOST_SHORTAGE_TEXT);
    } else {
        refuse(host, use, NK_UNAVAILABLE, "the shard could not be opened");
    }
}

static void settle(struct host *host, struct use *use)
{
    for (size_t i = 0; i < use->first.count; i++) {
        const struct raft_member *member = &use->first.members[i];
        if (member->store == host->identity.store && member->after == RAFT_VOTER) {
            create(host, use, member->id);
            return;
        }
    }
    redirect(host, use); /* a learner is created by the first message of its leader */
}

/* The system shard cannot elect a leader here: the disk is full. */
static bool lacks_log(struct shard *system, const char **out_message)
{
    struct host *host = system->host;
    if (group_commit_refusal(host->commit, out_message) == NK_NO_SPACE) {
        return true;
    }
    *out_message = disk_full_message(&host->disk);
    return replicas_lacks_space(system);
}

/* Whether another host leads the system shard than the one that was asked last. */
static bool leader_moved(const struct host *host)
{
    const struct assignments *assignments = host->assignments;
    const struct nk_cluster_member *leader = assignments->link != 0 ? find_leader(host) : NULL;
    return leader != NULL && strcmp(leader->bus_address, assignments->address) != 0;
}

/* True: it is over. */
static bool advance(struct host *host, struct use *use, uint64_t now_us)
{
    if (host->by_id[use->shard] != NULL) { /* a message of its group may have created it */
        go_on(host, use);
        return true;
    }
    struct shard *system = system_shard(host);
    /* NK_WOULD_BLOCK: the record may be in a table.  The apply of another one brings it into
     * memory. */
    enum nk_err err = NK_WOULD_BLOCK;
    if (!use->known && system != NULL) {
        err = read_record(system, use->shard, &use->first);
        use->known = err == NK_OK;
    }
    const char *message;
    if (!use->known && system != NULL && system->leads) {
        record(host, system, use, err == NK_NOT_FOUND);
    } else if (!use->known && system != NULL && system->may_lead && lacks_log(system, &message)) {
        refuse(host, use, NK_NO_SPACE, message);
    } else if (!use->known && now_us >= use->due_us) {
        ask(host, use, use->asked != 0 && use->reads);
    }
    if (use->known && !nk_list_empty(&use->waiting)) {
        settle(host, use);
        use->due_us = now_us + SETTLED_US;
    }
    return host->by_id[use->shard] != NULL || (use->known && now_us >= use->due_us);
}

/* ---- Data of earlier releases ---- */

static void record_used(struct host *host)
{
    struct assignments *assignments = host->assignments;
    struct shard *system = system_shard(host);
    if (system == NULL || !system->leads) {
        return;
    }
    raft_index index = 1;
    for (uint32_t id = 0; assignments->complete_at == 0 && id < host->total_shards; id++) {
        const struct raft_configuration alone = {
            .members = {{nk_max_u64(host->replica_ids.highest[id], 1), host->identity.store,
                         RAFT_VOTER, RAFT_VOTER}},
            .count = 1,
        };
        if (host->by_id[id] != NULL && propose(host, system, id, &alone, &index) != NK_OK) {
            return; /* too much at once: the next tick begins again, and changes nothing twice */
        }
    }
    if (assignments->complete_at == 0) {
        assignments->complete_at = index;
    }
    struct founding founding;
    if (applied_index(system) >= assignments->complete_at &&
        founding_read(&host->env->meta, &founding) == NK_OK) {
        assignments->unrecorded = false;
        founding.unrecorded = false;
        /* If that fails, the next start records them again. */
        (void)!founding_write(&host->env->meta, &founding);
    }
}

bool assignments_complete(const struct host *host)
{
    return !host->assignments->unrecorded;
}

/* ---- The tick ---- */

uint64_t assignments_tick(struct host *host)
{
    struct assignments *assignments = host->assignments;
    uint64_t now_us = host_now_us(host);
    uint64_t next_us = UINT64_MAX;
    if (assignments->unrecorded) {
        record_used(host);
    }
    struct nk_list *uses = &assignments->uses;
    bool ask_anew = !nk_list_empty(uses) && leader_moved(host);
    for (struct nk_list *at = uses->next; at != uses;) {
        struct use *use = NK_CONTAINER_OF(at, struct use, link);
        at = at->next;
        if (ask_anew && !use->known) {
            use->due_us = now_us;
            use->wait_us = 0;
        }
        if (advance(host, use, now_us)) {
            free_use(use);
        } else {
            next_us = nk_min_u64(next_us, use->due_us > now_us ? use->due_us : now_us + RETRY_US);
        }
    }
    return next_us;
}

void assignments_expire(struct host *host, uint64_t now_us)
{
    struct assignments *assignments = host->assignments;
    struct nk_list *uses = &assignments->uses;
    for (struct nk_list *at = uses->next; at != uses; at = at->next) {
        pending_expire(&host->pending, &NK_CONTAINER_OF(at, struct use, link)->waiting, now_us);
    }
    if (assignments->link != 0 && now_us >= assignments->used_us + LINK_IDLE_US) {
        close_link(host);
    }
}
