#pragma once

/* Keeps the account of the *margin*, which is the space above the reserve that the largest tenant
 * of this host's disk must leave to the others. Heartbeats carry the account to the leaders, which
 * enforce it (tenant_space.h). All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

void tenant_margin_open(struct host *host);
void tenant_margin_close(struct host *host);

/* Updates the account, and the sizes of the tenants if they are needed. It must follow
 * disk_space_tick. */
uint64_t tenant_margin_tick(struct host *host);

/* Returns the account. It is zero unless the disk is nearly full and has several tenants. */
struct peers_margin tenant_margin_of(const struct host *host);

/* Returns whether this host or a reachable peer has a margin. This check is cheap. */
bool tenant_margin_is_active(const struct host *host);

/* Returns the space that a tenant of `size_bytes` must leave free on a disk. The largest tenant
 * leaves the whole margin, and a small tenant little more than its own size. */
uint64_t tenant_margin_required_bytes(const struct peers_margin *margin, uint64_t size_bytes);
