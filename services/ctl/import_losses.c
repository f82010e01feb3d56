#include "services/ctl/import_losses.h"

#include "common/base/hash.h"
#include "common/base/limits.h"

#include "services/ctl/ctl.h"
#include "services/ctl/output.h"

#define EXAMPLES_MAX      3
#define EXAMPLE_BYTES_MAX ((size_t)80)

/* Each message consists of `before`, a number of keys and `after`. */
static const struct {
    const char *json_name;
    const char *before;
    const char *after;
} descriptions[CTL_LOSS_COUNT] = {
    [CTL_LOSS_KEY_TOO_LONG] = {"skipped_long_keys", "skipped", "of more than 1,024 bytes"},
    [CTL_LOSS_VALUE_TOO_LONG] = {"skipped_large_values", "skipped",
                                 "with a value of more than 1 MiB"},
    [CTL_LOSS_LEASE_SKIPPED] = {"skipped_leases", "skipped",
                                "with a lease or lock (see --lease-ttl)"},
    [CTL_LOSS_LEASE_REPLACED] = {"replaced_leases", "replaced the lease or lock of", "with a TTL"},
    [CTL_LOSS_FLAGS] = {"dropped_flags", "dropped the Consul flags of", NULL},
    [CTL_LOSS_REVISIONS] = {"dropped_revisions", "dropped the etcd revisions of", NULL},
    [CTL_LOSS_HASH_TAG] = {"hash_tags", "found",
                           "with a hash tag (keys with the same text in braces share one shard)"},
};

void ctl_import_losses_deinit(struct ctl_import_losses *losses)
{
    for (size_t i = 0; i < CTL_LOSS_COUNT; i++) {
        nk_buf_deinit(&losses->examples[i]);
    }
}

static void record_loss(struct ctl_import_losses *losses, enum ctl_import_loss loss,
                        struct nk_bytes key)
{
    struct nk_buf *examples = &losses->examples[loss];
    uint64_t count = ++losses->counts[loss];
    if (count <= EXAMPLES_MAX) {
        nk_buf_append_string(examples, count == 1 ? ": " : ", ");
        ctl_append_printable(examples,
                             nk_bytes_of(key.data, nk_min_size(key.size, EXAMPLE_BYTES_MAX)));
        nk_buf_append_string(examples, key.size > EXAMPLE_BYTES_MAX ? "..." : "");
    } else if (count == EXAMPLES_MAX + 1) {
        nk_buf_append_string(examples, " and others");
    }
}

bool ctl_import_losses_check(struct ctl_import_losses *losses, enum ctl_import_format format,
                             struct ctl_import_entry *entry)
{
    enum ctl_import_loss skipped =
        entry->is_leased && losses->lease_ttl_ms == 0 ? CTL_LOSS_LEASE_SKIPPED
        : entry->key.size > NK_KEY_BYTES_MAX          ? CTL_LOSS_KEY_TOO_LONG
        : entry->value.size > NK_VALUE_BYTES_MAX      ? CTL_LOSS_VALUE_TOO_LONG
                                                      : CTL_LOSS_COUNT;
    if (skipped != CTL_LOSS_COUNT) {
        record_loss(losses, skipped, entry->key);
        return false;
    }
    if (entry->is_leased) {
        entry->ttl_ms = losses->lease_ttl_ms;
        record_loss(losses, CTL_LOSS_LEASE_REPLACED, entry->key);
    }
    if (entry->has_flags) {
        record_loss(losses, CTL_LOSS_FLAGS, entry->key);
    }
    if (nk_routing_key(entry->key).size != entry->key.size) {
        record_loss(losses, CTL_LOSS_HASH_TAG, entry->key);
    }

    /* Every key from etcd has revisions, so examples would be of no use. */
    losses->counts[CTL_LOSS_REVISIONS] += format == CTL_IMPORT_ETCD;
    return true;
}

bool ctl_import_losses_are_errors(const struct ctl_import_losses *losses)
{
    return losses->counts[CTL_LOSS_KEY_TOO_LONG] + losses->counts[CTL_LOSS_VALUE_TOO_LONG] > 0;
}

void ctl_import_losses_report(const struct ctl_import_losses *losses, const char *command)
{
    struct nk_buf line = {0};
    for (size_t i = 0; i < CTL_LOSS_COUNT; i++) {
        uint64_t count = losses->counts[i];
        if (count == 0) {
            continue;
        }
        nk_buf_clear(&line);
        nk_buf_printf(&line, "%s %" PRIu64 " %s", descriptions[i].before, count,
                      count == 1 ? "key" : "keys");
        if (descriptions[i].after != NULL) {
            nk_buf_printf(&line, " %s", descriptions[i].after);
        }
        nk_buf_append(&line, nk_buf_bytes(&losses->examples[i]));
        (void)fprintf(stderr, CTL_PROGRAM " %s: %.*s\n", command, (int)line.size,
                      (const char *)line.data);
    }
    nk_buf_deinit(&line);
}

void ctl_import_losses_write(const struct ctl_import_losses *losses, struct nk_json *json)
{
    for (size_t i = 0; i < CTL_LOSS_COUNT; i++) {
        ctl_json_number(json, descriptions[i].json_name, losses->counts[i]);
    }
}
