#pragma once

/* Invents plans, and repeats and varies those that have delayed the victims most.
 *
 * The text of a plan consists of parts that are separated by " | ". The first part is the word
 * "data" and the choices of a dataset, and each further part is a method and the choices of a
 * flow. */

#include "tests/hostile/flow_shape.h"
#include "tests/hostile/tenant.h"

struct ranked_plan {
    char *text;
    uint64_t delay_ms;
};

struct search {
    struct tenant *tenant;
    struct nk_prng prng;

    /* The plans with the longest delays, longest first. */
    struct ranked_plan ranking[13];
    size_t ranked_count;
};

/* Selects the dataset of a plan, and returns the number of its flows, whose shapes are stored in an
 * array from `arena`. Returns 0 unless the search could have produced this text, apart from the
 * order of the choices in a part. */
size_t search_parse_plan(struct search *search, const char *text, struct nk_arena *arena,
                         struct flow_shape **out_shapes);

/* Returns the text of the next plan, which the caller frees. */
char *search_next_plan(struct search *search);

/* Records how much the victims were delayed during a plan. */
void search_record(struct search *search, const char *text, uint64_t delay_ms);
