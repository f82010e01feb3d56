/* Tests the responses of a SWIM instance and its handling of malformed and forged packets.
 * Convergence is tested in agreement_test.c and tests/script/swim. */

#include <criterion/criterion.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>

#include "forge.h"
#include "lan.h"

TestSuite(swim, .timeout = 60);

static const struct swim_options alone = {.node_id = "n1", .incarnation = 7, .bus_port = 900};

static struct swim_member member_at(const char *node_id, size_t machine)
{
    struct swim_member member = {
        .incarnation = 5, .state = SWIM_STATE_ALIVE, .address = lan_address(machine)};
    (void)snprintf(member.node_id, sizeof member.node_id, "%s", node_id);
    return member;
}

static void receive(struct swim *swim, const struct forged *packet, struct swim_output *out_output)
{
    struct nk_endpoint from = lan_address(1);
    swim_receive(swim, &from, &from, nk_bytes_of(packet->bytes, packet->size), 1000, out_output);
}

static struct swim *open_alone(void)
{
    struct swim *swim;
    struct swim_output output;
    swim_open(&alone, &swim);
    swim_tick(swim, 1000, &output);
    return swim;
}

Test(swim, joins_immediately_without_seeds)
{
    struct swim *swim;
    struct swim_output output;
    swim_open(&alone, &swim);
    swim_tick(swim, 1000, &output);
    cr_assert_eq(output.event_count, 1);
    cr_expect_str_eq(output.events[0].node_id, "n1");
    cr_expect_eq(output.events[0].incarnation, 7);
    cr_expect_eq(output.events[0].state, SWIM_STATE_ALIVE);
    cr_expect_eq(output.events[0].bus_port, 900);
    cr_expect_eq(output.packet_count, 0);
    cr_expect_eq(output.next_tick_us, 1000 + SWIM_PERIOD_US);
    swim_tick(swim, output.next_tick_us, &output);
    cr_expect_eq(output.event_count, 0);
    cr_expect_eq(output.packet_count, 0);
    cr_expect_eq(swim_member_count(swim), 1);
    cr_expect_null(swim_conflict(swim));
    swim_close(&swim);
    cr_expect_null(swim);
    swim_close(&swim);
    swim_close(NULL);
}

Test(swim, a_new_cluster_applies_to_a_packet_that_arrives_before_the_next_tick)
{
    struct swim *swim = open_alone();
    struct swim_member foreign = member_at("n2", 1);
    foreign.cluster = 2;
    struct forged ping;
    forge_begin(&ping, FORGE_PING, 77, &foreign, "n1");
    forge_end(&ping);
    swim_set_cluster(swim, 1);
    struct swim_output output;
    receive(swim, &ping, &output);
    cr_expect_eq(swim_counts(swim)->foreign, 1);
    cr_expect_eq(output.packet_count, 0);
    cr_expect_eq(swim_member_count(swim), 1);
    cr_expect_eq(swim_member_at(swim, 0)->cluster, 1);
    swim_close(&swim);
}

Test(swim, acks_a_ping_and_adds_the_sender)
{
    struct swim *swim = open_alone();
    struct swim_member other = member_at("n2", 1);
    struct forged ping;
    forge_begin(&ping, FORGE_PING, 77, &other, "n1");
    forge_end(&ping);
    struct swim_output output;
    receive(swim, &ping, &output);
    cr_assert_eq(output.event_count, 1);
    cr_expect_str_eq(output.events[0].node_id, "n2");
    cr_assert_eq(output.packet_count, 1);
    struct forged ack;
    struct swim_member self = {.node_id = "n1", .incarnation = 7, .state = 1, .bus_port = 900};
    forge_begin(&ack, FORGE_ACK, 77, &self, "n1");

    /* The ack piggybacks the update about the new member. */
    forge_add(&ack, &other);
    forge_end(&ack);
    cr_expect_eq(output.packets[0].size, ack.size);
    cr_expect_eq(memcmp(output.packets[0].bytes, ack.bytes, ack.size), 0);
    cr_expect(nk_endpoint_equal(&output.packets[0].to, &other.address));
    swim_close(&swim);
}

Test(swim, ignores_a_ping_for_another_member)
{
    struct swim *swim = open_alone();
    struct swim_member other = member_at("n2", 1);
    struct forged ping;
    forge_begin(&ping, FORGE_PING, 77, &other, "n3");
    forge_end(&ping);
    struct swim_output output;
    receive(swim, &ping, &output);
    cr_expect_eq(output.packet_count, 0);
    swim_close(&swim);
}

Test(swim, rejects_bit_flips_and_truncation)
{
    struct swim *swim = open_alone();
    struct swim_member other = member_at("n2", 1);
    struct forged packet;
    forge_begin(&packet, FORGE_PING, 77, &other, "n1");
    forge_add(&packet, &other);
    forge_end(&packet);
    struct swim_output output;
    uint64_t malformed = 0;
    for (size_t bit = 0; bit < 8 * packet.size; bit++) {
        packet.bytes[bit / 8] ^= (uint8_t)(1 << bit % 8);
        receive(swim, &packet, &output);
        cr_expect_eq(swim_counts(swim)->malformed, ++malformed, "bit %zu", bit);
        packet.bytes[bit / 8] ^= (uint8_t)(1 << bit % 8);
    }
    for (size_t size = 0; size < packet.size; size++) {
        /* An exact-size allocation lets AddressSanitizer detect an out-of-bounds read. */
        uint8_t *exact = malloc(size > 0 ? size : 1);
        memcpy(exact, packet.bytes, size);
        swim_receive(swim, &other.address, &other.address, nk_bytes_of(exact, size), 1000, &output);
        cr_expect_eq(swim_counts(swim)->malformed, ++malformed, "size %zu", size);
        free(exact);
    }
    cr_expect_eq(swim_member_count(swim), 1);
    swim_close(&swim);
}

Test(swim, rejects_invalid_fields_with_a_valid_checksum)
{
    struct swim_member good = member_at("n2", 1);
    struct swim_member bad[7];
    for (size_t i = 0; i < NK_COUNT_OF(bad); i++) {
        bad[i] = good;
    }
    bad[0].incarnation = 0;
    bad[1].incarnation = UINT64_MAX;
    bad[2].state = (enum swim_state)4;
    bad[3].address.port = 0;
    (void)strcpy(bad[4].node_id, "n/2");
    (void)strcpy(bad[5].node_id, "");
    (void)strcpy(bad[6].node_id, "n\n");
    struct swim *swim = open_alone();
    struct swim_output output;
    for (size_t i = 0; i < NK_COUNT_OF(bad); i++) {
        struct forged packet;
        forge_begin(&packet, FORGE_PING, 1, &good, "n1");
        forge_add(&packet, &bad[i]);
        forge_end(&packet);
        receive(swim, &packet, &output);
        cr_expect_eq(swim_counts(swim)->malformed, i + 1, "case %zu", i);
        cr_expect_eq(output.packet_count, 0, "case %zu", i);
    }
    cr_expect_eq(swim_member_count(swim), 1);
    swim_close(&swim);
}

/* ---- Amplification and reflection ---- */

Test(swim, limits_responses_to_three_times_the_request_size)
{
    struct swim *swim = open_alone();
    struct swim_output output;
    struct forged packet;
    struct swim_member unknown_sender = member_at("nobody", 1);
    unknown_sender.state = 0;
    for (size_t i = 0; i < 50; i++) {
        char name[16];
        (void)snprintf(name, sizeof name, "m%zu", i);
        struct swim_member other = member_at(name, 2 + i);
        forge_begin(&packet, FORGE_ACK, 1, &unknown_sender, "n1");
        forge_add(&packet, &other);
        forge_end(&packet);
        receive(swim, &packet, &output);
    }
    for (uint8_t type = FORGE_PING; type <= FORGE_SYNC_RESPONSE; type++) {
        for (size_t size = 70; size <= SWIM_PACKET_BYTES_MAX; size *= 2) {
            forge_begin(&packet, type, 1, &unknown_sender, type == FORGE_SYNC ? "" : "n1");
            forge_fill(&packet, size);
            forge_end(&packet);
            receive(swim, &packet, &output);
            size_t response_bytes = 0;
            for (size_t i = 0; i < output.packet_count; i++) {
                response_bytes += output.packets[i].size;
            }
            cr_expect_leq(response_bytes, 3 * size, "type %u, %zu bytes", type, size);
        }
    }
    cr_expect_eq(swim_counts(swim)->malformed, 0);
    swim_close(&swim);
}

Test(swim, limits_the_rate_of_bursts_under_forged_suspicions)
{
    struct swim *swim = open_alone();
    struct swim_member sender = member_at("n2", 1);
    size_t packet_count = 0;
    for (uint32_t ms = 1; ms <= 1000; ms++) {
        char name[16];
        (void)snprintf(name, sizeof name, "m%u", ms % 50);
        struct swim_member suspect = member_at(name, 2 + ms % 50);
        suspect.state = SWIM_STATE_SUSPECT;
        suspect.refutations = ms;
        struct forged packet;
        forge_begin(&packet, FORGE_ACK, 0, &sender, "");
        forge_add(&packet, &suspect);
        forge_end(&packet);
        struct swim_output output;
        swim_receive(swim, &sender.address, &sender.address, nk_bytes_of(packet.bytes, packet.size),
                     ms * NK_US_PER_MS, &output);
        cr_assert_eq(output.packet_count, 0);
        swim_tick(swim, ms * NK_US_PER_MS, &output);
        packet_count += output.packet_count;
    }
    cr_expect_gt(packet_count, 0);
    cr_expect_leq(packet_count, 30);
    swim_close(&swim);
}

Test(swim, probes_indirectly_only_known_members)
{
    struct swim *swim = open_alone();
    struct swim_member other = member_at("n2", 1);
    struct forged request;
    struct swim_output output;
    forge_begin(&request, FORGE_PING_REQUEST, 9, &other, "victim");
    forge_end(&request);
    receive(swim, &request, &output);
    cr_expect_eq(output.packet_count, 0);
    forge_begin(&request, FORGE_PING_REQUEST, 9, &other, "n2");
    forge_end(&request);
    receive(swim, &request, &output);
    cr_assert_eq(output.packet_count, 1);
    cr_expect(nk_endpoint_equal(&output.packets[0].to, &other.address));
    swim_close(&swim);
}

Test(swim, does_not_send_loopback_members_to_other_machines)
{
    struct swim *swim = open_alone();
    struct swim_member neighbor = member_at("n2", 1);
    neighbor.address = (struct nk_endpoint){.ip = {[10] = 0xff, 0xff, 127, 0, 0, 1}, .port = 8};
    struct forged ping;
    struct swim_output output;
    forge_begin(&ping, FORGE_PING, 1, &neighbor, "n1");
    forge_end(&ping);
    swim_receive(swim, &neighbor.address, &neighbor.address, nk_bytes_of(ping.bytes, ping.size),
                 1000, &output);
    cr_assert_eq(output.packet_count, 1);
    size_t size_with_update = output.packets[0].size;
    struct swim_member far = member_at("n3", 2);
    forge_begin(&ping, FORGE_PING, 1, &far, "n1");
    forge_end(&ping);
    receive(swim, &ping, &output);
    cr_assert_eq(output.packet_count, 1);

    /* The ack contains n3 but not n2. */
    cr_expect_eq(output.packets[0].size, size_with_update);
    swim_close(&swim);
}

/* ---- Recovery from forged packets ---- */

static void open_three(struct lan **out_lan)
{
    static const size_t seeds[] = {0};
    struct lan_options options = {.seed = 1, .delay_ms_min = 1, .delay_ms_max = 1};
    *out_lan = lan_open(&options);
    lan_start(*out_lan, 0, "n1", seeds, 1);
    lan_start(*out_lan, 1, "n2", seeds, 1);
    lan_start(*out_lan, 2, "n3", seeds, 1);
    lan_advance(*out_lan, 5000);
    cr_assert(lan_has_converged(*out_lan));
}

static void inject_report(struct lan *lan, const struct swim_member *forged)
{
    struct swim_member unknown_sender = member_at("nobody", 9);
    unknown_sender.state = 0;
    struct forged packet;
    forge_begin(&packet, FORGE_ACK, 1, &unknown_sender, "n1");
    forge_add(&packet, forged);
    forge_end(&packet);
    for (size_t machine = 0; machine < 3; machine++) {
        lan_inject(lan, 9, machine, nk_bytes_of(packet.bytes, packet.size));
    }
}

Test(swim, refutes_a_forged_failure_with_the_maximum_count)
{
    struct lan *lan;
    open_three(&lan);
    struct swim_member forged = *swim_member_at(lan_swim(lan, 0), 1);
    forged.state = SWIM_STATE_FAILED;
    forged.refutations = UINT32_MAX;
    inject_report(lan, &forged);
    lan_advance(lan, 2000);
    cr_expect(lan_has_converged(lan));
    lan_close(&lan);
}

Test(swim, recovers_from_a_forged_incarnation)
{
    struct lan *lan;
    open_three(&lan);
    struct swim_member forged = *swim_member_at(lan_swim(lan, 0), 1);
    forged.incarnation += 1000000;
    forged.address = lan_address(8);
    inject_report(lan, &forged);
    lan_advance(lan, 5000);
    cr_expect(lan_has_converged(lan));
    lan_close(&lan);
}

Test(swim, expires_a_forged_maximum_incarnation)
{
    struct lan *lan;
    open_three(&lan);
    struct swim_member forged = *swim_member_at(lan_swim(lan, 0), 1);
    forged.incarnation = UINT64_MAX - 1;
    forged.address = lan_address(8);
    inject_report(lan, &forged);
    uint64_t before = lan_packet_count(lan);
    lan_advance(lan, SWIM_FORGET_US / NK_US_PER_MS + 60000);
    cr_expect(lan_has_converged(lan));
    uint64_t periods = (SWIM_FORGET_US + 60 * NK_US_PER_SEC) / SWIM_PERIOD_US;
    cr_expect_lt(lan_packet_count(lan) - before, 3 * 10 * periods);
    lan_close(&lan);
}

Test(swim, limits_the_number_of_forged_members)
{
    struct lan *lan;
    open_three(&lan);
    for (size_t i = 0; i < 2 * NK_MEMBERS_MAX; i++) {
        char name[16];
        (void)snprintf(name, sizeof name, "m%zu", i);
        struct swim_member forged = member_at(name, 10);
        inject_report(lan, &forged);
        lan_advance(lan, 1);
    }
    cr_expect_eq(swim_member_count(lan_swim(lan, 0)), NK_MEMBERS_MAX);
    cr_expect_gt(swim_counts(lan_swim(lan, 0))->rejected, 0);
    lan_close(&lan);
}

/* ---- Large clusters ---- */

Test(swim, syncs_a_table_larger_than_one_packet)
{
    static const size_t seeds[] = {0};
    struct lan_options options = {.seed = 1, .delay_ms_min = 1, .delay_ms_max = 1};
    struct lan *lan = lan_open(&options);
    for (size_t machine = 0; machine < 150; machine++) {
        char name[40];
        (void)snprintf(name, sizeof name, "a-name-of-some-length-%zu", machine);
        lan_start(lan, machine, name, seeds, 1);
        lan_advance(lan, 10);
    }
    lan_advance(lan, 10000);
    cr_expect(lan_has_converged(lan));
    lan_start(lan, 150, "late", seeds, 1);
    lan_advance(lan, 100);
    cr_expect_eq(swim_member_count(lan_swim(lan, 150)), 151);
    lan_close(&lan);
}

/* ---- Assertions ---- */

Test(swim, aborts_on_an_empty_node_id, .signal = SIGABRT)
{
    struct swim_options options = alone;
    struct swim *swim;
    options.node_id = "";
    swim_open(&options, &swim);
}

Test(swim, aborts_on_incarnation_zero, .signal = SIGABRT)
{
    struct swim_options options = alone;
    struct swim *swim;
    options.incarnation = 0;
    swim_open(&options, &swim);
}

Test(swim, aborts_if_time_moves_backward, .signal = SIGABRT)
{
    struct swim *swim = open_alone();
    struct swim_output output;
    swim_tick(swim, 999, &output);
}
