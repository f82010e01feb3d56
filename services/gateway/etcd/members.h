#pragma once

/* Presents the gateways of the cluster as etcd's members. This module performs no I/O. */

#include "common/view/cluster.h"
#include "services/gateway/etcd/messages.h"
#include "services/gateway/request/request.h"

/* Returns the member ID of a node, which every gateway derives in the same way. */
uint64_t etcd_member_id(const char *node_id);

/* Appends a packed MemberListResponse with the addresses at which the client of `request` can reach
 * the gateways. `self` is the serving gateway. */
void etcd_pack_members(const struct nk_cluster *cluster, const struct nk_cluster_member *self,
                       const struct gateway_request *request, etcd_header *header,
                       struct nk_buf *out);
