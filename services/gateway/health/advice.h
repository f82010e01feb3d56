#pragma once

/* The severity, the health reason, the text and the remedies of every problem. This is the only
 * source of the status in /health, and of the advice that "norikvctl status" and the console show
 * and that the simulated operator follows. The module is pure. */

#include "common/registry/problem_list.h"

/* Sorts the problems by urgency, and sets the fields that depend on their codes. A reason is a
 * static string, and is kept if it is already set. An unknown code, which a newer shardhost may
 * report, becomes a generic warning. `total_shards` is the number of data shards, and
 * `was_recovered` is set if the cluster has ever been recovered. Each command ends with
 * the option that binds it to the cluster `short_id`, unless that is 0. */
void advice_add(struct nk_problem_list *list, uint32_t total_shards, bool was_recovered,
                uint64_t short_id);
