#include "tests/hostile/tenant.h"

#include "common/base/assert.h"
#include "common/base/limits.h"
#include "proto/wire.h"

/* Large datasets have fewer keys than a plan asks for, so that writing them takes seconds. */
constexpr size_t DATASET_BYTES_MAX = 56 * NK_MIB;
constexpr int KEY_DIGITS = 9;

void tenant_init(struct tenant *tenant, enum api api, const char *token, uint64_t seed)
{
    tenant->api = api;
    tenant->token = token;
    tenant->revision = 1;
    tenant->unique_number = 1000;
    methods_init(&tenant->methods, api);
    nk_prng_init(&tenant->prng, seed);
    for (size_t i = 0; i < sizeof tenant->noise; i++) {
        tenant->noise[i] = (uint8_t)nk_prng_next(&tenant->prng);
    }
}

void tenant_choose_dataset(struct tenant *tenant, struct choices *choices)
{
    bool is_etcd = tenant->api == API_ETCD;
    struct dataset wanted = {};
    wanted.key_count = choose_number(choices, "keys", "500 1 40 10000 150000 600000");
    wanted.key_bytes = choose_number(choices, "key_bytes", is_etcd ? "24 200 4096" : "24 200 1024");
    wanted.value_bytes = choose_number(choices, "value_bytes",
                                       is_etcd ? "100 0 2000 8000 100000 500000 1400000"
                                               : "100 0 2000 8000 100000 500000 1000000");
    wanted.lease = is_etcd ? choose_number(choices, "lease", "0 1") : 0;
    wanted.key_count =
        nk_min_u64(wanted.key_count, DATASET_BYTES_MAX / (wanted.key_bytes + wanted.value_bytes));

    for (size_t i = 0; i < tenant->dataset_count; i++) {
        struct dataset *dataset = &tenant->datasets[i];
        if (dataset->key_count == wanted.key_count && dataset->key_bytes == wanted.key_bytes &&
            dataset->value_bytes == wanted.value_bytes && dataset->lease == wanted.lease) {
            tenant->dataset = dataset;
            return;
        }
    }
    NK_ASSERT(tenant->dataset_count < NK_COUNT_OF(tenant->datasets));
    tenant->dataset = &tenant->datasets[tenant->dataset_count++];
    *tenant->dataset = wanted;
}

void tenant_append_prefix(const struct tenant *tenant, struct nk_buf *out)
{
    /* The hash tag keeps a native dataset in one shard, as a transaction requires. */
    nk_buf_printf(out, "hostile/{%03td}/", tenant->dataset - tenant->datasets);
}

void tenant_append_key(const struct tenant *tenant, uint64_t number, struct nk_buf *out)
{
    size_t start = out->size;
    tenant_append_prefix(tenant, out);
    size_t padding = tenant->dataset->key_bytes - KEY_DIGITS - (out->size - start);
    memset(nk_buf_extend(out, padding), '.', padding);
    nk_buf_printf(out, "%0*" PRIu64, KEY_DIGITS, number);
}

static const char *name_of(const ProtobufCMessageDescriptor *type, const struct wire_field *field)
{
    const ProtobufCFieldDescriptor *found =
        protobuf_c_message_descriptor_get_field(type, field->number);
    return found != nullptr ? found->name : "";
}

static void learn_revision(struct tenant *tenant, const ProtobufCMessageDescriptor *type,
                           struct nk_bytes header)
{
    struct wire_field field;
    for (size_t position = 0; wire_next(header, &position, &field) == NK_OK;) {
        if (strcmp(name_of(type, &field), "revision") == 0) {
            tenant->revision = nk_max_u64(tenant->revision, field.value);
        }
    }
}

void tenant_learn(struct tenant *tenant, const ProtobufCMessageDescriptor *type,
                  struct nk_bytes response)
{
    static const char *const names[LEARNED_COUNT] = {[LEARNED_PAGE_TOKEN] = "next_page_token",
                                                     [LEARNED_RESUME_TOKEN] = "resume_token",
                                                     [LEARNED_VERSION] = "version",
                                                     [LEARNED_LEADER] = "leader"};
    struct wire_field field;
    for (size_t position = 0; wire_next(response, &position, &field) == NK_OK;) {
        const char *name = field.type == WIRE_BYTES ? name_of(type, &field) : "";
        if (strcmp(name, "header") == 0) {
            learn_revision(tenant,
                           protobuf_c_message_descriptor_get_field(type, field.number)->descriptor,
                           field.bytes);
        }
        for (size_t i = 0; i < LEARNED_COUNT; i++) {
            if (strcmp(name, names[i]) == 0) {
                nk_buf_clear(&tenant->learned[i]);
                nk_buf_append(&tenant->learned[i], field.bytes);
            }
        }
    }
}
