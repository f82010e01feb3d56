/* The strings of the table are templates with the following fields:
 *
 *   {nodes}        the problem's nodes; abbreviated in text, and complete in a command
 *   {node}         the problem's only node, or the placeholder NODE if it has several
 *   {node_count}   the number of nodes
 *   {shards}       the problem's shards; abbreviated in text, and complete in a command
 *   {shard_count}  "1 shard", "7 shards" or "all shards"; uses `count` if no shards are listed
 *   {count}, {bytes}, {detail}  the fields of the same names
 *   {is|are}       the first word for one node, and otherwise the second
 *   {is/are}       the first word for one shard, and otherwise the second
 *
 * A command is split at its spaces before the fields are expanded. */

#include "services/gateway/health/advice.h"

#include <string.h>

#include "common/base/assert.h"
#include "common/base/units.h"
#include "common/service/cluster_id.h"
#include "common/service/node_list.h"
#include "common/service/shard_list.h"
#include "common/service/size_text.h"

#define REMEDIES_MAX      ((size_t)5)

#define DO(name)          .action = NORIKV__V1__REMEDY__ACTION__##name
#define RUN(text)         DO(RUN_COMMAND), .command = text

/* The severity and the reason of a row. */
#define WARNING           NK_SEVERITY(WARNING), ""
#define DEGRADED(reason)  NK_SEVERITY(DEGRADED), reason
#define UNHEALTHY(reason) NK_SEVERITY(UNHEALTHY), reason

/* A problem and its context. */
struct subject {
    const Norikv__V1__Problem *problem;
    const struct nk_problem_list *list;
    uint32_t total_shards;
    bool was_recovered;
    uint64_t short_id;
};

struct remedy_row {
    const char *description;
    Norikv__V1__Remedy__Action action;
    const char *command;
    bool only_if_lost;

    /* If this is not NULL, the remedy is omitted unless the function returns true. */
    bool (*applies)(const struct subject *subject);
};

struct advice_row {
    Norikv__V1__Problem__Code code;
    Norikv__V1__Problem__Severity severity;
    const char *reason;
    const char *category;
    const char *summary;

    /* The alternatives, in order of preference. */
    struct remedy_row remedies[REMEDIES_MAX];
};

static bool has_nodes(const struct subject *subject)
{
    return subject->problem->n_nodes > 0;
}

static bool has_no_nodes(const struct subject *subject)
{
    return !has_nodes(subject);
}

static bool has_only_data_shards(const struct subject *subject)
{
    const Norikv__V1__Problem *problem = subject->problem;
    return problem->n_shards > 0 && problem->shards[problem->n_shards - 1] < subject->total_shards;
}

/* A cluster that was created for a restore starts with all data shards closed. A recovery can close
 * all of them as well. */
static bool may_be_new_cluster(const struct subject *subject)
{
    return subject->problem->n_shards >= subject->total_shards && !subject->was_recovered;
}

static bool is_cluster_available(const struct subject *subject)
{
    return nk_problem_find(subject->list, NK_PROBLEM(SHARDS_UNAVAILABLE)) == NULL &&
           nk_problem_find(subject->list, NK_PROBLEM(NOT_BOOTSTRAPPED)) == NULL &&
           nk_problem_find(subject->list, NK_PROBLEM(NO_REGISTRY)) == NULL;
}

static bool lacks_users(const struct subject *subject)
{
    return strcmp(subject->problem->detail, "no-users") == 0 && is_cluster_available(subject);
}

/* Returns whether the problem has nodes, and all of them are running after a reset or a
 * salvage. */
static bool has_only_reset_nodes(const struct subject *subject)
{
    const Norikv__V1__Problem *resets =
        nk_problem_find(subject->list, NK_PROBLEM(LOST_DATA_NEEDED));
    size_t count = 0;
    for (size_t i = 0; resets != NULL && i < resets->n_nodes; i++) {
        for (size_t k = 0; k < subject->problem->n_nodes; k++) {
            count += strcmp(resets->nodes[i], subject->problem->nodes[k]) == 0;
        }
    }
    return count > 0 && count == subject->problem->n_nodes;
}

static bool has_no_reset_nodes(const struct subject *subject)
{
    return nk_problem_find(subject->list, NK_PROBLEM(LOST_DATA_NEEDED)) == NULL;
}

static bool has_stopped_nodes(const struct subject *subject)
{
    return has_nodes(subject) && !has_only_reset_nodes(subject);
}

/* Returns whether no shard is unavailable, closed, corrupt or diverged. Old data may otherwise be
 * the only good copy of a shard. */
static bool are_shards_intact(const struct subject *subject)
{
    for (size_t i = 0; i < subject->list->count; i++) {
        Norikv__V1__Problem__Code code = subject->list->items[i]->code;
        if (code == NK_PROBLEM(AWAITING_RESTORE) || code == NK_PROBLEM(RESTORING) ||
            code == NK_PROBLEM(SHARD_QUARANTINED) || code == NK_PROBLEM(REPLICAS_DIVERGED) ||
            code == NK_PROBLEM(SHARDS_DIVERGED) || code == NK_PROBLEM(REPLICAS_COMPARING) ||
            code == NK_PROBLEM(REPLICAS_REBUILDING) || code == NK_PROBLEM(REPLICAS_CORRUPT)) {
            return false;
        }
    }
    return is_cluster_available(subject);
}

/* clang-format off */
#define REOPENING_REMEDIES \
    {"To restore a new cluster, including its users and schedules, run", \
     RUN("norikvctl restore BACKUP"), .applies = may_be_new_cluster}, \
    {"To restore the keys from a backup that the backup list command shows, run", \
     RUN("norikvctl restore BACKUP --shards {shards} --replace")}, \
    {"To reopen the shards with their current contents instead, run", \
     RUN("norikvctl accept --shards {shards}")}

#define CANCELLATION_REMEDY \
    {"To cancel the decommission of {nodes} instead, run", \
     RUN("norikvctl decommission {node} --cancel"), .applies = has_nodes}

/* The rows are in order of urgency, and causes precede their symptoms. A problem that depends on
 * the admin process must be a warning, because /health does not wait for that process. */
static const struct advice_row rows[] = {
    {NK_PROBLEM(GATEWAY_NOT_READY), UNHEALTHY("gateway-not-ready"), "gateway",
     "this gateway is not ready: {detail}",
     {{"Check that the node has the cluster's secret in cluster.secret_file.", DO(MANUAL),
       .applies = lacks_users},
      {"Use another gateway.", DO(MANUAL), .applies = is_cluster_available},
      {"See \"A gateway is not ready\" in the troubleshooting guide.", DO(MANUAL)}}},
    {NK_PROBLEM(SHARD_QUARANTINED), DEGRADED("shard-quarantined"), "corrupt",
     "{nodes} has the only replica of these shards, and it is corrupt: {shards}",
     {{"Only their keys are unavailable. The node's shardhost log lists the corrupt files.",
       DO(MANUAL)},
      {"Restart {nodes}, which rebuilds the tables if the Raft log has all of their entries.",
       DO(MANUAL)},
      {"Otherwise, review the plan that deletes these replicas and closes their shards with",
       RUN("norikvctl recover --discard-corrupt")}}},
    {NK_PROBLEM(NO_LEADERS), UNHEALTHY("no-leaders"), "outage",
     "this gateway cannot reach the leader of any data shard", {{0}}},
    {NK_PROBLEM(RESTORING), DEGRADED("restoring"), "closed",
     "these shards reject requests until their restore completes: {shards}",
     {{"Wait while this command lists a running restore:", RUN("norikvctl operations")},
      REOPENING_REMEDIES}},
    {NK_PROBLEM(AWAITING_RESTORE), DEGRADED("awaiting-restore"), "closed",
     "these shards reject requests and are awaiting a restore: {shards}",
     {{"After a recovery, print the command that preserves the most data for each shard with",
       RUN("norikvctl recover")},
      REOPENING_REMEDIES}},
    {NK_PROBLEM(MIGRATION_HELD), DEGRADED("migration-pending"), "upgrade",
     "the cluster rejects writes, because its version is held before the previous release",
     {{"To migrate the data, which rules out a return to the earlier release, run",
       RUN("norikvctl cluster-version release")},
      {"To return to the earlier release instead, stop all nodes and reinstall it.", DO(MANUAL)}}},
    {NK_PROBLEM(MIGRATION_PENDING), DEGRADED("migration-pending"), "upgrade",
     "the cluster rejects writes until its data has been migrated from an earlier release",
     {{"Start a majority of the nodes with this release.", DO(MANUAL)}}},

    {NK_PROBLEM(NO_GOSSIP), DEGRADED("no-gossip"), "gossip",
     "this gateway cannot reach a gossip process",
     {{"Reads and writes are not affected. Restart the gossip process.", DO(MANUAL)}}},
    {NK_PROBLEM(STORE_FENCED), DEGRADED("store-fenced"), "fenced",
     "the {disk|disks} of {nodes} {was|were} cloned or rolled back",
     {{"See \"A store is fenced\" in the troubleshooting guide.", DO(MANUAL)}}},
    {NK_PROBLEM(NODE_DOWN), DEGRADED("node-down"), "repair", "{nodes} {is|are} not reporting",
     {{"Start {it|them} before you stop any other node.", DO(START_NODES),
       .applies = has_stopped_nodes},
      {"{It is|They are} running with {a new store|new stores} that "
       "the cluster has not admitted yet.",
       DO(MANUAL), .applies = has_only_reset_nodes},
      {"If {its|a node's} data is lost, start a replacement with the same node_id and an empty "
       "data directory.",
       DO(MANUAL), .only_if_lost = true, .applies = is_cluster_available},
      {"If {the|a} node is permanently lost and will not be replaced, run",
       RUN("norikvctl remove {node}"), .only_if_lost = true, .applies = is_cluster_available}}},
    {NK_PROBLEM(GATEWAY_ISOLATED), DEGRADED("node-down"), "gateway",
     "this gateway is not ready, because it cannot reach most of the cluster",
     {{"If the other nodes are down, no gateway is ready until they return or are recovered.",
       DO(MANUAL)},
      {"If they are running, check the network between them and this node.", DO(MANUAL),
       .applies = has_no_reset_nodes}}},
    {NK_PROBLEM(ZONE_DOWN), DEGRADED("node-down"), "zones",
     "{node_count} of the {count} nodes in zone {detail} are down",
     {{"Check the power and the network of the zone.", DO(MANUAL)}}},
    {NK_PROBLEM(NODE_SUSPECT), DEGRADED("node-down"), "gossip",
     "{nodes} {is|are} not responding to probes",
     {{"Check the {node's|nodes'} load and network if this lasts for more than a few seconds.",
       DO(MANUAL)}}},
    {NK_PROBLEM(GOSSIP_DOWN), DEGRADED("node-down"), "gossip",
     "on {nodes}, the shardhost is responding, but its gossip process is not",
     {{"The shards are not affected. Restart the gossip {process|processes}.", DO(MANUAL)}}},
    {NK_PROBLEM(DISK_STALLED), DEGRADED("disk-stalled"), "disk",
     "the {disk|disks} of {nodes} {is|are} stalled",
     {{"Check the kernel log, and replace a disk that does not recover.", DO(MANUAL)}}},
    {NK_PROBLEM(DISK_FULL), DEGRADED("disk-full"), "space",
     "the {disk|disks} of {nodes} {is|are} full",
     {{"Enlarge {it|them}, or delete keys. Dead records are reclaimed automatically.",
       DO(ENLARGE_DISKS)}}},
    {NK_PROBLEM(CERTIFICATE_EXPIRED), WARNING, "tls",
     "on {nodes}, a certificate in {detail} has expired",
     {{"Replace the file. The gateway reloads it without a restart.", DO(MANUAL)}}},

    {NK_PROBLEM(NOT_BOOTSTRAPPED), DEGRADED("not-bootstrapped"), "cluster",
     "the cluster has not finished bootstrapping, or no node that has joined it is running",
     {{"Start all nodes, and check /readyz on their shardhosts.", DO(START_NODES)}}},
    {NK_PROBLEM(NO_REGISTRY), DEGRADED("no-registry"), "cluster",
     "no node that has joined the cluster has reported to this gateway",
     {{"Start all nodes, and check /readyz on their shardhosts.", DO(START_NODES)}}},
    {NK_PROBLEM(SHARDS_UNAVAILABLE), DEGRADED("shards-unavailable"), "outage",
     "{shard_count} {has/have} no leader, and {rejects/reject} reads and writes",
     {{"Start the nodes that are down, with their original disks.", DO(START_NODES),
       .applies = has_stopped_nodes},
      {"If their data is permanently lost, preview a recovery with",
       RUN("norikvctl recover --lost {nodes}"), .only_if_lost = true, .applies = has_stopped_nodes},
      {"If this persists, preview a recovery that uses the intact data of these nodes with",
       RUN("norikvctl recover --lost {nodes}"), .applies = has_only_reset_nodes},
      {"If this persists, or if a recovery was interrupted, examine the replicas with",
       RUN("norikvctl recover"), .applies = has_no_nodes}}},

    {NK_PROBLEM(REPLICAS_CORRUPT), WARNING, "corrupt",
     "{nodes} has corrupt replicas of these shards: {shards}",
     {{"They are replaced automatically from the other replicas. Test the node's disk.",
       DO(MANUAL)}}},
    {NK_PROBLEM(REBUILD_NEEDS_SPACE), DEGRADED("rebuild-needs-space"), "space",
     "{nodes} {has|have} too little space to rebuild {its|their} diverged replicas",
     {{"Enlarge {its disk|their disks}.", DO(ENLARGE_DISKS)}}},
    {NK_PROBLEM(REPLICAS_DIVERGED), DEGRADED("replicas-diverged"), "verify",
     "{nodes} differs from {detail} in these shards, and no independent majority agrees: {shards}",
     {{"The shards are not moved or repaired. To see the keys that differ, run",
       RUN("norikvctl compare --shards {shards} --keys")},
      {"To keep the data of {node}, run",
       RUN("norikvctl accept --shards {shards} --from {node}")},
      {"To use a backup instead, run", RUN("norikvctl restore BACKUP --shards {shards} --replace"),
       .applies = has_only_data_shards}}},
    {NK_PROBLEM(SHARDS_DIVERGED), DEGRADED("replicas-diverged"), "verify",
     "the replicas of these shards have diverged: {shards}",
     {{"To see the keys that differ, run", RUN("norikvctl compare --shards {shards} --keys")},
      {"If the shards are not repaired automatically, keep one node's data with",
       RUN("norikvctl accept --shards {shards} --from NODE")}}},
    {NK_PROBLEM(REPLICAS_COMPARING), DEGRADED("replicas-diverged"), "verify",
     "{nodes} has found that the replicas of these shards differ: {shards}",
     {{"Wait while their data is compared, because a majority may agree.", DO(MANUAL)}}},
    {NK_PROBLEM(REPLICAS_REBUILDING), DEGRADED("replicas-diverged"), "verify",
     "{nodes} has diverged from the other replicas of these shards: {shards}",
     {{"Its replicas do not serve requests, and are rebuilt automatically.", DO(MANUAL)}}},
    {NK_PROBLEM(DATA_SET_ASIDE), WARNING, "verify",
     "{nodes} {keeps|keep} the data of diverged replicas in data_dir/diverged ({count} in total)",
     {{"Test the memory and the disk, and delete that directory when you no longer need it.",
       DO(MANUAL)}}},

    {NK_PROBLEM(LINK_DOWN), DEGRADED("link-down"), "network",
     "{nodes} {has|have} no working link to {detail}{count} of the other nodes",
     {{"Check the firewall and the MTU.", DO(MANUAL)}}},
    {NK_PROBLEM(PREVIOUS_STORE_NEEDED), WARNING, "repair",
     "{nodes} {has a new store|have new stores}",
     {{"Keep {its previous disk|their previous disks}, because shards may still need {it|them}.",
       DO(MANUAL)}}},
    {NK_PROBLEM(LOST_DATA_NEEDED), WARNING, "repair",
     "{nodes} {was|were} reset or salvaged, and {keeps|keep} {bytes} in data_dir/lost or "
     "data_dir/salvaged",
     {{"Do not delete the data, because it may be the last copy of some writes.", DO(MANUAL)}}},
    {NK_PROBLEM(LOST_DATA_RETAINED), WARNING, "space",
     "{nodes} {needs|need} the {bytes} in data_dir/lost, but that data may be the last copy of "
     "some writes",
     {{"Start any node that is down, or enlarge the disk.", DO(ENLARGE_DISKS)},
      {"To delete the directory instead, run", RUN("norikvctl release-data {node} lost"),
       .applies = is_cluster_available}}},
    {NK_PROBLEM(OUTDATED_TABLES_RETAINED), WARNING, "space",
     "{nodes} needs the {bytes} of its outdated tables for snapshots, but cannot confirm that the "
     "other replicas hold these shards: {shards}",
     {{"Start any node that is down, or enlarge the disk.", DO(ENLARGE_DISKS)},
      {"To delete the tables instead, run", RUN("norikvctl release-data {node} tables")}}},
    {NK_PROBLEM(SNAPSHOTS_NEED_SPACE), WARNING, "space",
     "{nodes} has too little space for the snapshots ({bytes}) of these shards: {shards}",
     {{"Enlarge its disk, or delete data.", DO(ENLARGE_DISKS)}}},
    {NK_PROBLEM(TENANTS_NEED_SPACE), WARNING, "space",
     "{nodes} {has|have} too little disk space for the puts of the largest tenants",
     {{"Enlarge {its disk|their disks}.", DO(ENLARGE_DISKS)},
      {"Alternatively, shrink the tenants that the logs name. To see their sizes, run",
       RUN("norikvctl keyspace list")}}},
    {NK_PROBLEM(BLOCKED_BY_SPACE), WARNING, "blocked",
     "{shard_count} cannot be repaired or moved: the nodes that could receive a replica have too "
     "little disk space",
     {{"Add a node.", DO(ADD_NODES)},
      {"Alternatively, enlarge the disks or delete data.", DO(ENLARGE_DISKS)}}},
    {NK_PROBLEM(BLOCKED_BY_NODE_COUNT), WARNING, "blocked",
     "{shard_count} cannot be repaired or moved: no other node can take a replica",
     {{"Add a node.", DO(ADD_NODES)}, CANCELLATION_REMEDY}},
    {NK_PROBLEM(BLOCKED_BY_DOWN_NODES), WARNING, "blocked",
     "{shard_count} cannot be repaired or moved: the nodes that could receive a replica are down, "
     "partitioned or being rebuilt",
     {{"Start those nodes, or add a node.", DO(MANUAL)}, CANCELLATION_REMEDY}},
    {NK_PROBLEM(BLOCKED_BY_LINKS), WARNING, "blocked",
     "{shard_count} cannot be repaired or moved: {its leader has/their leaders have} no working "
     "link to the nodes that could receive a replica",
     {{"Check the network between the nodes.", DO(MANUAL)}}},
    {NK_PROBLEM(BLOCKED_BY_STALLED_COPIES), WARNING, "blocked",
     "{shard_count} cannot be repaired or moved: earlier copies made no progress",
     {{"Check the logs of the nodes that sent and received the copies.", DO(MANUAL)}}},
    {NK_PROBLEM(REPLICAS_LAGGING), WARNING, "repair",
     "{nodes} {has|have} replicas that are not following their leaders ({count} in total)", {{0}}},
    {NK_PROBLEM(UNDER_REPLICATED), DEGRADED("under-replicated"), "repair",
     "{shard_count} {is/are} under-replicated",
     {{"Before you stop a node, run", RUN("norikvctl ok-to-stop NODE")}}},
    {NK_PROBLEM(REPLICATION_UNKNOWN), DEGRADED("replication-unknown"), "repair",
     "the replication state of {shard_count} is unknown, because no leader has reported it",
     {{"If this persists, check the load and the network of the nodes.", DO(MANUAL)}}},
    {NK_PROBLEM(NODE_NOT_JOINED), DEGRADED("node-not-joined"), "repair",
     "{nodes} {is|are} running, but {has|have} not joined the cluster",
     {{"If this persists, check /readyz on {its shardhost|their shardhosts}.", DO(MANUAL)}}},
    {NK_PROBLEM(TOO_FEW_NODES), DEGRADED("too-few-nodes"), "repair",
     "only {node_count} {node remains|nodes remain}, so the shards have fewer replicas than before",
     {{"Add nodes. The cluster needs {count} more.", DO(ADD_NODES)},
      {"To accept the lower redundancy instead, run",
       RUN("norikvctl placement set-replication-factor {node_count}")}}},
    {NK_PROBLEM(NODE_DEGRADED), WARNING, "leaders", "{nodes} {is|are} degraded: {detail}",
     {{"{Its|Their} leaders move to healthier nodes if there are any. For details, run",
       RUN("norikvctl nodes")}}},

    {NK_PROBLEM(ISSUERS_UNNAMED), WARNING, "tls",
     "warning: certificate users are not bound to an issuer (users: {count})",
     {{"An upgrade to 0.13.0 waits for unbound users, because they cannot log in at that version. "
       "Put the authorities that sign their certificates, including any intermediates, into FILE "
       "(docs/how-to/upgrade.md). When all nodes run 0.13.0, run",
       RUN("norikvctl user bind FILE")}}},
    {NK_PROBLEM(USERS_UNCONFIRMED), WARNING, "users",
     "warning: users have no access to their keyspaces after a recovery or a restore (users: "
     "{count})",
     {{"Their keyspaces may hold the keys of other tenants. Find the users with \"norikvctl user "
       "list\", and inspect the keys with \"norikvctl keyspace scan\". Only if the keys are the "
       "user's own, run",
       RUN("norikvctl user set NAME --confirm-keyspace")}}},
    {NK_PROBLEM(CERTIFICATE_EXPIRING), WARNING, "tls",
     "warning: on {nodes}, a certificate in {detail} is about to expire (days left: {count})",
     {{"Replace the file. The gateway reloads it without a restart.", DO(MANUAL)}}},
    {NK_PROBLEM(ABOVE_WATERMARK), WARNING, "space",
     "{nodes} {is above its|are above their} high watermark and {accepts|accept} new replicas only "
     "for repairs",
     {{0}}},
    {NK_PROBLEM(NO_SPARE_CAPACITY), WARNING, "space",
     "warning: too little disk space to repair the loss of a node ({bytes} short)",
     {{"Add a node, or enlarge the disks.", DO(MANUAL)}}},
    {NK_PROBLEM(LOST_DATA_LEFT), WARNING, "space",
     "notice: {nodes} {keeps|keep} {bytes} of old data in data_dir/lost",
     {{"It may hold writes that a recovery has lost. If you do not need it, run",
       RUN("norikvctl release-data {node} lost"), .applies = are_shards_intact}}},
    {NK_PROBLEM(SALVAGED_DATA_LEFT), WARNING, "space",
     "notice: {nodes} {keeps|keep} {bytes} of old data in data_dir/salvaged",
     {{"It may hold writes that a recovery has lost. If you do not need it, run",
       RUN("norikvctl release-data {node} salvaged"), .applies = are_shards_intact}}},
    {NK_PROBLEM(SEEDS_MISSING), WARNING, "seeds",
     "warning: {nodes} {has|have} no seeds to wait for, and could start a separate cluster with an "
     "empty disk",
     {{"Add the other nodes to cluster.seed_nodes, remove cluster.bootstrap_expect if it is 1, and "
       "restart {the node|one node at a time}.",
       DO(MANUAL)}}},
    {NK_PROBLEM(ZONE_MISSING), WARNING, "zones",
     "warning: node.zone is not set on {nodes}, so the effect of a zone failure is unknown",
     {{"Set node.zone on every node.", DO(MANUAL)}}},
    {NK_PROBLEM(ZONE_RISK), WARNING, "zones",
     "{shard_count} would not tolerate the loss of one of {its/their} zones", {{0}}},
    {NK_PROBLEM(ADMIN_UNAVAILABLE), WARNING, "admin",
     "no active admin process has responded, so problems with placement and backups are unknown",
     {{"If the system shard has a leader, check the admin process on the leader's node.",
       DO(MANUAL), .applies = is_cluster_available}}},
    {NK_PROBLEM(BACKUP_TARGET_FAILING), WARNING, "backup", "warning: the target is failing",
     {{"Check the log of the active admin process.", DO(MANUAL)}}},
    {NK_PROBLEM(BACKUP_TARGET_HUNG), WARNING, "backup", "warning: the target is not responding",
     {{"Check the server or the file system that stores the backups.", DO(MANUAL)}}},
    {NK_PROBLEM(BACKUP_DELETION_SUSPENDED), WARNING, "backup",
     "warning: deletion is suspended, because a second writer was detected, or a recovery or "
     "salvage restarted the system shard",
     {{"Follow \"Resume deletion\" in the manual, and then run",
       RUN("norikvctl backup resume-deletion")}}},
    {NK_PROBLEM(BACKUP_MISSING), WARNING, "backup",
     "warning: backups are missing from the target, so deletion stops and new backups may fail",
     {{"Mount the volume or move the unreachable backups to the target, and then run",
       RUN("norikvctl backup verify")},
      {"To give up an unreachable backup in \"norikvctl backup list\", run",
       RUN("norikvctl backup delete BACKUP")}}},
    {NK_PROBLEM(BACKUP_CORRUPT), WARNING, "backup",
     "warning: files of backups are missing from the target or corrupt",
     {{"If you are moving the backups, finish the copy, and then run",
       RUN("norikvctl backup verify")},
      {"Otherwise, create a backup. For each one that \"norikvctl backup list\" still shows as "
       "corrupt, run",
       RUN("norikvctl backup delete BACKUP")}}},
    {NK_PROBLEM(BACKUP_LIFECYCLE_RULE), WARNING, "backup",
     "warning: a lifecycle rule of the target expires or archives the files of backups",
     {{"Exclude backup.target from the rule, delete or retrieve any archived backups, and then run",
       RUN("norikvctl backup create")}}},

    /* The last row applies to unknown codes. */
    {NK_PROBLEM(CODE_UNSPECIFIED), WARNING, "unknown",
     "{nodes} {reports|report} a problem that this gateway does not recognize",
     {{"Use a gateway that runs the newest release in the cluster.", DO(MANUAL)}}},
};
/* clang-format on */

/* ---- Templates ---- */

static size_t count_shards(const Norikv__V1__Problem *problem)
{
    return problem->n_shards > 0 ? problem->n_shards : (size_t)problem->count;
}

static void append_nodes(const Norikv__V1__Problem *problem, bool in_command, struct nk_buf *out)
{
    struct nk_node_list nodes = {0};
    for (size_t i = 0; i < problem->n_nodes; i++) {
        nk_node_list_add(&nodes, problem->nodes[i]);
        if (in_command) {
            nk_buf_printf(out, "%s%s", i > 0 ? "," : "", problem->nodes[i]);
        }
    }
    if (!in_command) {
        nk_buf_printf(out, "%s", nk_node_list_format(&nodes));
    }
}

/* Appends one of the two alternatives in `field`. Returns false if it has no `separator`. */
static bool append_alternative(struct nk_bytes field, char separator, bool first,
                               struct nk_buf *out)
{
    const uint8_t *middle = memchr(field.data, separator, field.size);
    if (middle != NULL) {
        size_t size = (size_t)(middle - field.data);
        nk_buf_append(out, first ? nk_bytes_of(field.data, size)
                                 : nk_bytes_of(middle + 1, field.size - size - 1));
    }
    return middle != NULL;
}

static bool is_field(struct nk_bytes field, const char *name)
{
    return nk_bytes_equal(field, nk_bytes_of_string(name));
}

static void append_field(const struct subject *subject, struct nk_bytes field, bool in_command,
                         struct nk_buf *out)
{
    const Norikv__V1__Problem *problem = subject->problem;
    size_t shard_count = count_shards(problem);
    char size[NK_SIZE_TEXT_BYTES];
    if (is_field(field, "nodes")) {
        append_nodes(problem, in_command, out);
    } else if (is_field(field, "node")) {
        nk_buf_printf(out, "%s", problem->n_nodes == 1 ? problem->nodes[0] : "NODE");
    } else if (is_field(field, "node_count")) {
        nk_buf_printf(out, "%zu", problem->n_nodes);
    } else if (is_field(field, "shards")) {
        (in_command ? nk_shard_list_format : nk_shard_list_summarize)(out, problem->shards,
                                                                      problem->n_shards);
    } else if (is_field(field, "shard_count") && shard_count > subject->total_shards) {
        nk_buf_printf(out, "all shards");
    } else if (is_field(field, "shard_count")) {
        nk_buf_printf(out, "%zu %s", shard_count, shard_count == 1 ? "shard" : "shards");
    } else if (is_field(field, "count")) {
        nk_buf_printf(out, "%" PRIu64, problem->count);
    } else if (is_field(field, "bytes")) {
        nk_buf_printf(out, "%s", nk_size_text(problem->bytes, size));
    } else if (is_field(field, "detail")) {
        nk_buf_printf(out, "%s", problem->detail);
    } else {
        bool is_known = append_alternative(field, '|', problem->n_nodes == 1, out) ||
                        append_alternative(field, '/', shard_count == 1, out);
        NK_ASSERT(is_known);
    }
}

/* Expands the first `size` bytes of a template. The list owns the result. */
static char *expand_template(struct nk_problem_list *list, const struct subject *subject,
                             const char *template, size_t size, bool in_command)
{
    struct nk_buf text = {0};
    for (size_t i = 0; i < size; i++) {
        if (template[i] == '{') {
            size_t length = strcspn(&template[i + 1], "}");
            append_field(subject, nk_bytes_of(&template[i + 1], length), in_command, &text);
            i += length + 1;
        } else {
            nk_buf_append_u8(&text, (uint8_t)template[i]);
        }
    }
    char *result = nk_problem_list_copy_text(list, nk_buf_bytes(&text));
    nk_buf_deinit(&text);
    return result;
}

/* ---- Problems ---- */

static Norikv__V1__Remedy *build_remedy(struct nk_problem_list *list, const struct subject *subject,
                                        const struct remedy_row *row)
{
    Norikv__V1__Remedy *remedy = nk_arena_alloc(&list->arena, sizeof *remedy);
    norikv__v1__remedy__init(remedy);
    remedy->action = row->action;
    remedy->only_if_lost = row->only_if_lost;
    remedy->description =
        expand_template(list, subject, row->description, strlen(row->description), false);
    const char *word = row->command != NULL ? row->command : "";
    remedy->command = nk_arena_alloc(&list->arena, (strlen(word) + 2) * sizeof(char *));
    while (*word != '\0') {
        size_t size = strcspn(word, " ");
        remedy->command[remedy->n_command++] = expand_template(list, subject, word, size, true);
        word += size + strspn(word + size, " ");
    }
    if (row->command != NULL && subject->short_id != 0) {
        remedy->command[remedy->n_command++] = (char *)NK_CLUSTER_OPTION;
        remedy->command[remedy->n_command++] =
            nk_short_id_format(subject->short_id, nk_arena_alloc(&list->arena, NK_SHORT_ID_SIZE));
    }
    return remedy;
}

static size_t find_row(const Norikv__V1__Problem *problem)
{
    size_t index = 0;
    while (index + 1 < NK_COUNT_OF(rows) && rows[index].code != problem->code) {
        index++;
    }
    return index;
}

/* The sort is stable, so problems with the same code keep their order. */
static void sort_problems(struct nk_problem_list *list)
{
    for (size_t i = 1; i < list->count; i++) {
        Norikv__V1__Problem *problem = list->items[i];
        size_t row = find_row(problem);
        size_t position = i;
        for (; position > 0 && find_row(list->items[position - 1]) > row; position--) {
            list->items[position] = list->items[position - 1];
        }
        list->items[position] = problem;
    }
}

void advice_add(struct nk_problem_list *list, uint32_t total_shards, bool was_recovered,
                uint64_t short_id)
{
    sort_problems(list);
    for (size_t i = 0; i < list->count; i++) {
        Norikv__V1__Problem *problem = list->items[i];
        const struct advice_row *row = &rows[find_row(problem)];
        const struct subject subject = {problem, list, total_shards, was_recovered, short_id};
        problem->code = row->code;
        problem->severity = row->severity;
        problem->reason = problem->reason[0] != '\0' ? problem->reason : (char *)row->reason;
        problem->category = (char *)row->category;
        problem->summary =
            expand_template(list, &subject, row->summary, strlen(row->summary), false);
        problem->remedies = nk_arena_alloc(&list->arena, REMEDIES_MAX * sizeof(void *));
        for (size_t k = 0; k < REMEDIES_MAX && row->remedies[k].description != NULL; k++) {
            if (row->remedies[k].applies == NULL || row->remedies[k].applies(&subject)) {
                problem->remedies[problem->n_remedies++] =
                    build_remedy(list, &subject, &row->remedies[k]);
            }
        }
    }
}
