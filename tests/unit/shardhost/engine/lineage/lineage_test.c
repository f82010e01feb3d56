/* Tests store admission with three processes: a peer, the store's original process, and a second
 * process that is either a successor or a clone of the original. */

#include <criterion/criterion.h>

#include "services/shardhost/engine/lineage/lineage.h"

#define SILENCE_MS 360
#define PEER_STORE 1
#define STORE      2

static struct lineage *peer;
static struct lineage *original;
static struct lineage *second;
static uint64_t now_ms;
static uint64_t last_run;

/* Starts a process on a data directory with the given history. */
static void start(struct lineage **process, struct history history, struct nk_bytes records)
{
    struct history_point last =
        history.run_count > 0 ? history_current(&history) : (struct history_point){0};
    history_start_run(&history, last.incarnation + 1, ++last_run, last.position);
    lineage_close(process);
    lineage_open(&history, records, SILENCE_MS, process);
}

static void start_second(struct history history)
{
    start(&second, history, nk_bytes_of(NULL, 0));
}

static void restart_peer(void)
{
    struct nk_buf records = {0};
    lineage_save_records(peer, &records);
    start(&peer, *lineage_history(peer), nk_buf_bytes(&records));
    nk_buf_deinit(&records);
    now_ms += SILENCE_MS;
}

static enum lineage_outcome transmit(struct lineage *from, struct lineage *to)
{
    struct lineage_header header = lineage_send(from, lineage_history(to)->store, now_ms);
    return lineage_receive(to, lineage_history(from)->store, &header, now_ms).outcome;
}

/* Exchanges frames with the peer, and returns the peer's decision about the last frame. */
static enum lineage_outcome handshake(struct lineage *process)
{
    enum lineage_outcome outcome = LINEAGE_NOT_ADMITTED;
    for (int i = 0; i < 2; i++) {
        (void)transmit(peer, process);
        outcome = transmit(process, peer);
    }
    return outcome;
}

static void write_log(struct lineage *process, uint64_t position)
{
    lineage_set_position(process, position);
    cr_assert_eq(transmit(process, peer), LINEAGE_ACCEPTED);
}

static enum history_verdict verdict_of(const struct lineage *process)
{
    return lineage_history(process)->verdict;
}

static void set_up(void)
{
    now_ms = 1000;
    start(&peer, (struct history){.store = PEER_STORE}, nk_bytes_of(NULL, 0));
    start(&original, (struct history){.store = STORE}, nk_bytes_of(NULL, 0));
    cr_assert_eq(handshake(original), LINEAGE_ACCEPTED);
}

static void tear_down(void)
{
    lineage_close(&peer);
    lineage_close(&original);
    lineage_close(&second);
}

TestSuite(lineage, .init = set_up, .fini = tear_down, .timeout = 20);

Test(lineage, successor_is_admitted_once_the_predecessor_is_silent)
{
    write_log(original, 50);
    start_second(*lineage_history(original));
    now_ms += SILENCE_MS - 1;
    cr_expect_eq(handshake(second), LINEAGE_NOT_ADMITTED);
    cr_expect_eq(transmit(peer, second), LINEAGE_AWAITING_PEER);
    now_ms++;
    cr_expect_eq(handshake(second), LINEAGE_ACCEPTED);
    cr_expect_eq(transmit(peer, second), LINEAGE_ACCEPTED);
    cr_expect_eq(lineage_history(second)->admitted_incarnation, 2);
}

Test(lineage, restarting_clone_never_displaces_a_live_process_or_becomes_evidence)
{
    start_second(*lineage_history(original));
    for (int i = 0; i < 200; i++) {
        now_ms += 100;
        cr_assert_eq(handshake(original), LINEAGE_ACCEPTED);
        cr_assert_eq(handshake(second), LINEAGE_NOT_ADMITTED);
        start_second(*lineage_history(second));
    }
    start(&original, *lineage_history(original), nk_bytes_of(NULL, 0));
    now_ms += SILENCE_MS;
    cr_expect_eq(handshake(original), LINEAGE_ACCEPTED);
}

Test(lineage, clone_that_receives_no_frames_is_not_admitted_while_the_original_is_down)
{
    start_second(*lineage_history(original));
    now_ms += 100 * SILENCE_MS;
    cr_expect_eq(transmit(second, peer), LINEAGE_NOT_ADMITTED);
}

Test(lineage, clone_with_an_equal_incarnation_is_fenced)
{
    start_second(*lineage_history(original));
    start(&original, *lineage_history(original), nk_bytes_of(NULL, 0));
    now_ms += SILENCE_MS;
    cr_assert_eq(handshake(original), LINEAGE_ACCEPTED);
    now_ms += SILENCE_MS;
    cr_expect_eq(handshake(second), LINEAGE_SENDER_FENCED);
    cr_expect_eq(handshake(original), LINEAGE_ACCEPTED);
}

Test(lineage, rollback_is_detected_from_persisted_records_and_survives_a_restart)
{
    struct history snapshot = *lineage_history(original);
    write_log(original, 50);
    restart_peer();
    start_second(snapshot);
    lineage_set_position(second, 500);
    cr_expect_eq(handshake(second), LINEAGE_SENDER_FENCED);
    cr_expect_eq(verdict_of(second), HISTORY_ROLLED_BACK);
    cr_expect_eq(lineage_history(second)->reporter, PEER_STORE);
    cr_expect(lineage_unsaved(second, now_ms).history);

    start_second(*lineage_history(second));
    start(&peer, (struct history){.store = 3}, nk_bytes_of(NULL, 0));
    cr_expect_eq(transmit(peer, second), LINEAGE_SELF_FENCED);
    cr_expect_eq(handshake(second), LINEAGE_SENDER_FENCED);
}

Test(lineage, process_restored_with_its_memory_is_fenced)
{
    write_log(original, 50);
    lineage_set_position(original, 40);
    cr_expect_eq(transmit(peer, original), LINEAGE_SELF_FENCED);
    cr_expect_eq(transmit(original, peer), LINEAGE_SENDER_FENCED);
}

Test(lineage, delayed_frames_are_not_evidence)
{
    struct lineage_header from_original = lineage_send(original, PEER_STORE, now_ms);
    struct lineage_header from_peer = lineage_send(peer, STORE, now_ms);
    write_log(original, 50);
    cr_expect_eq(lineage_receive(peer, STORE, &from_original, now_ms).outcome, LINEAGE_ACCEPTED);
    cr_expect_eq(lineage_send(peer, STORE, now_ms).seen.position, 50);

    start_second(*lineage_history(original));
    now_ms += SILENCE_MS;
    cr_assert_eq(handshake(second), LINEAGE_ACCEPTED);
    now_ms += SILENCE_MS;
    cr_expect_eq(lineage_receive(peer, STORE, &from_original, now_ms).outcome,
                 LINEAGE_NOT_ADMITTED);
    (void)lineage_receive(second, PEER_STORE, &from_peer, now_ms);
    cr_expect_eq(handshake(second), LINEAGE_ACCEPTED);
}

Test(lineage, delayed_request_for_admission_is_rejected)
{
    start_second(*lineage_history(original));
    now_ms += SILENCE_MS;
    (void)transmit(peer, second);
    struct lineage_header request = lineage_send(second, PEER_STORE, now_ms);
    write_log(original, 50);
    now_ms += SILENCE_MS;
    cr_expect_eq(lineage_receive(peer, STORE, &request, now_ms).outcome, LINEAGE_NOT_ADMITTED);
    restart_peer();
    cr_expect_eq(lineage_receive(peer, STORE, &request, now_ms).outcome, LINEAGE_NOT_ADMITTED);
}

Test(lineage, duplicate_report_applies_only_to_the_named_process)
{
    start_second(*lineage_history(original));
    uint64_t run = history_current(lineage_history(second)).run;
    lineage_receive_duplicate(original, PEER_STORE, run);
    lineage_receive_duplicate(second, PEER_STORE, run);
    cr_expect_eq(verdict_of(original), HISTORY_INTACT);
    cr_expect_eq(verdict_of(second), HISTORY_DUPLICATE);
}

Test(lineage, frame_without_a_run_is_never_admitted)
{
    struct lineage_header header = {.sender.incarnation = 2};
    now_ms += SILENCE_MS;
    cr_expect_eq(lineage_receive(peer, STORE, &header, now_ms).outcome, LINEAGE_NOT_ADMITTED);
}

Test(lineage, final_position_of_a_silent_peer_is_reported_as_unsaved)
{
    cr_expect(lineage_unsaved(peer, now_ms).admissions);
    restart_peer();
    cr_assert_eq(handshake(original), LINEAGE_ACCEPTED);
    cr_expect_not(lineage_unsaved(peer, now_ms).positions);
    write_log(original, 50);
    cr_expect(lineage_unsaved(peer, now_ms).positions);
    cr_expect_not(lineage_unsaved(peer, now_ms).final_position);
    cr_expect(lineage_unsaved(peer, now_ms + SILENCE_MS).final_position);
}
