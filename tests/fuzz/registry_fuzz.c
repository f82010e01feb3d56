/* Decodes the input as a cluster registry. A registry that decodes must round-trip through the
 * encoder, both immediately and after each state transition. */

#include "common/base/assert.h"
#include "common/registry/cluster_registry.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void check_round_trip(const struct nk_cluster_registry *registry,
                             enum nk_registry_extent extent)
{
    struct nk_buf encoded = {0};
    struct nk_cluster_registry decoded;
    nk_cluster_registry_encode(registry, extent, &encoded);
    NK_ASSERT(nk_cluster_registry_decode(nk_buf_bytes(&encoded), extent, &decoded) == NK_OK);
    NK_ASSERT(decoded.store_count == registry->store_count);
    NK_ASSERT(nk_registry_version_compare(decoded.version, registry->version) == 0);
    nk_cluster_registry_deinit(&decoded);
    nk_buf_deinit(&encoded);
}

static void fuzz_registry(struct nk_bytes input, enum nk_registry_extent extent)
{
    struct nk_cluster_registry registry;
    if (nk_cluster_registry_decode(input, extent, &registry) != NK_OK) {
        return;
    }
    check_round_trip(&registry, extent);
    if (nk_cluster_registry_join(&registry, 1, "a") == NK_OK) {
        NK_ASSERT(nk_cluster_registry_find_node(&registry, "a")->store == 1);
        check_round_trip(&registry, extent);
    }
    (void)nk_cluster_registry_retire(&registry, NK_STORE_REPLACED);
    (void)nk_cluster_registry_remove_node(&registry, "b");
    check_round_trip(&registry, extent);
    nk_cluster_registry_deinit(&registry);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    fuzz_registry(nk_bytes_of(data, size), NK_REGISTRY_COMPLETE);
    fuzz_registry(nk_bytes_of(data, size), NK_REGISTRY_SUMMARY);
    return 0;
}
