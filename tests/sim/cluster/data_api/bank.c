/* Tellers move money between accounts that have the same hash tag. A missing account has a balance
 * of 0, so the total is always 0. Every transfer also increments a counter in the same transaction.
 *
 * An audit reads all keys with a read-only Txn, a single-page scan, or the pages of one snapshot.
 * It must find a total of 0, and a counter that includes every acknowledged transfer. A transfer
 * either increments the two balances, or overwrites them on the condition that they are unchanged
 * since the last audit. */

#include <stdlib.h>

#include "tests/sim/cluster/data_api/tally.h"

#define ACCOUNTS_MAX     5
#define BANK_PREFIX      "bank/{main}/"
#define TRANSFER_COUNTER BANK_PREFIX "transfers"

struct bank {
    size_t account_count;

    /* Set if all transfers have idempotency keys, which makes the counter exact. */
    bool keyed;
    struct tally transfers;

    /* The index of the latest acknowledged version of each account. */
    uint64_t written[ACCOUNTS_MAX];
};

/* The result of an audit. The element after the last account is the transfer counter. */
struct statement {
    int64_t balances[ACCOUNTS_MAX + 1];
    struct history_version versions[ACCOUNTS_MAX + 1];
};

enum teller_task {
    TELLER_AUDIT_BY_TXN,
    TELLER_AUDIT_BY_SCAN,
    TELLER_TRANSFER,
};

struct teller {
    struct actor actor;
    struct bank *bank;
    enum teller_task task;
    struct statement statement;

    /* The lowest value of the transfer counter that the current request may return. */
    int64_t floor;

    /* The options of an audit by scan, and its token, which is empty unless more pages follow. */
    bool reverse;
    bool prefer_snapshot;
    struct nk_buf page_token;

    /* The remaining fields describe the current transfer. */
    size_t accounts[2];
    size_t op_count;
    bool conditional;

    /* Set if a condition was already outdated when the transfer started. */
    bool must_fail;
};

/* Returns the key of an account, or of the transfer counter for the number after the last one. */
static struct nk_bytes bank_key(const struct teller *teller, size_t number)
{
    return nk_bytes_of_string(number == teller->bank->account_count
                                  ? TRANSFER_COUNTER
                                  : message_text(teller->actor.api, BANK_PREFIX "%zu", number));
}

/* ---- Audits ---- */

static void request_audit_page(struct teller *teller)
{
    struct data_api *api = teller->actor.api;
    Norikv__V1__KeyRange range = NORIKV__V1__KEY_RANGE__INIT;
    range.prefix = field_of_bytes(nk_bytes_of_string(BANK_PREFIX));
    Norikv__V1__ScanRequest scan = NORIKV__V1__SCAN_REQUEST__INIT;
    scan.range = &range;
    scan.reverse = teller->reverse;
    scan.consistency = message_consistency(api);
    scan.prefer_snapshot = teller->prefer_snapshot;
    scan.limit = teller->prefer_snapshot ? (uint32_t)nk_prng_between(api->prng, 1, 3) : 0;
    scan.page_token = field_of_bytes(nk_buf_bytes(&teller->page_token));
    actor_send(&teller->actor, GATEWAY_OP_SCAN, &scan.base, RETRY_READ);
}

static void start_audit(struct teller *teller)
{
    struct data_api *api = teller->actor.api;
    teller->floor = teller->bank->transfers.certain;
    if (data_api_chance(api, 40)) {
        teller->task = TELLER_AUDIT_BY_SCAN;
        teller->reverse = data_api_chance(api, 50);
        teller->prefer_snapshot = data_api_chance(api, 60);
        teller->statement = (struct statement){0};
        request_audit_page(teller);
        return;
    }
    char *consistency = message_consistency(api);
    Norikv__V1__Op *ops[ACCOUNTS_MAX + 1];
    Norikv__V1__TxnRequest txn = NORIKV__V1__TXN_REQUEST__INIT;
    txn.ops = ops;
    txn.n_ops = teller->bank->account_count + 1;
    for (size_t i = 0; i < txn.n_ops; i++) {
        ops[i] = message_get(api, bank_key(teller, i));
        ops[i]->get->consistency = consistency;
    }
    teller->task = TELLER_AUDIT_BY_TXN;
    actor_send(&teller->actor, GATEWAY_OP_TXN, &txn.base, RETRY_READ);
}

static void record_balance(struct teller *teller, size_t number, ProtobufCBinaryData value,
                           const Norikv__V1__Version *version)
{
    const char *text = message_text(teller->actor.api, "%.*s", (int)value.len,
                                    value.len > 0 ? (const char *)value.data : "");
    teller->statement.balances[number] = strtoll(text, NULL, 10);
    teller->statement.versions[number] = version_of_message(version);
}

static void check_statement(struct teller *teller, enum sim_check check)
{
    struct sim_world *world = teller->actor.api->world;
    const struct bank *bank = teller->bank;
    const struct statement *statement = &teller->statement;
    int64_t total = 0;
    uint64_t latest = 0;
    for (size_t i = 0; i < bank->account_count; i++) {
        total += statement->balances[i];
        latest = nk_max_u64(latest, statement->versions[i].index);
    }
    if (total != 0) {
        sim_fail(world, check, "the accounts have a total of %" PRId64 " instead of 0", total);
    }
    if (latest != statement->versions[bank->account_count].index) {
        sim_fail(world, check, "the keys that the last transfer wrote have different versions");
    }
    tally_check(world, &bank->transfers, TRANSFER_COUNTER, teller->floor,
                statement->balances[bank->account_count]);
    teller->actor.verified = teller->actor.api->phase == PHASE_VERIFY;
}

static void finish_audit_by_txn(struct teller *teller, const Norikv__V1__TxnResponse *response)
{
    bool valid = response->succeeded && response->version == NULL &&
                 response->n_results == teller->bank->account_count + 1;
    for (size_t i = 0; valid && i < response->n_results; i++) {
        const Norikv__V1__OpResult *result = response->results[i];
        valid = result->code == 0 && result->result_case == NORIKV__V1__OP_RESULT__RESULT_GET;
        if (valid) {
            record_balance(teller, i, result->get->value, result->get->version);
        }
    }
    if (!valid) {
        sim_fail(teller->actor.api->world, SIM_CHECK_TXN, "malformed response to a read-only Txn");
    }
    data_api_count(teller->actor.api, EVENT_AUDIT_BY_TXN);
    check_statement(teller, SIM_CHECK_TXN);
}

static void finish_audit_by_scan(struct teller *teller, const Norikv__V1__ScanResponse *response)
{
    struct data_api *api = teller->actor.api;
    bool continued = teller->page_token.size > 0;
    nk_buf_clear(&teller->page_token);
    if (continued && !response->is_snapshot) {
        sim_fail(api->world, SIM_CHECK_SCAN, "a scan has silently left its snapshot");
        return;
    }
    for (size_t i = 0; i < response->n_items; i++) {
        const Norikv__V1__KeyValue *item = response->items[i];
        for (size_t number = 0; number <= teller->bank->account_count; number++) {
            if (nk_bytes_equal(nk_bytes_of_binary(item->key), bank_key(teller, number))) {
                record_balance(teller, number, item->value, item->version);
            }
        }
    }
    if (response->next_page_token.len == 0) {
        data_api_count(api, continued ? EVENT_AUDIT_BY_PAGES : EVENT_AUDIT_BY_SCAN);
        check_statement(teller, SIM_CHECK_SCAN);
    } else if (response->is_snapshot) {
        nk_buf_append(&teller->page_token, nk_bytes_of_binary(response->next_page_token));
    }
}

static void abandon_audit(struct teller *teller)
{
    if (teller->page_token.size == 0) {
        sim_fail(teller->actor.api->world, SIM_CHECK_SCAN, "a first page has lost its snapshot");
    }
    data_api_count(teller->actor.api, EVENT_SNAPSHOT_LOST);
    nk_buf_clear(&teller->page_token);
}

/* ---- Transfers ---- */

static bool is_outdated(const struct teller *teller, size_t account)
{
    return teller->statement.versions[account].index < teller->bank->written[account];
}

/* Returns an operation that adds `amount` to an account. */
static Norikv__V1__Op *add_to_account(struct teller *teller, size_t account, int64_t amount)
{
    struct data_api *api = teller->actor.api;
    if (!teller->conditional || data_api_chance(api, 30)) {
        return message_increment(api, bank_key(teller, account), amount);
    }
    const char *balance =
        message_text(api, "%" PRId64, teller->statement.balances[account] + amount);
    Norikv__V1__Op *op = message_put(api, bank_key(teller, account), nk_bytes_of_string(balance));
    op->put->if_match = message_version(api, teller->statement.versions[account]);
    teller->must_fail |= is_outdated(teller, account);
    return op;
}

static void start_transfer(struct teller *teller)
{
    struct data_api *api = teller->actor.api;
    struct bank *bank = teller->bank;
    size_t count = bank->account_count;
    teller->conditional = teller->task != TELLER_TRANSFER && data_api_chance(api, 70);
    teller->task = TELLER_TRANSFER;
    teller->must_fail = false;
    teller->accounts[0] = nk_prng_below(api->prng, count);
    teller->accounts[1] = (teller->accounts[0] + nk_prng_between(api->prng, 1, count - 1)) % count;
    int64_t amount = (int64_t)nk_prng_between(api->prng, 1, 1000000);

    Norikv__V1__Op *ops[4];
    Norikv__V1__TxnRequest txn = NORIKV__V1__TXN_REQUEST__INIT;
    txn.ops = ops;
    ops[txn.n_ops++] = message_increment(api, bank_key(teller, count), 1);
    ops[txn.n_ops++] = add_to_account(teller, teller->accounts[0], -amount);
    ops[txn.n_ops++] = add_to_account(teller, teller->accounts[1], amount);
    if (teller->conditional && data_api_chance(api, 40)) {
        size_t checked = nk_prng_below(api->prng, count);
        ops[txn.n_ops++] =
            message_check(api, bank_key(teller, checked), teller->statement.versions[checked]);
        teller->must_fail |= is_outdated(teller, checked);
    }
    bool keyed = bank->keyed || data_api_chance(api, 30);
    if (keyed) {
        txn.idempotency_key = message_idempotency_key(api);
    }
    teller->op_count = txn.n_ops;
    teller->floor = bank->transfers.certain + 1;
    tally_begin(&bank->transfers);
    actor_send(&teller->actor, GATEWAY_OP_TXN, &txn.base, keyed ? RETRY_WRITE : RETRY_NEVER);
}

/* Returns why the response contradicts the transfer, or NULL if it does not. */
static const char *find_transfer_defect(const struct teller *teller,
                                        const Norikv__V1__TxnResponse *response)
{
    size_t failed_count = 0;
    for (size_t i = 0; i < response->n_results; i++) {
        failed_count += response->results[i]->code != 0;
    }
    if (response->n_results != teller->op_count || response->succeeded != (failed_count == 0) ||
        response->succeeded != (response->version != NULL) ||
        (response->succeeded &&
         response->results[0]->result_case != NORIKV__V1__OP_RESULT__RESULT_INCREMENT)) {
        return "received a malformed response";
    }
    if (response->succeeded) {
        return teller->must_fail ? "succeeded although a condition was outdated" : NULL;
    }
    return teller->conditional ? NULL : "failed although it had no condition";
}

static void finish_transfer(struct teller *teller, const Norikv__V1__TxnResponse *response)
{
    struct data_api *api = teller->actor.api;
    struct bank *bank = teller->bank;
    const char *defect = find_transfer_defect(teller, response);
    if (defect != NULL) {
        sim_fail(api->world, SIM_CHECK_TXN, "a transfer %s", defect);
        return;
    }
    data_api_count(api, response->succeeded ? EVENT_TRANSFER_COMMITTED : EVENT_TRANSFER_REJECTED);
    tally_finish(&bank->transfers, response->succeeded ? OUTCOME_OK : OUTCOME_REJECTED);
    if (!response->succeeded) {
        return;
    }
    tally_check(api->world, &bank->transfers, TRANSFER_COUNTER, teller->floor,
                response->results[0]->increment->value);
    for (size_t i = 0; i < NK_COUNT_OF(teller->accounts); i++) {
        uint64_t *written = &bank->written[teller->accounts[i]];
        *written = nk_max_u64(*written, response->version->index);
    }
}

/* ---- Tellers ---- */

static void step_teller(struct actor *actor)
{
    struct teller *teller = (struct teller *)actor;
    enum data_api_phase phase = actor->api->phase;
    if (teller->page_token.size > 0) {
        request_audit_page(teller);
    } else if (phase == PHASE_LOAD && data_api_chance(actor->api, 55)) {
        start_transfer(teller);
    } else if (phase == PHASE_LOAD || (phase == PHASE_VERIFY && !actor->verified)) {
        start_audit(teller);
    }
}

static void finish_teller_task(struct actor *actor, enum outcome outcome, const void *response)
{
    struct teller *teller = (struct teller *)actor;
    if (outcome != OUTCOME_OK && teller->task == TELLER_AUDIT_BY_SCAN) {
        abandon_audit(teller);
    } else if (outcome != OUTCOME_OK) {
        tally_finish(&teller->bank->transfers, outcome);
    } else if (teller->task == TELLER_TRANSFER) {
        finish_transfer(teller, response);
    } else if (teller->task == TELLER_AUDIT_BY_TXN) {
        finish_audit_by_txn(teller, response);
    } else {
        finish_audit_by_scan(teller, response);
    }
}

static void close_teller(struct actor *actor)
{
    nk_buf_deinit(&((struct teller *)actor)->page_token);
}

static const struct actor_ops teller_ops = {
    .name = "teller",
    .step = step_teller,
    .finish = finish_teller_task,
    .close = close_teller,
};

void bank_open(struct data_api *api)
{
    struct bank *bank = data_api_alloc(api, sizeof *bank);
    bank->account_count = nk_prng_between(api->prng, 2, ACCOUNTS_MAX);
    bank->keyed = data_api_chance(api, 50);
    uint64_t count = nk_prng_between(api->prng, 2, 4);
    uint64_t think_us_max = data_api_draw_think_us(api, count);
    for (uint64_t i = 0; i < count; i++) {
        struct teller *teller = actor_open(api, &teller_ops, sizeof *teller, think_us_max);
        teller->bank = bank;
    }
}
