#include "services/gateway/etcd/members.h"

#include <stdio.h>

#include "common/base/hash.h"

uint64_t etcd_member_id(const char *node_id)
{
    return nk_xxh64(nk_bytes_of_string(node_id), 0);
}

/* Appends a response with one member, because protobuf merges concatenated messages. */
static void pack_member(const struct nk_cluster_member *gateway, bool is_http, struct nk_buf *out)
{
    char address[NK_ADDRESS_BYTES_MAX + 1];
    (is_http ? nk_cluster_http_address : nk_cluster_rpc_address)(gateway, address);
    char url[sizeof "https://" + NK_ADDRESS_BYTES_MAX];
    (void)snprintf(url, sizeof url, "%s://%s", gateway->tls ? "https" : "http", address);

    Etcdserverpb__Member member = ETCD_PB(MEMBER__INIT);
    member.id = etcd_member_id(gateway->node_id);
    member.name = etcd_string(gateway->node_id);
    member.clienturls = (char *[]){url};
    member.n_clienturls = address[0] != '\0';
    Etcdserverpb__MemberListResponse response = ETCD_PB(MEMBER_LIST_RESPONSE__INIT);
    response.members = (Etcdserverpb__Member *[]){&member};
    response.n_members = 1;
    nk_pack(&response.base, out);
}

void etcd_pack_members(const struct nk_cluster *cluster, bool is_http, etcd_header *header,
                       struct nk_buf *out)
{
    Etcdserverpb__MemberListResponse response = ETCD_PB(MEMBER_LIST_RESPONSE__INIT);
    response.header = header;
    nk_pack(&response.base, out);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (strcmp(member->role, "gateway") == 0) {
            pack_member(member, is_http, out);
        }
    }
}
