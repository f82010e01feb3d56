#include "common/registry/recovery.h"

#include <criterion/criterion.h>
#include <string.h>

Test(recovery, a_cluster_id_descends_only_from_earlier_generations_of_its_lineage)
{
    const uint8_t original[16] = {0xff, 0xff, 0xff, 0xff, [15] = 1};
    const uint8_t unrelated[16] = {0xff, 0xff, 0xff, 0xff, [15] = 2};
    uint8_t child[16];
    uint8_t sibling[16];
    uint8_t grandchild[16];
    nk_cluster_id_advance(memcpy(child, original, 16), 1);
    nk_cluster_id_advance(memcpy(sibling, original, 16), 3);
    nk_cluster_id_advance(memcpy(grandchild, child, 16), 5);

    cr_expect(nk_cluster_id_descends_from(original, original));
    cr_expect(nk_cluster_id_descends_from(child, child));
    cr_expect(nk_cluster_id_descends_from(child, original));
    cr_expect(nk_cluster_id_descends_from(grandchild, child));
    cr_expect(nk_cluster_id_descends_from(grandchild, original));
    cr_expect_not(nk_cluster_id_descends_from(original, child));
    cr_expect_not(nk_cluster_id_descends_from(child, grandchild));
    cr_expect_not(nk_cluster_id_descends_from(child, sibling));
    cr_expect_not(nk_cluster_id_descends_from(child, unrelated));
}
