#pragma once

/* Builds packed requests from a template. */

#include "tests/hostile/template.h"
#include "tests/hostile/tenant.h"

/* The state that makes the requests of one flow differ. */
struct request_source {
    struct tenant *tenant;

    /* The number of keys that the choices "next" and "new" have supplied. */
    uint64_t key_count;

    /* The ID that the choice "sequence" has supplied last. */
    uint64_t last_id;
};

/* Appends a request to `out`. Repeated fields end early if the request would exceed the servers'
 * limits, or if the choice "unwritten" has reached the end of the dataset. */
void request_append(struct request_source *source, const struct template_field *template,
                    struct nk_buf *out);
