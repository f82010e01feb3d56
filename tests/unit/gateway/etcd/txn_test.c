/* Tests the validation and the flattening of transactions. */

#include "services/gateway/etcd/txn.h"

#include <criterion/criterion.h>

#include "proto/wire.h"

TestSuite(etcd_txn, .timeout = 20);

static void add_field(struct nk_buf *out, uint32_t number, struct nk_bytes bytes)
{
    wire_add_header(out, number, WIRE_BYTES, bytes.size);
    nk_buf_append(out, bytes);
}

/* Packs a TxnRequest from a notation in which "a" puts the key a, "-a" deletes it, "=ac" deletes
 * [a, c), "+a" deletes from a on, "|" starts the failure branch, and parentheses nest. */
static void pack_notation(const char **text, struct nk_buf *out)
{
    uint32_t branch = 2;
    for (char symbol; (symbol = *(*text)++) != '\0' && symbol != ')';) {
        struct nk_buf request = {0};
        struct nk_buf op = {0};
        if (symbol == '|') {
            branch = 3;
        } else if (symbol == '(') {
            pack_notation(text, &request);
            add_field(&op, 4, nk_buf_bytes(&request));
        } else if (strchr("-=+", symbol) != NULL) {
            add_field(&request, 1, nk_bytes_of((*text)++, 1));
            add_field(&request, 2, nk_bytes_of(symbol == '=' ? (*text)++ : "", symbol != '-'));
            add_field(&op, 3, nk_buf_bytes(&request));
        } else if (symbol != ' ') {
            add_field(&request, 1, nk_bytes_of(&symbol, 1));
            add_field(&op, 2, nk_buf_bytes(&request));
        }
        if (op.size > 0) {
            add_field(out, branch, nk_buf_bytes(&op));
        }
        nk_buf_deinit(&request);
        nk_buf_deinit(&op);
    }
}

/* Returns the guards of the operations if the transaction is valid, and otherwise the error. */
static const char *flatten(const char *notation)
{
    static char result[1024];
    struct nk_buf packed = {0};
    pack_notation(&notation, &packed);
    struct nk_arena arena;
    nk_arena_init(&arena, NK_KIB, 0);
    struct etcd_txn txn;
    struct etcd_error error = etcd_txn_init(
        &txn, nk_unpack(&etcdserverpb__txn_request__descriptor, nk_buf_bytes(&packed), &arena),
        &arena, &arena);
    struct nk_text text;
    nk_text_init(&text, result, sizeof result);
    nk_text_add(&text, error.text);
    for (size_t i = 0; error.err == NK_OK && i < txn.op_count; i++) {
        nk_text_printf(&text, "%s%d", i > 0 ? " " : "", etcd_txn_op_at(&txn, i)->message.guard);
    }
    etcd_txn_deinit(&txn);
    nk_arena_deinit(&arena);
    nk_buf_deinit(&packed);
    return result;
}

Test(etcd_txn, guards_name_the_enclosing_condition)
{
    cr_expect_str_eq(flatten(""), "0");
    cr_expect_str_eq(flatten("a (b | c) d | (| e)"), "0 1 1 3 -3 1 -1 -7");
}

Test(etcd_txn, rejects_writes_that_could_both_be_executed)
{
    static const char *const cases[] = {
        "a a",          "| a a",          "a -a",          "-a a",     "b =ac",
        "+a z",         "(a) a",          "(a) (| a)",     "(a) (-a)", "((a -a))",
        "=ac (+a | b)", "(+a | b) (=ac)", "(=ad | c) =bz",
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        cr_expect_str_eq(flatten(cases[i]), ETCD_DUPLICATE_KEY_TEXT, "%s", cases[i]);
    }
}

Test(etcd_txn, accepts_writes_that_exclude_or_miss_each_other)
{
    static const char *const cases[] = {
        "a | a", "(a | a) b", "(a | -a) b", "-a -a =ac", "c =ac", "b =ca", "a +b", "=ab (+a | b)",
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        cr_expect_eq(flatten(cases[i])[0], '0', "%s", cases[i]);
    }
}

Test(etcd_txn, nesting_uses_up_the_limit_on_operations)
{
    for (size_t depth = ETCD_TXN_OPS_MAX; depth <= ETCD_TXN_OPS_MAX + 1; depth++) {
        char notation[2 * ETCD_TXN_OPS_MAX + 3] = "";
        memset(notation, '(', depth);
        memset(notation + depth, ')', depth);
        cr_expect_eq(strstr(flatten(notation), "too many operations") != NULL,
                     depth > ETCD_TXN_OPS_MAX);
    }
}
