#include "workload.h"

#include <strings.h>

#include "common/base/units.h"

/* Values are taken from a pool of random bytes, at one of this many offsets. The pool is much
 * larger than a table block, so the values in a block rarely overlap and do not compress. */
#define VALUE_OFFSETS NK_MIB

static const struct loadgen_workload workloads[] = {
    {"put", {[LOADGEN_PUT] = 100}, LOADGEN_UNIFORM},
    {"get", {[LOADGEN_GET] = 100}, LOADGEN_UNIFORM},
    {"a", {[LOADGEN_GET] = 50, [LOADGEN_PUT] = 50}, LOADGEN_ZIPFIAN},
    {"b", {[LOADGEN_GET] = 95, [LOADGEN_PUT] = 5}, LOADGEN_ZIPFIAN},
    {"c", {[LOADGEN_GET] = 100}, LOADGEN_ZIPFIAN},
    {"d", {[LOADGEN_GET] = 95, [LOADGEN_INSERT] = 5}, LOADGEN_LATEST},
    {"e", {[LOADGEN_SCAN] = 95, [LOADGEN_INSERT] = 5}, LOADGEN_ZIPFIAN},
    {"f", {[LOADGEN_GET] = 50, [LOADGEN_READ_MODIFY_WRITE] = 50}, LOADGEN_ZIPFIAN},
};

const struct loadgen_workload *loadgen_find_workload(const char *name)
{
    for (size_t i = 0; i < NK_COUNT_OF(workloads); i++) {
        if (strcasecmp(name, workloads[i].name) == 0) {
            return &workloads[i];
        }
    }
    return NULL;
}

const char *loadgen_operation_name(enum loadgen_operation operation)
{
    static const char *const names[] = {
        [LOADGEN_GET] = "get",
        [LOADGEN_PUT] = "put",
        [LOADGEN_INSERT] = "insert",
        [LOADGEN_SCAN] = "scan",
        [LOADGEN_READ_MODIFY_WRITE] = "read_modify_write",
    };
    return names[operation];
}

void loadgen_dataset_init(struct loadgen_dataset *dataset, uint64_t seed)
{
    nk_prng_init(&dataset->prng, seed);
    nk_buf_init(&dataset->key);
    nk_buf_init(&dataset->random_bytes);
    while (dataset->random_bytes.size < dataset->value_bytes + VALUE_OFFSETS) {
        uint64_t word = nk_prng_next(&dataset->prng);
        nk_buf_append(&dataset->random_bytes, nk_bytes_of(&word, sizeof word));
    }
}

void loadgen_dataset_deinit(struct loadgen_dataset *dataset)
{
    nk_buf_deinit(&dataset->key);
    nk_buf_deinit(&dataset->random_bytes);
}

struct nk_bytes loadgen_dataset_key(struct loadgen_dataset *dataset, uint64_t number)
{
    nk_buf_clear(&dataset->key);
    if (dataset->format_key != NULL) {
        dataset->format_key(number, &dataset->key);
        return nk_buf_bytes(&dataset->key);
    }
    nk_buf_append_string(&dataset->key, dataset->prefix);
    uint8_t *digits = nk_buf_extend(&dataset->key, LOADGEN_KEY_DIGITS);
    for (size_t i = LOADGEN_KEY_DIGITS; i > 0; i--, number /= 10) {
        digits[i - 1] = (uint8_t)('0' + number % 10);
    }
    return nk_buf_bytes(&dataset->key);
}

struct nk_bytes loadgen_dataset_value(struct loadgen_dataset *dataset)
{
    uint64_t offset = nk_prng_below(&dataset->prng, VALUE_OFFSETS);
    return nk_bytes_of(dataset->random_bytes.data + offset, dataset->value_bytes);
}
