#pragma once

/* Presents the gateways of the cluster as etcd's members. This module performs no I/O. */

#include "common/view/cluster.h"
#include "services/gateway/etcd/messages.h"

/* Returns the member ID of a node, which every gateway derives in the same way. */
uint64_t etcd_member_id(const char *node_id);

/* Appends a packed MemberListResponse with either the HTTP or the gRPC addresses. */
void etcd_pack_members(const struct nk_cluster *cluster, bool is_http, etcd_header *header,
                       struct nk_buf *out);
