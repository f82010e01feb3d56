#include <criterion/criterion.h>

#include "common/base/units.h"

#include "solo.h"

TestSuite(raft_election, .timeout = 10);

static void receive_reply(struct solo *solo, enum raft_message_type type, raft_id from,
                          raft_term term, bool reject)
{
    solo_receive(solo,
                 (struct raft_message){.type = type, .from = from, .term = term, .reject = reject});
}

/* Delivers a vote or pre-vote request. Returns the reply, or NULL if the step did not produce
 * one. */
static const struct raft_message *request_vote(struct solo *solo, enum raft_message_type type,
                                               raft_id from, raft_term term, raft_index index,
                                               raft_term index_term)
{
    solo_receive(
        solo,
        (struct raft_message){
            .type = type, .from = from, .term = term, .index = index, .index_term = index_term});
    return solo_sent(
        solo, type == RAFT_MESSAGE_VOTE ? RAFT_MESSAGE_VOTE_REPLY : RAFT_MESSAGE_PRE_VOTE_REPLY,
        from);
}

static void open_for_shard(struct solo *solo, size_t voter_count, uint32_t shard, uint64_t seed)
{
    struct raft_options options = solo_options();
    options.shard = shard;
    options.seed = seed;
    struct raft_restore restore = {.configuration = solo_voters(voter_count)};
    solo_open_with(solo, &options, &restore);
}

/* ---- Campaign timing ---- */

Test(raft_election, voters_stagger_campaigns_by_shard)
{
    uint64_t round_ms = SOLO_TIMEOUT_MAX_MS - SOLO_TIMEOUT_MIN_MS;
    for (uint32_t shard = 0; shard < 6; shard++) {
        for (uint64_t seed = 0; seed < 20; seed++) {
            struct solo solo;
            open_for_shard(&solo, 3, shard, seed);
            solo_append(&solo, 3, 1, 0, 0, NULL, 0, 0);
            cr_assert_eq(solo.ready.next_tick_ms, UINT64_MAX, "an idle follower has no timer");
            solo_store_event(&solo, RAFT_EVENT_SUPPORT_GIVEN_ENDED, 3);
            /* The remaining voters are replicas 1 and 2. */
            uint64_t campaign_ms = solo.now_ms + shard % 2 * round_ms / 2;
            cr_assert_geq(solo.ready.next_tick_ms, campaign_ms + SOLO_HEARTBEAT_MS / 8);
            cr_assert_leq(solo.ready.next_tick_ms, campaign_ms + SOLO_HEARTBEAT_MS / 4);
            solo_close(&solo);
        }
    }
}

Test(raft_election, resigned_leader_campaigns_last)
{
    for (uint32_t shard = 0; shard < 3; shard++) {
        struct solo solo;
        open_for_shard(&solo, 3, shard, 1);
        solo_lead(&solo);
        solo_event(&solo, RAFT_EVENT_RESIGN);
        cr_assert_geq(solo.ready.next_tick_ms,
                      solo.now_ms + SOLO_TIMEOUT_MAX_MS - SOLO_TIMEOUT_MIN_MS);
        solo_close(&solo);
    }
}

Test(raft_election, backoff_doubles_and_resets_on_new_stream)
{
    uint64_t round_ms = SOLO_TIMEOUT_MAX_MS - SOLO_TIMEOUT_MIN_MS;
    struct solo solo;
    solo_open(&solo, 3);
    for (size_t i = 0; i < 8; i++) {
        solo_event(&solo, RAFT_EVENT_CAMPAIGN);
        uint64_t wait_ms = solo.ready.next_tick_ms - solo.now_ms;
        uint64_t expected_ms = round_ms << (i < 4 ? i : 4);
        cr_assert_geq(wait_ms, expected_ms, "campaign %zu", i);
        cr_assert_leq(wait_ms, 2 * expected_ms, "campaign %zu", i);
        solo.now_ms += wait_ms;
    }
    solo_event(&solo, RAFT_EVENT_CAMPAIGN);
    solo_store_event(&solo, RAFT_EVENT_STREAM_BEGAN, 9);
    cr_assert_gt(solo.ready.next_tick_ms, solo.now_ms + 2 * round_ms,
                 "a stream to a non-voter must not reset the backoff");
    solo_store_event(&solo, RAFT_EVENT_STREAM_BEGAN, 2);
    cr_assert_leq(solo.ready.next_tick_ms, solo.now_ms + 2 * round_ms);
    solo_close(&solo);
}

/* ---- Candidates ---- */

Test(raft_election, pre_vote_does_not_increment_term)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_tick(&solo, SOLO_CAMPAIGN_MS_MAX);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_PRE_CANDIDATE);
    cr_assert_eq(solo.ready.persist_id, 0);
    const struct raft_message *pre_vote = solo_sent(&solo, RAFT_MESSAGE_PRE_VOTE, 3);
    cr_assert_not_null(pre_vote);
    cr_assert_eq(pre_vote->term, 1);
    cr_assert_eq(pre_vote->to_store, SOLO_STORE(3));
    cr_assert_eq(pre_vote->first_configuration->count, 3,
                 "the recipient may need to create its replica");
    for (size_t i = 0; i < 10; i++) {
        solo_tick(&solo, 100 * SOLO_CAMPAIGN_MS_MAX);
        cr_assert_eq(solo_status(&solo).term, 0, "an isolated replica must not increment its term");
    }
    solo_close(&solo);
}

Test(raft_election, candidate_leads_only_after_persisting_own_vote)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_event(&solo, RAFT_EVENT_CAMPAIGN);
    receive_reply(&solo, RAFT_MESSAGE_PRE_VOTE_REPLY, 2, 1, false);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_CANDIDATE);
    cr_assert_eq(solo.ready.term, 1);
    cr_assert_eq(solo.ready.voted_for, 1);
    cr_assert_not_null(solo_sent(&solo, RAFT_MESSAGE_VOTE, 2));
    cr_assert_not_null(solo_sent(&solo, RAFT_MESSAGE_VOTE, 3));
    struct raft_event persisted = {.type = RAFT_EVENT_PERSISTED,
                                   .u.persist_id = solo.ready.persist_id};
    receive_reply(&solo, RAFT_MESSAGE_VOTE_REPLY, 2, 1, false);
    receive_reply(&solo, RAFT_MESSAGE_VOTE_REPLY, 3, 1, false);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_CANDIDATE);
    cr_assert(request_vote(&solo, RAFT_MESSAGE_PRE_VOTE, 2, 5, 0, 0)->reject,
              "pre-votes must be rejected until the local vote is persisted");
    solo_tick(&solo, 100 * SOLO_CAMPAIGN_MS_MAX);
    cr_assert_eq(solo.ready.message_count, 0, "the candidate must not start another campaign");
    cr_assert_eq(solo_step(&solo, &persisted), NK_OK);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_LEADER);
    solo_close(&solo);
}

Test(raft_election, late_votes_count_during_next_pre_vote)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_event(&solo, RAFT_EVENT_CAMPAIGN);
    receive_reply(&solo, RAFT_MESSAGE_PRE_VOTE_REPLY, 2, 1, false);
    solo_persisted(&solo);
    solo_tick(&solo, 3 * SOLO_CAMPAIGN_MS_MAX);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_PRE_VOTE, 2)->term, 2);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_CANDIDATE);
    receive_reply(&solo, RAFT_MESSAGE_VOTE_REPLY, 2, 1, false);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_LEADER);
    cr_assert_eq(solo_status(&solo).term, 1);
    solo_close(&solo);
}

Test(raft_election, ignores_duplicate_and_non_member_votes)
{
    struct solo solo;
    solo_open(&solo, 5);
    solo_event(&solo, RAFT_EVENT_CAMPAIGN);
    receive_reply(&solo, RAFT_MESSAGE_PRE_VOTE_REPLY, 2, 1, false);
    receive_reply(&solo, RAFT_MESSAGE_PRE_VOTE_REPLY, 2, 1, false);
    receive_reply(&solo, RAFT_MESSAGE_PRE_VOTE_REPLY, 8, 1, false);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_PRE_CANDIDATE);
    receive_reply(&solo, RAFT_MESSAGE_PRE_VOTE_REPLY, 3, 1, false);
    solo_persisted(&solo);
    receive_reply(&solo, RAFT_MESSAGE_VOTE_REPLY, 2, 1, false);
    receive_reply(&solo, RAFT_MESSAGE_VOTE_REPLY, 2, 1, false);
    receive_reply(&solo, RAFT_MESSAGE_VOTE_REPLY, 8, 1, false);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_CANDIDATE);
    solo_close(&solo);
}

Test(raft_election, ignores_votes_from_other_terms)
{
    struct solo solo;
    solo_open_log(&solo, 3, 4, NULL, 0);
    solo_event(&solo, RAFT_EVENT_CAMPAIGN);
    receive_reply(&solo, RAFT_MESSAGE_PRE_VOTE_REPLY, 2, 4, false);
    receive_reply(&solo, RAFT_MESSAGE_PRE_VOTE_REPLY, 3, 6, false);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_PRE_CANDIDATE);
    cr_assert_eq(solo_status(&solo).term, 4);
    receive_reply(&solo, RAFT_MESSAGE_PRE_VOTE_REPLY, 2, 5, false);
    solo_persisted(&solo);
    receive_reply(&solo, RAFT_MESSAGE_VOTE_REPLY, 2, 4, false);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_CANDIDATE);
    solo_close(&solo);
}

Test(raft_election, adopts_higher_term_from_rejection)
{
    struct solo solo;
    solo_open_log(&solo, 3, 5, NULL, 0);
    solo_event(&solo, RAFT_EVENT_CAMPAIGN);
    receive_reply(&solo, RAFT_MESSAGE_PRE_VOTE_REPLY, 2, 8, true);
    cr_assert_eq(solo_status(&solo).term, 8);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_FOLLOWER);
    solo_close(&solo);
}

Test(raft_election, candidate_follows_winner_of_its_term)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_event(&solo, RAFT_EVENT_CAMPAIGN);
    receive_reply(&solo, RAFT_MESSAGE_PRE_VOTE_REPLY, 2, 1, false);
    solo_append(&solo, 3, 1, 0, 0, NULL, 0, 0);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_FOLLOWER);
    cr_assert_eq(solo_status(&solo).leader, 3);
    cr_assert_eq(solo.ready.voted_for, 1, "the vote must be kept for the whole term");
    solo_close(&solo);
}

Test(raft_election, learner_sends_pre_votes_but_never_campaigns)
{
    struct raft_options options = solo_options();
    struct raft_restore restore = {.configuration = solo_voters(3)};
    restore.configuration.members[0].before = RAFT_LEARNER;
    restore.configuration.members[0].after = RAFT_LEARNER;
    struct solo solo;
    solo_open_with(&solo, &options, &restore);
    solo_tick(&solo, 2 * SOLO_CAMPAIGN_MS_MAX);
    cr_assert_not_null(solo_sent(&solo, RAFT_MESSAGE_PRE_VOTE, 2));
    receive_reply(&solo, RAFT_MESSAGE_PRE_VOTE_REPLY, 2, 1, false);
    receive_reply(&solo, RAFT_MESSAGE_PRE_VOTE_REPLY, 3, 1, false);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_FOLLOWER);
    cr_assert_eq(solo_status(&solo).term, 0);
    solo_close(&solo);
}

/* ---- Voters ---- */

Test(raft_election, votes_once_per_term_and_replies_after_persisting)
{
    struct solo solo;
    solo_open(&solo, 3);
    cr_assert_null(request_vote(&solo, RAFT_MESSAGE_VOTE, 2, 1, 0, 0));
    cr_assert_eq(solo.ready.voted_for, 2);
    struct raft_event persisted = {.type = RAFT_EVENT_PERSISTED,
                                   .u.persist_id = solo.ready.persist_id};
    cr_assert(request_vote(&solo, RAFT_MESSAGE_VOTE, 3, 1, 0, 0)->reject);
    cr_assert_eq(solo_step(&solo, &persisted), NK_OK);
    const struct raft_message *vote = solo_sent(&solo, RAFT_MESSAGE_VOTE_REPLY, 2);
    cr_assert_not_null(vote);
    cr_assert_not(vote->reject);
    cr_assert_eq(vote->to_store, SOLO_STORE(2));
    cr_assert_not(request_vote(&solo, RAFT_MESSAGE_VOTE, 2, 1, 0, 0)->reject,
                  "a repeated request must be granted");
    solo_close(&solo);
}

Test(raft_election, vote_survives_restart)
{
    struct raft_options options = solo_options();
    struct raft_restore restore = {.term = 5, .voted_for = 2, .configuration = solo_voters(3)};
    struct solo solo;
    solo_open_with(&solo, &options, &restore);
    cr_assert(request_vote(&solo, RAFT_MESSAGE_VOTE, 3, 5, 0, 0)->reject);
    cr_assert_not(request_vote(&solo, RAFT_MESSAGE_VOTE, 2, 5, 0, 0)->reject);
    solo_close(&solo);
}

/* See dissertation section 3.6.1. */
Test(raft_election, votes_only_for_up_to_date_log)
{
    static const raft_term terms[] = {1, 2, 2};
    static const struct {
        raft_index index;
        raft_term term;
        bool granted;
    } cases[] = {
        {3, 2, true}, {4, 2, true}, {2, 2, false}, {1, 3, true}, {9, 1, false}, {0, 0, false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct solo solo;
        solo_open_log(&solo, 3, 3, terms, 3);
        const struct raft_message *reply =
            request_vote(&solo, RAFT_MESSAGE_PRE_VOTE, 2, 4, cases[i].index, cases[i].term);
        cr_expect_eq(!reply->reject, cases[i].granted, "pre-vote, case %zu", i);
        (void)request_vote(&solo, RAFT_MESSAGE_VOTE, 2, 4, cases[i].index, cases[i].term);
        cr_expect_eq(solo.ready.voted_for == 2, cases[i].granted, "vote, case %zu", i);
        solo_close(&solo);
    }
}

Test(raft_election, granting_pre_vote_changes_no_state)
{
    struct solo solo;
    solo_open(&solo, 3);
    cr_assert_eq(request_vote(&solo, RAFT_MESSAGE_PRE_VOTE, 2, 9, 0, 0)->term, 9);
    cr_assert_eq(solo_status(&solo).term, 0);
    cr_assert_eq(solo.ready.persist_id, 0);
    cr_assert_not(request_vote(&solo, RAFT_MESSAGE_PRE_VOTE, 3, 9, 0, 0)->reject);
    solo_close(&solo);
}

Test(raft_election, follower_with_leader_does_not_vote)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_append(&solo, 2, 1, 0, 0, NULL, 0, 0);

    /* A follower rejects vote requests, no matter how much time has passed, until its store
     * withdraws support for the leader's store. */
    solo.now_ms += 3600 * NK_MS_PER_SEC;
    const struct raft_message *reply = request_vote(&solo, RAFT_MESSAGE_PRE_VOTE, 3, 7, 0, 0);
    cr_assert(reply->reject);
    cr_assert_eq(reply->term, 1);
    cr_assert_null(request_vote(&solo, RAFT_MESSAGE_VOTE, 3, 7, 0, 0));
    cr_assert_eq(solo_status(&solo).term, 1, "the term of the request must be ignored");
    solo_event(&solo, RAFT_EVENT_CAMPAIGN);
    cr_assert_eq(solo.ready.message_count, 0);
    solo_store_event(&solo, RAFT_EVENT_SUPPORT_GIVEN_ENDED, 3);
    cr_assert_eq(solo_status(&solo).leader, 2, "the event concerns a different store");
    solo_store_event(&solo, RAFT_EVENT_SUPPORT_GIVEN_ENDED, 2);
    cr_assert_eq(solo_status(&solo).leader, 0);
    (void)request_vote(&solo, RAFT_MESSAGE_VOTE, 3, 7, 0, 0);
    cr_assert_eq(solo.ready.voted_for, 3);
    solo_close(&solo);
}

Test(raft_election, leader_responds_to_pre_vote_with_append)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    cr_assert_not(solo_is_due(&solo, 8, true));

    /* The sender does not have to be a member. */
    cr_assert_null(request_vote(&solo, RAFT_MESSAGE_PRE_VOTE, 8, 7, 5, 6));
    cr_assert(solo_is_due(&solo, 8, true));
    cr_assert_not_null(solo_append_to(&solo, 8));
    cr_assert_null(request_vote(&solo, RAFT_MESSAGE_VOTE, 2, 7, 5, 6));
    cr_assert_eq(solo_status(&solo).term, 1);
    solo_close(&solo);
}

Test(raft_election, restarted_store_waits_for_leases_before_voting)
{
    struct solo solo;
    solo_open_log(&solo, 3, 5, NULL, 0);
    raft_close(&solo.node);
    liveness_close(&solo.liveness);
    struct liveness_options restarted = {.store = SOLO_STORE(1),
                                         .incarnation = 2,
                                         .heartbeat_ms = SOLO_HEARTBEAT_MS,
                                         .support_ms = SOLO_TIMEOUT_MIN_MS,
                                         .support_ms_last = 700,
                                         .lease_ms = SOLO_LEASE_MS};
    liveness_open(&restarted, solo.now_ms, &solo.liveness);
    solo.options.liveness = solo.liveness;
    struct raft_restore restore = {.term = 5, .configuration = solo_voters(3)};
    raft_open(&solo.options, &restore, solo.now_ms, &solo.node);
    cr_assert(request_vote(&solo, RAFT_MESSAGE_PRE_VOTE, 2, 6, 9, 5)->reject);
    cr_assert_null(request_vote(&solo, RAFT_MESSAGE_VOTE, 2, 6, 9, 5));
    solo_event(&solo, RAFT_EVENT_CAMPAIGN);
    cr_assert_eq(solo.ready.message_count, 0);
    cr_assert_geq(solo.ready.next_tick_ms, solo.now_ms + 700);
    solo.now_ms += 700;
    (void)request_vote(&solo, RAFT_MESSAGE_VOTE, 2, 6, 9, 5);
    cr_assert_eq(solo.ready.voted_for, 2);
    solo_close(&solo);
}

Test(raft_election, stale_candidate_receives_current_term)
{
    struct solo solo;
    solo_open_log(&solo, 3, 4, NULL, 0);
    const struct raft_message *reply = request_vote(&solo, RAFT_MESSAGE_VOTE, 3, 2, 0, 0);
    cr_assert(reply->reject);
    cr_assert_eq(reply->term, 4);
    solo_close(&solo);
}

/* ---- Resignations ---- */

Test(raft_election, successor_campaigns_immediately_and_releases_followers)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_append(&solo, 2, 1, 0, 0, NULL, 0, 0);
    struct raft_message resign = {
        .type = RAFT_MESSAGE_RESIGN, .from = 2, .term = 1, .successor = 1};
    solo_receive(&solo, resign);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_CANDIDATE);
    const struct raft_message *vote = solo_sent(&solo, RAFT_MESSAGE_VOTE, 3);
    cr_assert_eq(vote->term, 2);
    cr_assert(vote->leader_resigned);
    solo_close(&solo);

    solo_open(&solo, 3);
    solo_append(&solo, 2, 1, 0, 0, NULL, 0, 0);
    struct raft_message transfer_vote = {
        .type = RAFT_MESSAGE_VOTE, .from = 3, .term = 2, .leader_resigned = true};
    solo_receive(&solo, transfer_vote);
    cr_assert_eq(solo.ready.voted_for, 3);
    solo_append(&solo, 3, 4, 0, 0, NULL, 0, 0);
    solo_receive(&solo, transfer_vote);
    cr_assert_eq(solo_status(&solo).leader, 3, "a stale transfer vote must not remove the leader");
    solo_close(&solo);
}

Test(raft_election, resignation_applies_only_to_its_leader_and_term)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_append(&solo, 2, 3, 0, 0, NULL, 0, 0);
    solo_receive(&solo, (struct raft_message){.type = RAFT_MESSAGE_RESIGN, .from = 2, .term = 2});
    solo_receive(&solo, (struct raft_message){.type = RAFT_MESSAGE_RESIGN, .from = 3, .term = 3});
    cr_assert_eq(solo_status(&solo).leader, 2);
    solo_receive(&solo, (struct raft_message){.type = RAFT_MESSAGE_RESIGN, .from = 2, .term = 3});
    cr_assert_eq(solo_status(&solo).leader, 0);
    solo_close(&solo);
}

Test(raft_election, term_does_not_overflow)
{
    raft_term last = ((uint64_t)1 << 62) - 1;
    struct raft_options options = solo_options();
    struct raft_restore restore = {.term = last, .configuration = solo_voters(3)};
    struct solo solo;
    solo_open_with(&solo, &options, &restore);
    solo_event(&solo, RAFT_EVENT_CAMPAIGN);
    receive_reply(&solo, RAFT_MESSAGE_PRE_VOTE_REPLY, 2, last + 1, false);
    cr_assert_eq(solo_status(&solo).term, last);
    solo_append(&solo, 2, last, 0, 0, NULL, 0, 0);
    solo_receive(&solo, (struct raft_message){
                            .type = RAFT_MESSAGE_RESIGN, .from = 2, .term = last, .successor = 1});
    cr_assert_eq(solo_status(&solo).term, last);
    solo_close(&solo);
}

Test(raft_election, skip_terms_resigns_and_campaigns_in_requested_term)
{
    struct solo solo;
    solo_open(&solo, 3);
    struct raft_event skip = {.type = RAFT_EVENT_SKIP_TERMS, .u.term = 1000};
    cr_assert_eq(solo_step(&solo, &skip), NK_OK);
    cr_assert_eq(solo_status(&solo).term, 0, "a follower must ignore the event");
    solo_establish(&solo);
    raft_term term = solo_status(&solo).term;
    cr_assert_eq(solo_step(&solo, &skip), NK_OK);
    cr_assert_not(solo_status(&solo).lease_valid);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 2)->term, term);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_VOTE, 2)->term, 1000);
    cr_assert_neq(solo.ready.persist_id, 0);
    solo_persisted(&solo);
    receive_reply(&solo, RAFT_MESSAGE_VOTE_REPLY, 2, 1000, false);
    cr_assert_eq(solo_step(&solo, &skip), NK_OK);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_LEADER);
    solo_close(&solo);
}

Test(raft_election, forced_sole_voter_commits_its_whole_log_once_it_is_durable)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    const struct nk_bytes payload = nk_bytes_of_string("uncommitted");
    struct raft_event propose = {.type = RAFT_EVENT_PROPOSE, .u.propose = {&payload, 1}};
    cr_assert_eq(solo_step(&solo, &propose), NK_OK);
    struct raft_status before = solo_status(&solo);

    struct raft_event force = {.type = RAFT_EVENT_FORCE_SOLE_VOTER,
                               .u.force = {before.term + 1, nk_bytes_of_string("first")}};
    cr_assert_eq(solo_step(&solo, &force), NK_INVALID);
    force.u.force.term = 1000;
    cr_assert_eq(solo_step(&solo, &force), NK_OK);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_CANDIDATE);
    cr_assert_eq(solo_status(&solo).commit, before.commit);
    solo_persisted(&solo);
    solo_persisted(&solo);
    cr_assert(solo_status(&solo).established);
    cr_assert_eq(solo_status(&solo).term, 1000);
    cr_assert_eq(solo_status(&solo).commit, before.last + 3);
    cr_assert_eq(solo_step(&solo, &force), NK_INVALID, "a repeated event must have no effect");
    solo_close(&solo);
}
