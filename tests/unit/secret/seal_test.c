/* Simulates three processes on ports 0, 1 and 2, connected by a network that records every
 * packet. */

#include <criterion/criterion.h>

#include "common/base/units.h"
#include "common/secret/secret.h"

struct sent {
    uint16_t from;
    uint16_t to;
    bool taken;
    size_t size;
    uint8_t bytes[96];
};

static struct sent wire[512];
static size_t wire_count;

static struct process {
    struct nk_seal *seal;

    /* The concatenation of all received datagrams. */
    char got[64];
    size_t rejected;
} processes[3];

static uint16_t port_of(const void *process)
{
    return (uint16_t)((const struct process *)process - processes);
}

static void wire_send(void *ctx, const struct nk_endpoint *to, struct nk_bytes datagram)
{
    cr_assert_lt(wire_count, NK_COUNT_OF(wire));
    wire[wire_count] = (struct sent){.from = port_of(ctx), .to = to->port, .size = datagram.size};
    memcpy(wire[wire_count++].bytes, datagram.data, datagram.size);
}

static bool wire_receive(void *ctx, struct nk_endpoint *out_from, uint8_t *out_data, size_t,
                         size_t *out_size)
{
    for (struct sent *sent = wire; sent < wire + wire_count; sent++) {
        if (!sent->taken && sent->to == port_of(ctx)) {
            sent->taken = true;
            *out_from = (struct nk_endpoint){.port = sent->from};
            *out_size = sent->size;
            memcpy(out_data, sent->bytes, sent->size);
            return true;
        }
    }
    return false;
}

static void count_rejection(void *ctx, const struct nk_endpoint *from, const char *reason)
{
    (void)from, (void)reason;
    ((struct process *)ctx)->rejected++;
}

/* Starts or restarts a process. Each character of `lines` stands for one key of its secret. */
static void start_process(size_t port, const char *lines)
{
    static const struct nk_udp_ops ops = {.send = wire_send, .receive = wire_receive};
    struct process *process = &processes[port];
    struct nk_secret secret = {.count = strlen(lines)};
    for (size_t i = 0; i < secret.count; i++) {
        secret.lines[i][0] = (uint8_t)lines[i];
    }
    nk_seal_close(&process->seal);
    *process = (struct process){0};
    nk_seal_open(&(struct nk_seal_options){&secret, {&ops, process}, count_rejection, process},
                 &process->seal);
}

static void start_all(void)
{
    for (size_t i = 0; i < NK_COUNT_OF(processes); i++) {
        start_process(i, "a");
    }
}

static void close_all(void)
{
    for (size_t i = 0; i < NK_COUNT_OF(processes); i++) {
        nk_seal_close(&processes[i].seal);
    }
}

TestSuite(seal, .init = start_all, .fini = close_all, .timeout = 10);

static void send(size_t from, uint16_t to, const char *text)
{
    struct nk_udp udp = nk_seal_udp(processes[from].seal);
    udp.ops->send(udp.ctx, &(struct nk_endpoint){.port = to}, nk_bytes_of_string(text));
}

static void settle(void)
{
    for (size_t round = 0; round < 8 * NK_COUNT_OF(processes); round++) {
        struct process *process = &processes[round % NK_COUNT_OF(processes)];
        struct nk_udp udp = nk_seal_udp(process->seal);
        struct nk_endpoint from;
        size_t size;
        while (udp.ops->receive(udp.ctx, &from, (uint8_t *)process->got + strlen(process->got), 8,
                                &size)) {
        }
    }
}

/* Replays the first `count` packets to every process. */
static void replay(size_t count)
{
    for (size_t i = 0; i < count * NK_COUNT_OF(processes); i++) {
        wire[wire_count] = wire[i / NK_COUNT_OF(processes)];
        wire[wire_count].to = i % NK_COUNT_OF(processes);
        wire[wire_count++].taken = false;
    }
    settle();
}

Test(seal, delivers_first_datagrams_and_after_restart)
{
    send(0, 1, "a");
    send(0, 1, "b");
    settle();
    cr_expect_str_eq(processes[1].got, "ab");
    start_process(1, "a");
    send(0, 1, "c");
    settle();
    cr_expect_str_eq(processes[1].got, "c");
    size_t before = wire_count;
    send(0, 1, "d");
    settle();
    cr_expect_eq(wire_count, before + 1);
    cr_expect_eq(processes[0].rejected + processes[1].rejected, 0);
}

Test(seal, ignores_replayed_packets)
{
    send(0, 1, "a");
    send(0, 2, "b");
    settle();
    size_t count = wire_count;
    replay(count);
    send(0, 1, "c");
    settle();
    cr_expect_str_eq(processes[0].got, "");
    cr_expect_str_eq(processes[1].got, "ac");
    cr_expect_str_eq(processes[2].got, "b");
    cr_expect_eq(processes[1].rejected, 1);
    start_all();
    replay(count);
    for (size_t i = 0; i < NK_COUNT_OF(processes); i++) {
        cr_expect_str_eq(processes[i].got, "");
    }
}

Test(seal, delivers_reordered_packet_once)
{
    send(0, 1, "a");
    settle();
    send(0, 1, "b");
    struct sent *late = &wire[wire_count - 1];
    late->taken = true;
    send(0, 1, "c");
    for (int i = 0; i < 3; i++) {
        settle();
        late->taken = false;
    }
    cr_expect_str_eq(processes[1].got, "acb");
}

Test(seal, rejects_modified_packets)
{
    send(0, 1, "a");
    settle();
    send(0, 1, "b");
    struct sent *sent = &wire[wire_count - 1];
    for (size_t i = 0; i < sent->size; i++) {
        sent->bytes[i] ^= 1;
        settle();
        sent->bytes[i] ^= 1;
        sent->taken = false;
    }
    cr_expect_eq(processes[1].rejected, sent->size);
    cr_expect_str_eq(processes[1].got, "a");
}

Test(seal, adjacent_key_rotation_steps_interoperate)
{
    static const char *const steps[] = {"a", "ab", "ba", "b"};
    for (size_t i = 0; i < NK_COUNT_OF(steps); i++) {
        for (size_t k = 0; k < NK_COUNT_OF(steps); k++) {
            start_process(0, steps[i]);
            start_process(1, steps[k]);
            send(0, 1, "x");
            settle();
            cr_expect_str_eq(processes[1].got, i <= k + 1 && k <= i + 1 ? "x" : "", "%zu %zu", i,
                             k);
        }
    }
}
