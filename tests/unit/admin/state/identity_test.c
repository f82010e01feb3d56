/* Tests how the admin process learns and persists the identity of its cluster. */

#include <criterion/criterion.h>

#include "services/admin/state/identity.h"
#include "tests/unit/fake_env/fake_env.h"

TestSuite(admin_identity, .timeout = 10);

static void add_member(struct nk_cluster *cluster, const char *node_id, const char *role,
                       enum nk_member_state state, uint8_t id, uint32_t total_shards)
{
    struct nk_cluster_member member = {
        .incarnation = 1, .state = state, .total_shards = total_shards};
    memcpy(member.node_id, node_id, strlen(node_id));
    memcpy(member.role, role, strlen(role));
    member.cluster_id[15] = id;
    cr_assert_eq(nk_cluster_put_member(cluster, &member), NK_OK);
}

Test(admin_identity, learns_only_from_a_live_joined_shardhost)
{
    static const struct {
        const char *role;
        enum nk_member_state state;
        uint8_t id;
        uint32_t total_shards;
        bool known;
    } cases[] = {
        {"shardhost", NK_MEMBER_ALIVE, 7, 16, true},
        {"shardhost", NK_MEMBER_SUSPECT, 7, 16, false},
        {"shardhost", NK_MEMBER_FAILED, 7, 16, false},
        {"shardhost", NK_MEMBER_ALIVE, 0, 16, false},
        {"shardhost", NK_MEMBER_ALIVE, 7, 0, false},
        {"gateway", NK_MEMBER_ALIVE, 7, 16, false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fake_env fake;
        fake_env_open(&fake);
        struct admin_identity identity;
        cr_assert_eq(admin_identity_open(&identity, &fake.env.meta), NK_OK);
        cr_expect(!identity.known);
        struct nk_cluster *cluster;
        nk_cluster_new(&cluster);
        add_member(cluster, "n1", cases[i].role, cases[i].state, cases[i].id,
                   cases[i].total_shards);
        cr_expect_eq(admin_identity_learn(&identity, cluster), NK_OK, "case %zu", i);
        cr_expect_eq(identity.known, cases[i].known, "case %zu", i);
        cr_expect_eq(fake.calls[FAKE_ENV_META_PUT], cases[i].known ? 1 : 0, "case %zu", i);
        cr_expect_eq(identity.total_shards, cases[i].known ? 16 : 0, "case %zu", i);
        nk_cluster_free(&cluster);
        fake_env_close(&fake);
    }
}

Test(admin_identity, persists_the_identity_and_detects_another_cluster)
{
    static const struct {
        uint8_t id;
        uint32_t total_shards;
        enum nk_err err;
    } cases[] = {{7, 16, NK_OK}, {8, 16, NK_CONFLICT}, {7, 32, NK_CONFLICT}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fake_env fake;
        fake_env_open(&fake);
        struct admin_identity identity;
        cr_assert_eq(admin_identity_open(&identity, &fake.env.meta), NK_OK);
        struct nk_cluster *cluster;
        nk_cluster_new(&cluster);
        add_member(cluster, "n1", "shardhost", NK_MEMBER_ALIVE, 7, 16);
        cr_assert_eq(admin_identity_learn(&identity, cluster), NK_OK);
        cr_assert_eq(admin_identity_open(&identity, &fake.env.meta), NK_OK);
        cr_expect(identity.known);
        cr_expect_eq(identity.cluster_id[15], 7);
        cr_expect_eq(identity.total_shards, 16);
        add_member(cluster, "n2", "shardhost", NK_MEMBER_ALIVE, cases[i].id, cases[i].total_shards);
        cr_expect_eq(admin_identity_learn(&identity, cluster), cases[i].err, "case %zu", i);
        cr_expect_eq(identity.cluster_id[15], 7, "case %zu", i);
        cr_expect_eq(fake.calls[FAKE_ENV_META_PUT], 1, "case %zu", i);
        nk_cluster_free(&cluster);
        fake_env_close(&fake);
    }
}

Test(admin_identity, remains_unknown_after_a_write_error)
{
    static const enum nk_err errs[] = {NK_NO_SPACE, NK_IO};
    for (size_t i = 0; i < NK_COUNT_OF(errs); i++) {
        struct fake_env fake;
        fake_env_open(&fake);
        struct admin_identity identity;
        cr_assert_eq(admin_identity_open(&identity, &fake.env.meta), NK_OK);
        struct nk_cluster *cluster;
        nk_cluster_new(&cluster);
        add_member(cluster, "n1", "shardhost", NK_MEMBER_ALIVE, 7, 16);
        fake_env_fail(&fake, FAKE_ENV_META_PUT, 1, errs[i]);
        cr_expect_eq(admin_identity_learn(&identity, cluster), errs[i], "case %zu", i);
        cr_expect(!identity.known, "case %zu", i);
        cr_expect_eq(admin_identity_learn(&identity, cluster), NK_OK, "case %zu", i);
        cr_expect(identity.known, "case %zu", i);
        nk_cluster_free(&cluster);
        fake_env_close(&fake);
    }
}

Test(admin_identity, rejects_a_corrupt_record)
{
    static const struct {
        const char *bytes;
        size_t size;
        enum nk_err err;
    } cases[] = {
        {"\1\0\0\0"
         "0123456789abcdef"
         "\x10\0\0\0",
         24, NK_OK},
        {"\1\0\0\0"
         "0123456789abcdef"
         "\x10\0\0",
         23, NK_CORRUPT},
        {"\1\0\0\0"
         "0123456789abcdef"
         "\x10\0\0\0",
         25, NK_CORRUPT},
        {"\1\0\0\0"
         "0123456789abcdef"
         "\0\0\0\0",
         24, NK_CORRUPT},
        {"\1\0\0\0"
         "0123456789abcdef"
         "\1\0\1\0",
         24, NK_CORRUPT},
        {"\0\0\0\0"
         "0123456789abcdef"
         "\x10\0\0\0",
         24, NK_CORRUPT},
        {"\2\0\0\0"
         "later",
         9, NK_FORMAT_TOO_NEW},
        {"\2\0\0", 3, NK_CORRUPT},
        {"", 0, NK_CORRUPT},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fake_env fake;
        fake_env_open(&fake);
        const struct nk_meta *meta = &fake.env.meta;
        cr_assert_eq(meta->ops->put(meta->ctx, nk_bytes_of_string("cluster"),
                                    nk_bytes_of(cases[i].bytes, cases[i].size)),
                     NK_OK);
        struct admin_identity identity;
        cr_expect_eq(admin_identity_open(&identity, meta), cases[i].err, "case %zu", i);
        cr_expect_eq(identity.known, cases[i].err == NK_OK, "case %zu", i);
        fake_env_close(&fake);
    }
}

Test(admin_identity, propagates_a_read_error)
{
    struct fake_env fake;
    fake_env_open(&fake);
    fake_env_fail(&fake, FAKE_ENV_META_GET, 1, NK_IO);
    struct admin_identity identity;
    cr_expect_eq(admin_identity_open(&identity, &fake.env.meta), NK_IO);
    fake_env_close(&fake);
}
