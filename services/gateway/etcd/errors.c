#include "services/gateway/etcd/errors.h"

#define NO_SPACE ETCD_ERROR(NK_NO_SPACE, "etcdserver: mvcc: database space exceeded")
#define STOPPED  ETCD_ERROR(NK_UNAVAILABLE, "etcdserver: server stopped")

struct etcd_error etcd_error_of_response(const keyspace_response *response)
{
    switch (response->error) {
    case KEYSPACE_PB(ERROR__KEYSPACE_ERROR_NONE):
        return ETCD_OK;
    case KEYSPACE_PB(ERROR__KEYSPACE_ERROR_COMPACTED):
        return ETCD_ERROR(NK_OUT_OF_RANGE, ETCD_COMPACTED_TEXT);
    case KEYSPACE_PB(ERROR__KEYSPACE_ERROR_FUTURE_REVISION):
        return ETCD_ERROR(NK_OUT_OF_RANGE,
                          "etcdserver: mvcc: required revision is a future revision");
    case KEYSPACE_PB(ERROR__KEYSPACE_ERROR_KEY_NOT_FOUND):
        return ETCD_KEY_NOT_FOUND;
    case KEYSPACE_PB(ERROR__KEYSPACE_ERROR_LEASE_NOT_FOUND):
        return ETCD_ERROR(NK_NOT_FOUND, "etcdserver: requested lease not found");
    case KEYSPACE_PB(ERROR__KEYSPACE_ERROR_LEASE_EXISTS):
        return ETCD_ERROR(NK_CONFLICT, "etcdserver: lease already exists");
    case KEYSPACE_PB(ERROR__KEYSPACE_ERROR_NO_SPACE):
        return NO_SPACE;
    case KEYSPACE_PB(ERROR__KEYSPACE_ERROR_DUPLICATE_KEY):
        return ETCD_ERROR(NK_INVALID, ETCD_DUPLICATE_KEY_TEXT);
    case KEYSPACE_PB(ERROR__KEYSPACE_ERROR_TOO_MANY_KEYS):
        return ETCD_ERROR(NK_INVALID, ETCD_TOO_MANY_OPS_TEXT);
    case KEYSPACE_PB(ERROR__KEYSPACE_ERROR_TOO_MANY_LEASES):
        return ETCD_ERROR(NK_RESPONSE_FULL, NO_SPACE.text);
    case KEYSPACE_PB(ERROR__KEYSPACE_ERROR_NOT_FOUND):
        return ETCD_NO_SUCH_KEYSPACE;
    case KEYSPACE_PB(ERROR__KEYSPACE_ERROR_EXISTS):
        return ETCD_ERROR(NK_EXISTS, "the keyspace already exists; use --replace to replace it");
    case KEYSPACE_PB(ERROR__KEYSPACE_ERROR_COPY_LOST):
        return ETCD_ERROR(NK_CONFLICT,
                          "the import is incomplete, because a key occurs twice, or because it was "
                          "idle for an hour or was interrupted by another import, a restore or a "
                          "recovery; nothing was changed");
    case KEYSPACE_PB(ERROR__KEYSPACE_ERROR_FENCED):
        return ETCD_ERROR(NK_CONFLICT, "the key has changed since it was read");
    case KEYSPACE_PB(ERROR__KEYSPACE_ERROR_OTHER_INSTANCE):
        return ETCD_ERROR(NK_CONFLICT, "the keyspace of this user has been deleted or has lost its "
                                       "data; an operator can check it with \"keyspace list\"");
    default:
        return ETCD_ERROR(NK_UNSUPPORTED, "the shardhost returned an error of a newer version");
    }
}

struct etcd_error etcd_error_for_client(struct etcd_error error,
                                        const struct gateway_caller *caller)
{
    switch (error.err) {
    case NK_NOT_LEADER:
    case NK_NO_QUORUM:
    case NK_QUARANTINED:
    case NK_RESTORING:
    case NK_AWAITING_RESTORE:
        return ETCD_NO_LEADER;
    case NK_UNAVAILABLE:
        return strstr(error.text, GATEWAY_NOT_EXECUTED_TEXT) != NULL ? STOPPED : ETCD_NO_LEADER;
    case NK_TIMEOUT:
    case NK_EXPIRED:
        return ETCD_ERROR(NK_UNAVAILABLE, "etcdserver: request timed out");
    case NK_INTERRUPTED:
        return STOPPED;
    case NK_BUSY:
        return ETCD_OVERLOADED;
    case NK_NO_SPACE:
        return NO_SPACE;
    case NK_DENIED:
        return ETCD_ERROR(NK_DENIED, "etcdserver: permission denied");
    case NK_UNAUTHENTICATED:
        /* Only a caller with a token receives "invalid auth token", because clients retry after
         * that message, which cannot help if they have only a certificate. */
        return caller->token[0] != '\0'
                   ? ETCD_ERROR(NK_UNAUTHENTICATED, "etcdserver: invalid auth token")
               : caller->certificate_name[0] != '\0' || caller->certificate_origin.defect != NULL
                   ? ETCD_ERROR(NK_UNAUTHENTICATED, "etcdserver: user name not found")
                   : ETCD_ERROR(NK_INVALID, "etcdserver: user name is empty");
    default:
        /* etcd reports a message that it cannot decode as INTERNAL. */
        return strcmp(error.text, ETCD_MALFORMED.text) == 0 ? ETCD_ERROR(NK_CORRUPT, error.text)
                                                            : error;
    }
}

/* Each row has the prefixes of a gRPC path and of a JSON route. The first matching row applies. */
static const struct {
    const char *grpc_prefix;
    const char *route_prefix;
    const char *text;
} alternatives[] = {
    {"/etcdserverpb.Cluster/", "cluster/",
     "a node joins through its seed nodes; use norikvctl nodes and norikvctl remove"},
    {"/etcdserverpb.Auth/", "auth/", "use norikvctl user"},
    {"/etcdserverpb.Maintenance/Snapshot", "maintenance/snapshot",
     "use gRPC, as etcdctl snapshot save does"},
    {"/etcdserverpb.Maintenance/Hash", "maintenance/hash", "use norikvctl compare"},
    {"/etcdserverpb.Maintenance/MoveLeader", "maintenance/transfer", "use norikvctl transfer"},
    {"/etcdserverpb.", "", "NoriKV serves version 3.7 of the KV, Watch and Lease services"},
};

const char *etcd_alternative_to(struct nk_bytes path)
{
    for (size_t i = 0; i < NK_COUNT_OF(alternatives); i++) {
        if (nk_bytes_starts_with(path, nk_bytes_of_string(alternatives[i].grpc_prefix))) {
            return alternatives[i].text;
        }
    }
    return NULL;
}

const char *etcd_alternative_to_route(const char *route)
{
    size_t i = 0;
    while (strncmp(route, alternatives[i].route_prefix, strlen(alternatives[i].route_prefix)) !=
           0) {
        i++;
    }
    return alternatives[i].text;
}
