#include "tests/hostile/flow_shape.h"

#include "common/base/units.h"

struct flow_shape flow_shape_choose(struct method *method, struct choices *choices,
                                    struct nk_arena *arena)
{
    struct flow_shape shape = {.method = method, .message_counts = {1}, .half_closes = true};

    /* The choices that make a flow weaker are random less often than the others. */
    struct choices rarely = *choices;
    rarely.random_per_million /= 2;

    if (method->http_format != HTTP_NONE &&
        is_word(choose_word(choices, "via", "grpc http"), "http")) {
        shape.protocol = PROTOCOL_HTTP;
    }
    shape.caller_count = choose_number(choices, "callers", "160 1 3 30 80 300 600 1000 4000");
    if (shape.protocol == PROTOCOL_HTTP) {
        shape.connection_count = shape.caller_count = nk_min_size(shape.caller_count, 1000);
    } else {
        shape.connection_count = nk_min_size(
            shape.caller_count, choose_number(choices, "connections", "12 1 80 300 1000"));
        shape.window_bytes =
            (uint32_t)choose_number(choices, "window", "16777216 0 100 65535 2147483647");
    }
    shape.node = choose_number(choices, "node", "all 1 2 3");
    shape.call_count = choose_number(&rarely, "rounds", "unlimited 1");
    shape.start_ms = choose_number(&rarely, "start_ms", "0 200 1000");
    shape.pause_ms = choose_number(&rarely, "pause_ms", "0 20 500");
    shape.timeout_ms = choose_number(&rarely, "deadline_ms", "60000 2000 200 10");
    shape.burst_ms = choose_number(&rarely, "burst_ms", "0 1000 4000");
    shape.reconnects = choose_number(&rarely, "reconnect", "0 1");
    struct nk_bytes rate = choose_word(choices, "read_rate", "unlimited 0 1000 100000 3000000");
    shape.read_bytes_per_s = is_word(rate, "unlimited") ? UINT64_MAX : number_of_word(rate);

    if (method->streams_requests) {
        shape.message_counts[0] = choose_number(choices, "messages", "1 30 1000 4000 1000000");
        shape.message_counts[1] = choose_number(choices, "then", "0 1 1000 1000000");
        shape.half_closes = choose_number(choices, "half_close", "0 1");
    }
    shape.templates[0] = template_new(method->descriptor->input, "", choices, arena);
    if (shape.message_counts[1] > 0) {
        shape.templates[1] = template_new(method->descriptor->input, "then.", choices, arena);
    }
    return shape;
}
