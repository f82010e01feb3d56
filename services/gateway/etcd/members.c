#include "services/gateway/etcd/members.h"

#include <stdio.h>

#include "common/base/hash.h"
#include "common/config/config.h"

uint64_t etcd_member_id(const char *node_id)
{
    return nk_xxh64(nk_bytes_of_string(node_id), 0);
}

/* Writes the host and port that the client dialed, or "" if they are unknown. HTTP omits the
 * default port of the scheme, whereas some gRPC clients omit any port. Returns false in that case,
 * because such a client may also send a fixed name, such as "etcd". */
static bool read_dialed_address(const struct nk_cluster_member *self,
                                const struct gateway_request *request,
                                char out_address[static NK_ADDRESS_BYTES_MAX + 1])
{
    struct nk_text text;
    nk_text_init(&text, out_address, NK_ADDRESS_BYTES_MAX + 1);
    nk_text_add_bytes(&text, request->authority);
    struct nk_config_address parsed;
    bool has_port = nk_config_address_parse(out_address, &parsed) == NK_OK;
    if (!has_port &&
        nk_config_address_parse(request->is_on_http_port ? self->http_address : self->rpc_address,
                                &parsed) == NK_OK) {
        nk_text_printf(&text, ":%u", !request->is_http ? parsed.port : self->tls ? 443u : 80u);
    }
    if (text.truncated || nk_config_address_parse(out_address, &parsed) != NK_OK) {
        out_address[0] = '\0';
    }
    return has_port || request->is_http;
}

/* Appends a response with one member, because protobuf merges concatenated messages. */
static void pack_member(const struct nk_cluster_member *gateway, const char *address,
                        struct nk_buf *out)
{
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

void etcd_pack_members(const struct nk_cluster *cluster, const struct nk_cluster_member *self,
                       const struct gateway_request *request, etcd_header *header,
                       struct nk_buf *out)
{
    char dialed[NK_ADDRESS_BYTES_MAX + 1];
    bool is_reliable = read_dialed_address(self, request, dialed);
    struct nk_cluster_view_client client = {
        .node_id = self->node_id, .address = dialed, .uses_http_port = request->is_on_http_port};
    nk_cluster_locate_client(cluster, &request->caller.address, &client);
    if (!is_reliable && client.route == NK_ROUTE_INDIRECT) {
        client.address = "";
    }

    Etcdserverpb__MemberListResponse response = ETCD_PB(MEMBER_LIST_RESPONSE__INIT);
    response.header = header;
    nk_pack(&response.base, out);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (strcmp(member->role, "gateway") == 0) {
            char address[NK_ADDRESS_BYTES_MAX + 1];
            nk_cluster_address_for_client(cluster, member, &client, address);
            pack_member(member, address, out);
        }
    }
}
