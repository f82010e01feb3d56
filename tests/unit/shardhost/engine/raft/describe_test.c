#include <criterion/criterion.h>

#include "common/base/units.h"

#include "solo.h"

TestSuite(raft_describe, .timeout = 5);

static void expect_line(const struct solo *solo, const char *expected)
{
    char memory[512];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    raft_describe(solo->node, &text);
    cr_expect_str_eq(memory, expected);
}

Test(raft_describe, formats_node)
{
    struct raft_configuration wanted = solo_voters(4);
    wanted.members[0].after = RAFT_NO_MEMBER;
    wanted.members[3].after = RAFT_LEARNER;
    struct raft_event configure = {.type = RAFT_EVENT_CONFIGURE, .u.configuration = &wanted};
    struct solo solo;
    solo_open(&solo, 3);
    expect_line(&solo, "follower term=0 vote=0 leader=0 base=0.0 last=0.0 persisted=0 commit=0 "
                       "applied=0 members=1,2,3");
    solo_establish(&solo);
    cr_assert_eq(solo_step(&solo, &configure), NK_OK);
    expect_line(&solo, "leader term=1 vote=1 leader=1 base=1.1 last=1.2 persisted=1 commit=1 "
                       "applied=1 members=1,2,3>2,3,(4) lease [2 match=1 next=2] "
                       "[3 match=1 next=2] [4 match=0 next=1 no-response]");
    solo_close(&solo);
}

Test(raft_describe, formats_messages)
{
    static const struct raft_snapshot snapshot = {.index = 6, .term = 2};
    static const struct {
        struct raft_message message;
        const char *expected;
    } cases[] = {
        {{.type = RAFT_MESSAGE_PRE_VOTE, .index = 8, .index_term = 2},
         "1>2 pre-vote term=3 last=2.8"},
        {{.type = RAFT_MESSAGE_PRE_VOTE_REPLY, .reject = true},
         "1>2 pre-vote-reply term=3 rejected"},
        {{.type = RAFT_MESSAGE_VOTE, .leader_resigned = true},
         "1>2 vote term=3 last=0.0 leader-resigned"},
        {{.type = RAFT_MESSAGE_VOTE_REPLY}, "1>2 vote-reply term=3 granted"},
        {{.type = RAFT_MESSAGE_APPEND, .index = 8, .index_term = 2, .commit = 7, .entry_count = 5},
         "1>2 append term=3 previous=2.8 entries=5 commit=7"},
        {{.type = RAFT_MESSAGE_APPEND, .snapshot = &snapshot},
         "1>2 append term=3 previous=0.0 entries=0 commit=0 snapshot=2.6"},
        {{.type = RAFT_MESSAGE_APPEND_REPLY, .index = 8, .durable = 7, .epoch = 1},
         "1>2 append-reply term=3 matched=8 durable=7"},
        {{.type = RAFT_MESSAGE_APPEND_REPLY, .rejected_index = 9, .index = 8, .index_term = 2},
         "1>2 append-reply term=3 rejected=9 hint=2.8 not-following"},
        {{.type = RAFT_MESSAGE_APPEND_REPLY,
          .epoch = 1,
          .follower_full = true,
          .send_append = true},
         "1>2 append-reply term=3 matched=0 durable=0 full send-append"},
        {{.type = RAFT_MESSAGE_RESIGN, .successor = 4}, "1>2 resign term=3 successor=4"},
        {{.type = (enum raft_message_type)99}, "1>2 unknown term=3"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        char memory[128];
        struct nk_text text;
        struct raft_message message = cases[i].message;
        message.from = 1;
        message.to = 2;
        message.term = 3;
        nk_text_init(&text, memory, sizeof memory);
        raft_describe_message(&message, &text);
        cr_expect_str_eq(memory, cases[i].expected, "case %zu: %s", i, memory);
    }
}
