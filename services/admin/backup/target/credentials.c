#include "credentials.h"

#include <arpa/inet.h>

#include <jansson.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/user_text.h"
#include "common/service/mutex.h"

#include "xml.h"

struct credentials_source {
    const struct nk_config *config;
    const struct admin_target_system *system;
    struct http_client *client;

    /* The lock protects the remaining fields. It is held during a renewal, so that concurrent
     * requests share one renewal. The times are wall clock times, like the expiration that the
     * endpoint reports. */
    struct nk_mutex lock;
    struct credentials cached;
    uint64_t renew_ms;
    uint64_t expires_ms;
};

/* The members of an endpoint's response. The struct owns the strings, which may be NULL. */
struct grant {
    char *access_key;
    char *secret;
    char *session_token;
    uint64_t expires_ms;
};

static bool uses_web_identity(const struct credentials_source *source)
{
    return source->config->backup.s3.web_identity_token_file[0] != '\0';
}

static enum nk_err read_credentials_file(const struct credentials_source *source,
                                         struct credentials *out_credentials,
                                         struct nk_text *reason)
{
    const char *path = source->config->backup.s3.credentials_file;
    char memory[256];
    struct nk_text problem;
    nk_text_init(&problem, memory, sizeof memory);
    struct nk_buf file = {0};
    enum nk_err err = source->system->read_file(path, CREDENTIALS_BYTES_MAX, &file, reason);
    if (err == NK_OK &&
        (err = credentials_file_parse(nk_buf_bytes(&file), out_credentials, &problem)) != NK_OK) {
        nk_text_printf(reason, "%s: %s", path, memory);
    }
    nk_buf_deinit(&file);
    return err == NK_OK ? NK_OK : NK_DENIED;
}

/* An authorization token may contain spaces, as in "Bearer abc". */
static bool is_header_value(struct nk_bytes text)
{
    bool printable = text.size > 0;
    for (size_t i = 0; i < text.size; i++) {
        printable &= text.data[i] >= ' ' && text.data[i] <= '~';
    }
    return printable;
}

/* Reads a token into `out` as a string. Kubernetes replaces the file before the token expires, so
 * the file is read for every renewal. */
static enum nk_err read_token(const struct credentials_source *source, const char *path,
                              struct nk_buf *out, struct nk_text *reason)
{
    struct nk_buf file = {0};
    enum nk_err err = source->system->read_file(path, CREDENTIALS_BYTES_MAX, &file, reason);
    struct nk_bytes token = nk_user_text_trim(nk_buf_bytes(&file));
    if (err == NK_OK && !is_header_value(token)) {
        nk_text_printf(reason, "%s must contain one token", path);
        err = NK_INVALID;
    }
    nk_buf_append(out, token);
    nk_buf_append_u8(out, 0);
    nk_buf_deinit(&file);
    return err == NK_OK ? NK_OK : NK_DENIED;
}

/* Stores one member of a response. The two kinds of endpoints differ only in the name of the
 * session token. */
static void collect_member(void *visitor, const char *parent, const char *name, const char *text)
{
    struct grant *grant = visitor;
    NK_ASSERT(grant != NULL);
    if (strcmp(parent, "Credentials") != 0) {
        return;
    }
    char **member = strcmp(name, "AccessKeyId") == 0       ? &grant->access_key
                    : strcmp(name, "SecretAccessKey") == 0 ? &grant->secret
                    : strcmp(name, "SessionToken") == 0 || strcmp(name, "Token") == 0
                        ? &grant->session_token
                        : NULL;
    if (member != NULL && *member == NULL) {
        *member = nk_strdup(text);
    } else if (strcmp(name, "Expiration") == 0) {
        grant->expires_ms = xml_parse_time_ms(text);
    }
}

static bool parse_json_grant(const struct nk_buf *document, struct grant *grant)
{
    json_t *root = json_loadb((const char *)document->data, document->size, 0, NULL);
    bool is_object = json_is_object(root);
    const char *name;
    json_t *value;
    json_object_foreach(root, name, value)
    {
        if (json_is_string(value)) {
            collect_member(grant, "Credentials", name, json_string_value(value));
        }
    }
    json_decref(root);
    return is_object;
}

/* Replaces the cached credentials. Returns false if the response is invalid. */
static bool store_grant(struct credentials_source *source, const struct nk_buf *response)
{
    struct grant grant = {0};
    struct credentials credentials;
    bool valid =
        (uses_web_identity(source) ? xml_parse(response, collect_member, &grant)
                                   : parse_json_grant(response, &grant)) &&
        grant.access_key != NULL && grant.secret != NULL && grant.session_token != NULL &&
        grant.expires_ms != 0 &&
        credentials_init(nk_bytes_of_string(grant.access_key), nk_bytes_of_string(grant.secret),
                         nk_bytes_of_string(grant.session_token), &credentials);
    if (valid) {
        credentials_deinit(&source->cached);
        source->cached = credentials;
        source->expires_ms = grant.expires_ms;
    }
    nk_free(grant.access_key);
    nk_free(grant.secret);
    nk_free(grant.session_token);
    return valid;
}

/* Messages name the setting instead of the URL, because a URL may contain a secret. */
static enum nk_err request_grant(struct credentials_source *source, const char *setting,
                                 struct http_request request, struct nk_text *reason)
{
    struct nk_buf response = {0};
    request.response = &response;
    request.response_max = HTTP_DOCUMENT_BYTES_MAX;
    char memory[256];
    struct nk_text cause;
    nk_text_init(&cause, memory, sizeof memory);
    enum nk_err err = http_send(source->client, &request, &cause);
    if (err != NK_OK) {
        nk_text_printf(reason, "%s cannot be reached: %s", setting, memory);
    } else if (request.status != 200) {
        char code[XML_ERROR_CODE_SIZE];
        xml_error_code(&response, code);
        nk_text_printf(reason, "%s returned %ld%s%s", setting, request.status,
                       code[0] != '\0' ? " " : "", code);
        err = http_is_transient(request.status, code) ? NK_IO : NK_DENIED;
    } else if (!store_grant(source, &response)) {
        nk_text_printf(reason, "%s returned no valid credentials", setting);
        err = NK_DENIED;
    }
    nk_buf_deinit(&response);
    return err;
}

/* Calls AssumeRoleWithWebIdentity, which needs no signature. */
static enum nk_err assume_role(struct credentials_source *source, struct nk_text *reason)
{
    const struct nk_config *config = source->config;
    struct nk_buf token = {0};
    struct nk_buf form = {0};
    enum nk_err err = read_token(source, config->backup.s3.web_identity_token_file, &token, reason);
    if (err == NK_OK) {
        /* A session name has at most 64 characters. */
        nk_buf_printf(&form,
                      "Action=AssumeRoleWithWebIdentity&Version=2011-06-15"
                      "&RoleSessionName=norikv-%.57s&RoleArn=",
                      config->node_id);
        http_append_escaped(&form, config->backup.s3.role_arn);
        nk_buf_append_string(&form, "&WebIdentityToken=");
        http_append_escaped(&form, (const char *)token.data);

        /* An endpoint without TLS is on this machine, and a proxy could read the token. */
        const char *url = config->backup.s3.sts_endpoint;
        struct http_request request = {.method = "POST",
                                       .url = url,
                                       .body = nk_buf_bytes(&form),
                                       .bypasses_proxy = strncmp(url, "https://", 8) != 0};
        err = request_grant(source, "backup.s3.sts_endpoint", request, reason);
    }
    nk_buf_deinit(&form);
    nk_buf_deinit(&token);
    return err;
}

bool credentials_url_is_safe(const char *url)
{
    /* The last three hosts are the link-local addresses of the agents of ECS and EKS. */
    static const char *const local_hosts[] = {"localhost", "[::1]", "169.254.170.2",
                                              "169.254.170.23", "[fd00:ec2::23]"};
    CURLU *parts = curl_url();
    NK_ASSERT(parts != NULL);
    char *host = NULL;
    bool is_safe = false;
    if (curl_url_set(parts, CURLUPART_URL, url, 0) == CURLUE_OK &&
        curl_url_get(parts, CURLUPART_HOST, &host, 0) == CURLUE_OK) {
        struct in_addr address;
        is_safe = strncmp(url, "https://", 8) == 0 ||
                  (inet_pton(AF_INET, host, &address) == 1 &&
                   ntohl(address.s_addr) >> IN_CLASSA_NSHIFT == IN_LOOPBACKNET);
        for (size_t i = 0; i < NK_COUNT_OF(local_hosts); i++) {
            is_safe |= strcmp(host, local_hosts[i]) == 0;
        }
    }
    curl_free(host);
    curl_url_cleanup(parts);
    return is_safe;
}

/* The endpoint is local to the machine and usually has no TLS, so a proxy must not see the
 * request. */
static enum nk_err fetch_container_credentials(struct credentials_source *source,
                                               struct nk_text *reason)
{
    const char *path = source->config->backup.s3.container_token_file;
    struct http_request request = {.method = "GET",
                                   .url = source->config->backup.s3.container_credentials_url,
                                   .bypasses_proxy = true};
    struct nk_buf token = {0};
    enum nk_err err = path[0] != '\0' ? read_token(source, path, &token, reason) : NK_OK;
    if (err == NK_OK && token.size > 0) {
        http_add_header(&request, "Authorization", (const char *)token.data);
    }
    nk_buf_deinit(&token);
    return err == NK_OK
               ? request_grant(source, "backup.s3.container_credentials_url", request, reason)
               : err;
}

/* Renews the credentials after half of their remaining lifetime. If the renewal fails, the cached
 * credentials remain in use until they expire. */
static enum nk_err renew_if_due(struct credentials_source *source, struct nk_text *reason)
{
    if (nk_wall_ms(&source->system->clock) < source->renew_ms) {
        return NK_OK;
    }
    enum nk_err err = uses_web_identity(source) ? assume_role(source, reason)
                                                : fetch_container_credentials(source, reason);
    uint64_t now_ms = nk_wall_ms(&source->system->clock);
    if (now_ms >= source->expires_ms) {
        return err;
    }
    source->renew_ms = now_ms + (source->expires_ms - now_ms) / 2;
    nk_text_init(reason, reason->data, reason->capacity);
    return NK_OK;
}

enum nk_err credentials_source_get(struct credentials_source *source,
                                   struct credentials *out_credentials, struct nk_text *reason)
{
    if (source->config->backup.s3.credentials_file[0] != '\0') {
        return read_credentials_file(source, out_credentials, reason);
    }
    nk_mutex_lock(&source->lock);
    enum nk_err err = renew_if_due(source, reason);
    if (err == NK_OK) {
        NK_ASSERT(source->cached.access_key != NULL);
        *out_credentials = (struct credentials){nk_strdup(source->cached.access_key),
                                                nk_strdup(source->cached.secret),
                                                nk_strdup(source->cached.session_token)};
    }
    nk_mutex_unlock(&source->lock);
    return err;
}

void credentials_source_expire(struct credentials_source *source)
{
    nk_mutex_lock(&source->lock);
    source->renew_ms = 0;
    source->expires_ms = 0;
    nk_mutex_unlock(&source->lock);
}

const char *credentials_source_setting(const struct credentials_source *source)
{
    if (source->config->backup.s3.credentials_file[0] != '\0') {
        return "backup.s3.credentials_file";
    }
    return uses_web_identity(source) ? "backup.s3.role_arn" : "backup.s3.container_credentials_url";
}

struct credentials_source *credentials_source_new(const struct nk_config *config,
                                                  const struct admin_target_system *system,
                                                  struct http_client *client)
{
    struct credentials_source *source = nk_alloc_zero(1, sizeof *source);
    source->config = config;
    source->system = system;
    source->client = client;
    nk_mutex_init(&source->lock);
    return source;
}

void credentials_source_free(struct credentials_source **source)
{
    if (*source != NULL) {
        credentials_deinit(&(*source)->cached);
        nk_mutex_deinit(&(*source)->lock);
        nk_free(*source);
        *source = NULL;
    }
}
