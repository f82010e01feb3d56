/* Writes while disks are full or hang and links are cut: each ends. */

#include <criterion/criterion.h>

#include "services/shardhost/replica/replica.h"

#include "tests/unit/shardhost/trio.h"

TestSuite(shardhost_disk_quorum, .timeout = 400);

enum illness {
    WELL,
    FULL,        /* below the reserve */
    NEARLY_FULL, /* half of the reserve is used */
    HANGS,
    ILLNESSES,
};

static const char *const names[ILLNESSES] = {"well", "full", "nearly full", "hangs"};

struct situation {
    enum illness disks[TRIO_HOSTS];
    size_t cut; /* the host whose two peers do not reach each other; TRIO_HOSTS: none */
};

static void fall_ill(struct trio *trio, const struct situation *situation)
{
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        enum illness illness = situation->disks[at];
        trio->disk_hangs[at] = illness == HANGS;
        if (illness == FULL || illness == NEARLY_FULL) {
            trio_limit_disk(trio, at, illness == FULL ? 75 : 25);
        }
    }
    if (situation->cut < TRIO_HOSTS) {
        size_t one = (situation->cut + 1) % TRIO_HOSTS;
        size_t other = (situation->cut + 2) % TRIO_HOSTS;
        trio->cut[one][other] = trio->cut[other][one] = true;
    }
}

/* Whether two hosts that reach each other have disks that are no worse. */
static bool has_quorum(const struct situation *situation, enum illness worst)
{
    for (size_t i = 0; i < TRIO_HOSTS; i++) {
        size_t one = (i + 1) % TRIO_HOSTS;
        size_t other = (i + 2) % TRIO_HOSTS;
        if (i != situation->cut && situation->disks[one] <= worst &&
            situation->disks[other] <= worst) {
            return true;
        }
    }
    return false;
}

/* The host that leads, as a gateway knows it; TRIO_HOSTS: none. */
static size_t leader_of(const struct trio *trio)
{
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        const struct host *host = trio->hosts[at].role;
        if (host->by_id[HOSTING_SHARD]->leads) {
            return at;
        }
    }
    return TRIO_HOSTS;
}

/* What a client is told within its five seconds; like a gateway this asks the next leader when the
 * last one does not lead any more.  NK_NOT_LEADER: there is none; NK_TIMEOUT: nothing. */
static enum nk_err write_within_deadline(struct trio *trio, bool is_put)
{
    size_t asked = TRIO_HOSTS;
    uint64_t id = 0;
    for (size_t ms = 0; ms < 5000; ms++) {
        size_t leader = leader_of(trio);
        if (leader != TRIO_HOSTS && leader != asked) {
            struct hosting *hosting = &trio->hosts[leader];
            asked = leader;
            id = is_put ? hosting_send_put(hosting, "a", "1") : hosting_send_delete(hosting, "a");
        }
        trio_run(trio, 1);
        if (asked != TRIO_HOSTS && hosting_reply(&trio->hosts[asked], id) != NULL) {
            enum nk_err err = hosting_err(&trio->hosts[asked], id);
            if (err != NK_NOT_LEADER) {
                return err;
            }
            asked = TRIO_HOSTS;
        }
    }
    return asked == TRIO_HOSTS ? NK_NOT_LEADER : NK_TIMEOUT;
}

static void try_situation(const struct situation *situation)
{
    struct trio trio;
    trio_open(&trio);
    fall_ill(&trio, situation);
    (void)write_within_deadline(&trio, false); /* a disk hangs only when it is written to */
    enum nk_err put = write_within_deadline(&trio, true);
    enum nk_err deletion = write_within_deadline(&trio, false);
    bool as_wanted = put != NK_TIMEOUT && put != NK_INVALID &&
                     (deletion == NK_OK) == has_quorum(situation, NEARLY_FULL) &&
                     deletion != NK_TIMEOUT && (put == NK_OK || !has_quorum(situation, WELL));
    cr_expect(as_wanted, "disks: %s, %s, %s; cut %zu: put %s, delete %s",
              names[situation->disks[0]], names[situation->disks[1]], names[situation->disks[2]],
              situation->cut, nk_err_name(put), nk_err_name(deletion));
    trio_close(&trio);
}

Test(shardhost_disk_quorum, a_write_ends_whichever_disks_are_full_or_hang_and_whichever_link_is_cut)
{
    for (size_t i = 0; i < (size_t)ILLNESSES * ILLNESSES * ILLNESSES; i++) {
        struct situation situation = {
            .disks = {i % ILLNESSES, i / ILLNESSES % ILLNESSES, i / ILLNESSES / ILLNESSES},
        };
        if (situation.disks[1] > situation.disks[2]) {
            continue; /* the same with other names */
        }
        for (situation.cut = 0; situation.cut <= TRIO_HOSTS; situation.cut++) {
            try_situation(&situation);
        }
    }
}
