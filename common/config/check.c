/* Validates the effective settings. Each rule constrains two keys, and its error message points to
 * the key that came from the source with the higher precedence. */

#include "settings.h"

#include "common/base/assert.h"
#include "common/base/units.h"

#include "value.h"

struct rule {
    const char *name;
    const char *other_name;
    bool (*holds)(const struct nk_config *config);
    const char *message;
};

static bool election_max_exceeds_min(const struct nk_config *config)
{
    return config->raft.election_timeout_max_ms > config->raft.election_timeout_min_ms;
}

/* A lease must remain valid even if two consecutive heartbeats are late. */
static bool lease_covers_three_heartbeats(const struct nk_config *config)
{
    return (uint64_t)config->raft.heartbeat_ms * 3 <= config->raft.lease_ms;
}

/* A lease must expire before a new leader can be elected, or else two nodes could serve reads (Raft
 * thesis, section 6.4.1). The 10% margin allows for clock drift. */
static bool lease_expires_before_election(const struct nk_config *config)
{
    return (uint64_t)config->raft.lease_ms * 10 <=
           (uint64_t)config->raft.election_timeout_min_ms * 9;
}

static bool l0_stop_exceeds_slowdown(const struct nk_config *config)
{
    return config->lsm.l0_stop_files > config->lsm.l0_slowdown_files;
}

static bool memtable_fits_write_buffer(const struct nk_config *config)
{
    return config->lsm.memtable_bytes <= config->lsm.write_buffer_total_bytes;
}

static bool key_and_value_fit_request(const struct nk_config *config)
{
    return config->limits.max_key_bytes + config->limits.max_value_bytes <=
           config->limits.request_max_bytes;
}

static bool s3_has_credentials(const struct nk_config *config)
{
    int sources = (config->backup.s3.credentials_file[0] != '\0') +
                  (config->backup.s3.web_identity_token_file[0] != '\0') +
                  (config->backup.s3.container_credentials_url[0] != '\0');
    return strncmp(config->backup.target, "s3://", 5) != 0 || sources == 1;
}

static bool web_identity_has_role(const struct nk_config *config)
{
    return (config->backup.s3.web_identity_token_file[0] == '\0') ==
           (config->backup.s3.role_arn[0] == '\0');
}

static bool web_identity_has_endpoint(const struct nk_config *config)
{
    return (config->backup.s3.web_identity_token_file[0] == '\0') ==
           (config->backup.s3.sts_endpoint[0] == '\0');
}

static bool container_token_has_url(const struct nk_config *config)
{
    return config->backup.s3.container_token_file[0] == '\0' ||
           config->backup.s3.container_credentials_url[0] != '\0';
}

static bool certificate_has_key(const struct nk_config *config)
{
    return (config->tls.cert_file[0] == '\0') == (config->tls.key_file[0] == '\0');
}

static bool client_ca_has_tls(const struct nk_config *config)
{
    return config->tls.client_ca_file[0] == '\0' || config->tls.cert_file[0] != '\0';
}

static bool required_auth_has_secret(const struct nk_config *config)
{
    return !config->auth.required || config->cluster.secret_file[0] != '\0';
}

static bool admin_token_has_secret(const struct nk_config *config)
{
    return config->auth.admin_token_file[0] == '\0' || config->cluster.secret_file[0] != '\0';
}

static const char users_need_secret[] =
    "access control requires a cluster secret, because callers could otherwise bypass the gateway";

static const struct rule rules[] = {
    {"tls.cert_file", "tls.key_file", certificate_has_key,
     "TLS requires both a certificate and a key"},
    {"tls.client_ca_file", "tls.cert_file", client_ca_has_tls, "client certificates require TLS"},
    {"auth.required", "cluster.secret_file", required_auth_has_secret, users_need_secret},
    {"auth.admin_token_file", "cluster.secret_file", admin_token_has_secret, users_need_secret},
    {"backup.target", "backup.s3.credentials_file", s3_has_credentials,
     "an S3 target requires credentials from exactly one of backup.s3.credentials_file, "
     "backup.s3.web_identity_token_file and backup.s3.container_credentials_url"},
    {"backup.s3.web_identity_token_file", "backup.s3.role_arn", web_identity_has_role,
     "a web identity requires both a token and a role"},
    {"backup.s3.web_identity_token_file", "backup.s3.sts_endpoint", web_identity_has_endpoint,
     "a web identity requires both a token and the endpoint that accepts it"},
    {"backup.s3.container_token_file", "backup.s3.container_credentials_url",
     container_token_has_url, "the token requires the URL that accepts it"},
    {"raft.election_timeout_max_ms", "raft.election_timeout_min_ms", election_max_exceeds_min,
     "the maximum must be greater than the minimum"},
    {"raft.heartbeat_ms", "raft.lease_ms", lease_covers_three_heartbeats,
     "the lease must be at least three heartbeat intervals"},
    {"raft.lease_ms", "raft.election_timeout_min_ms", lease_expires_before_election,
     "the lease must be at most 90% of the minimum election timeout, or two leaders could serve "
     "reads"},
    {"lsm.l0_stop_files", "lsm.l0_slowdown_files", l0_stop_exceeds_slowdown,
     "the stop threshold must be greater than the slowdown threshold"},
    {"lsm.memtable_bytes", "lsm.write_buffer_total_bytes", memtable_fits_write_buffer,
     "a memtable must not exceed the total write buffer size"},
    {"limits.max_value_bytes", "limits.request_max_bytes", key_and_value_fit_request,
     "the largest key and value together must fit in a request"},
};

static size_t find_key(const char *name)
{
    size_t key = config_key_find(nk_bytes_of_string(name));
    NK_ASSERT(key < config_key_count());
    return key;
}

static enum nk_err check_required(const struct nk_settings *settings,
                                  struct nk_config_error *error);
static enum nk_err report_conflict(const struct nk_settings *settings, const struct rule *rule,
                                   struct nk_config_error *error);

enum nk_err config_check(const struct nk_settings *settings, struct nk_config_error *error)
{
    for (size_t i = 0; i < config_key_count(); i++) {
        if (settings->rejections[i] != NULL) {
            struct nk_text line;
            nk_text_init(&line, error->text, sizeof error->text);
            nk_text_add(&line, settings->rejections[i]);
            return NK_INVALID;
        }
    }
    enum nk_err err = check_required(settings, error);
    if (err != NK_OK) {
        return err;
    }
    for (size_t i = 0; i < NK_COUNT_OF(rules); i++) {
        if (!rules[i].holds(&settings->values)) {
            return report_conflict(settings, &rules[i], error);
        }
    }
    return NK_OK;
}

static enum nk_err check_required(const struct nk_settings *settings, struct nk_config_error *error)
{
    for (size_t i = 0; i < config_key_count(); i++) {
        const struct config_key *key = config_key_at(i);
        if (key->default_text == NULL && settings->origins[i].source == CONFIG_FROM_DEFAULT) {
            char variable[CONFIG_VARIABLE_BYTES];
            config_key_variable(key, variable);
            struct nk_text line;
            nk_text_init(&line, error->text, sizeof error->text);
            nk_text_printf(&line,
                           "%s is required; set it in the configuration file, in %s or with %s",
                           key->name, variable, key->flag);
            return NK_INVALID;
        }
    }
    return NK_OK;
}

static void add_key_and_value(const struct nk_settings *settings, size_t key, struct nk_text *line)
{
    struct nk_buf value;
    nk_buf_init(&value);
    config_value_format(config_key_at(key), &settings->values, &value);
    nk_text_printf(line, "%s ", config_key_at(key)->name);
    nk_text_add_bytes(line, nk_buf_bytes(&value));
    nk_buf_deinit(&value);
}

static enum nk_err report_conflict(const struct nk_settings *settings, const struct rule *rule,
                                   struct nk_config_error *error)
{
    size_t key = find_key(rule->name);
    size_t other = find_key(rule->other_name);
    if (settings->origins[other].source > settings->origins[key].source) {
        size_t later = other;
        other = key;
        key = later;
    }
    struct nk_text line;
    nk_text_init(&line, error->text, sizeof error->text);
    config_origin_text(&settings->origins[key], &line);
    nk_text_add(&line, ": ");
    add_key_and_value(settings, key, &line);
    nk_text_add(&line, " conflicts with ");
    add_key_and_value(settings, other, &line);
    nk_text_add(&line, " (");
    config_origin_text(&settings->origins[other], &line);
    nk_text_printf(&line, "): %s", rule->message);
    return NK_INVALID;
}
