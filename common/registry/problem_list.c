#include "common/registry/problem_list.h"

#include <string.h>

#include "common/base/units.h"
#include "proto/frame.h"

void nk_problem_list_init(struct nk_problem_list *list)
{
    *list = (struct nk_problem_list){0};
    nk_arena_init(&list->arena, 4 * NK_KIB, 0);
}

void nk_problem_list_deinit(struct nk_problem_list *list)
{
    nk_arena_deinit(&list->arena);
}

/* Returns an array with the same `count` elements and space for one more. The capacity of every
 * array is a power of two, so it does not have to be stored. */
static void *grow_array(struct nk_problem_list *list, void *array, size_t count, size_t size)
{
    if ((count & (count - 1)) != 0) {
        return array;
    }
    void *larger = nk_arena_alloc(&list->arena, nk_max_size(2 * count, 1) * size);
    return count > 0 ? memcpy(larger, array, count * size) : larger;
}

char *nk_problem_list_copy_text(struct nk_problem_list *list, struct nk_bytes text)
{
    char *copy = nk_arena_alloc(&list->arena, text.size + 1);
    copy[text.size] = '\0';
    return text.size > 0 ? memcpy(copy, text.data, text.size) : copy;
}

Norikv__V1__Problem *nk_problem_add(struct nk_problem_list *list, Norikv__V1__Problem__Code code,
                                    const char *detail)
{
    Norikv__V1__Problem *problem = nk_arena_alloc(&list->arena, sizeof *problem);
    norikv__v1__problem__init(problem);
    problem->code = code;
    problem->detail = nk_problem_list_copy_text(list, nk_bytes_of_string(detail));
    list->items = grow_array(list, list->items, list->count, sizeof(void *));
    list->items[list->count++] = problem;
    return problem;
}

Norikv__V1__Problem *nk_problem_get(struct nk_problem_list *list, Norikv__V1__Problem__Code code,
                                    const char *detail)
{
    for (size_t i = 0; i < list->count; i++) {
        if (list->items[i]->code == code && strcmp(list->items[i]->detail, detail) == 0) {
            return list->items[i];
        }
    }
    return nk_problem_add(list, code, detail);
}

Norikv__V1__Problem *nk_problem_find(const struct nk_problem_list *list,
                                     Norikv__V1__Problem__Code code)
{
    for (size_t i = 0; i < list->count; i++) {
        if (list->items[i]->code == code) {
            return list->items[i];
        }
    }
    return NULL;
}

void nk_problem_add_node(struct nk_problem_list *list, Norikv__V1__Problem *problem,
                         const char *node_id)
{
    for (size_t i = 0; i < problem->n_nodes; i++) {
        if (strcmp(problem->nodes[i], node_id) == 0) {
            return;
        }
    }
    problem->nodes = grow_array(list, problem->nodes, problem->n_nodes, sizeof *problem->nodes);
    problem->nodes[problem->n_nodes++] =
        nk_problem_list_copy_text(list, nk_bytes_of_string(node_id));
}

void nk_problem_add_shard(struct nk_problem_list *list, Norikv__V1__Problem *problem,
                          uint32_t shard)
{
    problem->shards = grow_array(list, problem->shards, problem->n_shards, sizeof shard);
    problem->shards[problem->n_shards++] = shard;
}

void nk_problem_list_pack(const struct nk_problem_list *list, struct nk_buf *out)
{
    Norikv__V1__GetProblemsResponse message = NORIKV__V1__GET_PROBLEMS_RESPONSE__INIT;
    message.problems = list->items;
    message.n_problems = list->count;
    if (list->count > 0) {
        nk_pack(&message.base, out);
    }
}

enum nk_health_status nk_problems_status(Norikv__V1__Problem *const *problems, size_t count,
                                         const char **out_reason)
{
    Norikv__V1__Problem__Severity highest = NK_SEVERITY(WARNING);
    *out_reason = "";
    for (size_t i = 0; i < count; i++) {
        if (problems[i]->severity > highest) {
            highest = problems[i]->severity;
            *out_reason = problems[i]->reason;
        }
    }
    return highest == NK_SEVERITY(WARNING)    ? NK_HEALTHY
           : highest == NK_SEVERITY(DEGRADED) ? NK_DEGRADED
                                              : NK_UNHEALTHY;
}
