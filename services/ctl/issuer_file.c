#include "services/ctl/issuer_file.h"

#include "common/env_posix/env_posix.h"

#include "services/ctl/output.h"

static bool parse_issuer(const char *source, struct nk_bytes text,
                         struct nk_authority *out_authority, struct nk_text *reason)
{
    char memory[512];
    struct nk_text cause;
    nk_text_init(&cause, memory, sizeof memory);
    if (!nk_authority_parse(text, out_authority, &cause)) {
        nk_text_printf(reason, "%s %s", source, memory);
        return false;
    }
    const struct nk_clock clock = env_posix_clock();
    if (out_authority->expires_ms <= nk_wall_ms(&clock)) {
        char cell[CTL_CELL_SIZE];
        nk_text_printf(reason, "%s contains the authority \"%s\", which expired at %s", source,
                       out_authority->subject, ctl_time(out_authority->expires_ms, cell));
        nk_authority_deinit(out_authority);
        return false;
    }
    return true;
}

bool ctl_issuer_parse(struct nk_bytes pem, struct nk_authority *out_authority,
                      struct nk_text *reason)
{
    return parse_issuer("the issuer", pem, out_authority, reason);
}

bool ctl_issuer_read(const char *path, struct nk_authority *out_authority, struct nk_text *reason)
{
    struct nk_buf text = {0};
    bool is_read = env_posix_read_file(path, CTL_AUTHORITIES_BYTES_MAX, &text, reason) == NK_OK &&
                   parse_issuer(path, nk_buf_bytes(&text), out_authority, reason);
    nk_buf_deinit(&text);
    return is_read;
}
