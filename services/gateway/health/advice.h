#pragma once

/* The text and the remedies of every problem. This is the only source of the advice that
 * "norikvctl status" and the console show, and that the simulated operator follows. The
 * module is pure. */

#include "common/registry/problem_list.h"

/* Sorts the problems by urgency, and sets their categories, summaries and remedies. A problem with
 * an unknown code, which a newer shardhost may report, gets a generic summary. `total_shards` is
 * the number of data shards, and `was_recovered` is set if the cluster has ever been recovered. */
void advice_add(struct nk_problem_list *list, uint32_t total_shards, bool was_recovered);
