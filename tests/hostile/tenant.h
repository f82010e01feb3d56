#pragma once

/* What the generator knows about its own data, so that requests can refer to things that exist. */

#include "tests/hostile/choices.h"
#include "tests/hostile/methods.h"

constexpr size_t TENANT_VALUE_BYTES_MAX = 1400000;

/* Numbered keys with a common prefix, which a plan writes before it starts its flows. */
struct dataset {
    uint64_t key_count;
    size_t key_bytes;
    size_t value_bytes;
    uint64_t lease;

    /* The number of keys that have been written since the last deletion. */
    uint64_t written_count;
};

/* The response fields that a request can repeat. */
enum learned_field {
    LEARNED_PAGE_TOKEN,
    LEARNED_RESUME_TOKEN,
    LEARNED_VERSION,
    LEARNED_LEADER,
    LEARNED_COUNT,
};

struct tenant {
    enum api api;
    const char *token;
    struct methods methods;

    /* Selects the contents of requests. Plans have their own generator, so that they do not depend
     * on the number of requests. */
    struct nk_prng prng;

    /* The datasets that plans have used, and the one of the current plan. */
    struct dataset datasets[512];
    size_t dataset_count;
    struct dataset *dataset;

    uint64_t revision;
    uint64_t compacted_revision;
    struct nk_buf learned[LEARNED_COUNT];

    /* The last number that has been used for a lease or an idempotency key. */
    uint64_t unique_number;

    /* Set when a call has failed for lack of disk space. */
    bool lacks_space;

    /* Random bytes, which the servers cannot compress. */
    uint8_t noise[2 * TENANT_VALUE_BYTES_MAX];
};

void tenant_init(struct tenant *tenant, enum api api, const char *token, uint64_t seed);

/* Selects the current dataset. */
void tenant_choose_dataset(struct tenant *tenant, struct choices *choices);

/* Appends the prefix of the current dataset, which ends with a slash. */
void tenant_append_prefix(const struct tenant *tenant, struct nk_buf *out);
void tenant_append_key(const struct tenant *tenant, uint64_t number, struct nk_buf *out);

/* Records the revision and the learned fields of a packed response. */
void tenant_learn(struct tenant *tenant, const ProtobufCMessageDescriptor *type,
                  struct nk_bytes response);
