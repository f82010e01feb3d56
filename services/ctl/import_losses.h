#pragma once

/* Decides which entries from etcd or Consul are imported, and reports the information that NoriKV
 * cannot carry over or that it interprets differently. */

#include "services/ctl/json/json.h"

enum ctl_import_loss {
    CTL_LOSS_KEY_TOO_LONG,
    CTL_LOSS_VALUE_TOO_LONG,
    CTL_LOSS_LEASE_SKIPPED,
    CTL_LOSS_LEASE_REPLACED,
    CTL_LOSS_FLAGS,
    CTL_LOSS_REVISIONS,
    CTL_LOSS_HASH_TAG,
    CTL_LOSS_COUNT,
};

/* The caller sets `lease_ttl_ms` and zeroes the other fields. */
struct ctl_import_losses {
    /* The TTL for leased keys, or 0 to skip them. */
    uint64_t lease_ttl_ms;
    uint64_t counts[CTL_LOSS_COUNT];

    /* The first few keys of each kind, in printable form. */
    struct nk_buf examples[CTL_LOSS_COUNT];
};

void ctl_import_losses_deinit(struct ctl_import_losses *losses);

/* Records the losses of an entry and sets its TTL. Returns false if the entry must be skipped. */
bool ctl_import_losses_check(struct ctl_import_losses *losses, enum ctl_import_format format,
                             struct ctl_import_entry *entry);

/* Returns whether an entry was skipped because of its size. */
bool ctl_import_losses_are_errors(const struct ctl_import_losses *losses);

/* Prints one line to standard error for each kind of loss that has occurred. */
void ctl_import_losses_report(const struct ctl_import_losses *losses, const char *command);

/* Writes the counts as members of the object that is currently open. */
void ctl_import_losses_write(const struct ctl_import_losses *losses, struct nk_json *json);
