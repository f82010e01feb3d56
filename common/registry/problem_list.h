#pragma once

/* Builds a list of norikv.v1.Problem messages. Shardhosts use it to report their own problems, and
 * gateways use it to list the problems of the cluster (services/gateway/health/problems.h).
 *
 * The list owns its problems and copies every string. The module performs no I/O and is not
 * thread-safe. */

#include "common/base/arena.h"
#include "common/base/buf.h"
#include "common/service/health.h"
#include "proto/norikv/v1/admin.pb-c.h"

#define NK_PROBLEM(name)        NORIKV__V1__PROBLEM__CODE__##name
#define NK_SEVERITY(name)       NORIKV__V1__PROBLEM__SEVERITY__##name

/* The size of a buffer for Problem.detail. Gateways truncate longer details. */
#define NK_PROBLEM_DETAIL_BYTES ((size_t)256)

struct nk_problem_list {
    Norikv__V1__Problem **items;
    size_t count;

    /* Holds the problems and everything that they refer to. It has no limit. */
    struct nk_arena arena;
};

void nk_problem_list_init(struct nk_problem_list *list);
void nk_problem_list_deinit(struct nk_problem_list *list);

/* Appends a problem without nodes or shards, and returns it. `detail` may be empty. */
Norikv__V1__Problem *nk_problem_add(struct nk_problem_list *list, Norikv__V1__Problem__Code code,
                                    const char *detail);

/* Returns the problem that has this code and detail, after appending it if necessary. */
Norikv__V1__Problem *nk_problem_get(struct nk_problem_list *list, Norikv__V1__Problem__Code code,
                                    const char *detail);

/* Returns the first problem that has this code, or NULL. */
Norikv__V1__Problem *nk_problem_find(const struct nk_problem_list *list,
                                     Norikv__V1__Problem__Code code);

/* Adds a node to a problem of the list, unless the problem already includes it. */
void nk_problem_add_node(struct nk_problem_list *list, Norikv__V1__Problem *problem,
                         const char *node_id);

/* Adds a shard to a problem of the list. Shards must be added in ascending order. */
void nk_problem_add_shard(struct nk_problem_list *list, Norikv__V1__Problem *problem,
                          uint32_t shard);

/* Returns a copy of `text` that is valid until the list is released. */
char *nk_problem_list_copy_text(struct nk_problem_list *list, struct nk_bytes text);

/* Appends the list as a packed norikv.v1.GetProblemsResponse. */
void nk_problem_list_pack(const struct nk_problem_list *list, struct nk_buf *out);

/* Returns the health status that the problems imply. The first problem of the highest severity
 * determines it, and *out_reason is set to that problem's reason, or to "" if it is a warning. */
enum nk_health_status nk_problems_status(Norikv__V1__Problem *const *problems, size_t count,
                                         const char **out_reason);
