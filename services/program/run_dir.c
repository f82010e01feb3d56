/* Manages the small files in data_dir/run. <role>.json identifies a process and its addresses while
 * it is serving, and <role>.incarnation holds the incarnation of the most recent process.
 *
 * Each file is replaced atomically by writing <name>.new and renaming it. Nothing is synced,
 * because a machine crash also stops the process, and incarnations can fall back to the wall clock.
 *
 * A process must be able to start on a full disk. A file that is no longer needed is therefore
 * renamed to <name>.new instead of being deleted, so that the next write reuses its block. */

#include "services/program/program.h"

#include <stdio.h>

#include <jansson.h>

#include "common/base/limits.h"
#include "common/base/units.h"
#include "common/service/json.h"
#include "common/service/version.h"

#define NAME_BYTES_MAX     64
#define RUN_FILE_BYTES_MAX ((size_t)4096)

static const char run_file[] = ".json";
static const char incarnation_file[] = ".incarnation";

static void run_file_name(const char *role, const char *extension, const char *suffix,
                          char out_name[NAME_BYTES_MAX]);
static enum nk_err overwrite_file(const struct nk_fs *fs, const char *name,
                                  struct nk_bytes contents);
static enum nk_err replace_file(const struct nk_fs *fs, const char *role, const char *extension,
                                struct nk_bytes contents);
static struct nk_bytes read_small_file(const struct nk_fs *fs, const char *role,
                                       const char *extension, char *memory, size_t size);

/* ---- Run files ---- */

enum nk_err program_run_file_write(const struct nk_fs *fs, const char *role, const char *node_id,
                                   const struct program_run_file *file, const char *bus_addr)
{
    struct nk_buf text;
    struct nk_json json;
    nk_buf_init(&text);
    nk_json_init(&json, &text);
    nk_json_open(&json, '{');
    nk_json_name(&json, "role");
    nk_json_text(&json, role);
    nk_json_name(&json, "node_id");
    nk_json_text(&json, node_id);
    nk_json_name(&json, "version");
    nk_json_text(&json, nk_version_text());
    nk_json_name(&json, "pid");
    nk_json_number(&json, file->pid);
    nk_json_name(&json, "rpc_addr");
    nk_json_text(&json, file->rpc_addr);
    nk_json_name(&json, "http_addr");
    nk_json_text(&json, file->http_addr);
    if (file->tls) {
        nk_json_name(&json, "tls");
        nk_json_bool(&json, true);
    }
    nk_json_name(&json, "bus_addr");
    nk_json_text(&json, bus_addr);
    nk_json_close(&json, '}');
    nk_buf_append_u8(&text, '\n');
    enum nk_err err = replace_file(fs, role, run_file, nk_buf_bytes(&text));
    nk_buf_deinit(&text);
    return err;
}

bool program_run_file_missing(const struct nk_fs *fs, const char *role)
{
    char name[NAME_BYTES_MAX];
    run_file_name(role, run_file, "", name);
    struct nk_file *file = NULL;
    enum nk_err err = nk_fs_open(fs, name, NK_FS_READ, &file);
    nk_fs_close(fs, &file);
    if (err != NK_NOT_FOUND) {
        return false;
    }
    /* If this fails, the next write fails too and reports the error. */
    err = nk_fs_mkdir(fs, "run");
    (void)err;
    return true;
}

/* Copies an address to `out`. Returns false if it is too long. */
static bool copy_address(const char *address, char out[PROGRAM_ADDRESS_BYTES])
{
    return (size_t)snprintf(out, PROGRAM_ADDRESS_BYTES, "%s", address) < PROGRAM_ADDRESS_BYTES;
}

enum nk_err program_run_file_read(const struct nk_fs *fs, const char *role,
                                  struct program_run_file *out_file)
{
    char memory[RUN_FILE_BYTES_MAX];
    struct nk_bytes text = read_small_file(fs, role, run_file, memory, sizeof memory);
    if (text.size == 0 || text.data[text.size - 1] != '\n') {
        return NK_INVALID;
    }
    json_t *root = json_loadb((const char *)text.data, text.size, 0, NULL);
    json_int_t pid = 0;
    const char *rpc_addr = NULL;
    const char *http_addr = NULL;
    int tls = 0;
    struct program_run_file file;
    bool valid = json_unpack(root, "{s:I, s:s, s:s, s?b}", "pid", &pid, "rpc_addr", &rpc_addr,
                             "http_addr", &http_addr, "tls", &tls) == 0 &&
                 pid >= 0 && copy_address(rpc_addr, file.rpc_addr) &&
                 copy_address(http_addr, file.http_addr);
    json_decref(root);
    if (!valid) {
        return NK_INVALID;
    }
    file.pid = (uint64_t)pid;
    file.tls = tls != 0;
    *out_file = file;
    return NK_OK;
}

void program_run_file_remove(const struct nk_fs *fs, const char *role)
{
    char name[NAME_BYTES_MAX];
    char new_name[NAME_BYTES_MAX];
    run_file_name(role, run_file, "", name);
    run_file_name(role, run_file, ".new", new_name);
    enum nk_err err = nk_fs_rename(fs, name, new_name);
    (void)err;
}

/* ---- Incarnations ---- */

/* The upper bits of an incarnation hold the wall-clock time, which keeps incarnations increasing if
 * the file is lost. Conversely, the value in the file keeps them increasing if the clock steps
 * backward. If both happen at once, the random lower bits still make a collision unlikely. */
uint64_t program_incarnation(const struct nk_fs *fs, const char *role, uint64_t wall_ms,
                             uint64_t random)
{
    char memory[32];
    struct nk_bytes digits = read_small_file(fs, role, incarnation_file, memory, sizeof memory);
    uint64_t last = 0;
    if (digits.size == 0 || digits.data[digits.size - 1] != '\n' ||
        !nk_text_parse_u64(nk_bytes_of(digits.data, digits.size - 1), &last)) {
        last = 0;
    }
    uint64_t incarnation = wall_ms << 16 | (random & 0xffff) | 1;
    if (last < UINT64_MAX) {
        incarnation = nk_max_u64(incarnation, last + 1);
    }
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_text_printf(&text, "%" PRIu64 "\n", incarnation);
    /* If this fails, for example on a full disk, the next start relies on the clock alone. */
    enum nk_err err = replace_file(fs, role, incarnation_file, nk_bytes_of(text.data, text.size));
    (void)err;
    return incarnation;
}

/* ---- Files ---- */

/* Builds the name "run/<role><extension><suffix>". */
static void run_file_name(const char *role, const char *extension, const char *suffix,
                          char out_name[NAME_BYTES_MAX])
{
    (void)snprintf(out_name, NAME_BYTES_MAX, "run/%s%s%s", role, extension, suffix);
}

/* Replaces a file atomically. If the disk is full, the old file is renamed to <name>.new and
 * overwritten in order to reuse its block. A file system that cannot reuse blocks needs spare
 * space. */
static enum nk_err replace_file(const struct nk_fs *fs, const char *role, const char *extension,
                                struct nk_bytes contents)
{
    char name[NAME_BYTES_MAX];
    char new_name[NAME_BYTES_MAX];
    run_file_name(role, extension, "", name);
    run_file_name(role, extension, ".new", new_name);
    enum nk_err err = overwrite_file(fs, new_name, contents);
    if (err == NK_NO_SPACE && nk_fs_rename(fs, name, new_name) == NK_OK) {
        err = overwrite_file(fs, new_name, contents);
    }
    while (err == NK_NO_SPACE && program_release_spare_space(fs)) {
        err = overwrite_file(fs, new_name, contents);
    }
    return err == NK_OK ? nk_fs_rename(fs, new_name, name) : err;
}

static enum nk_err overwrite_file(const struct nk_fs *fs, const char *name,
                                  struct nk_bytes contents)
{
    struct nk_file *file = NULL;
    enum nk_err err = nk_fs_open(fs, name, NK_FS_WRITE, &file);
    if (err == NK_NOT_FOUND) {
        err = nk_fs_open(fs, name, NK_FS_CREATE, &file);
    }
    if (err == NK_OK) {
        err = nk_fs_pwrite(fs, file, 0, contents);
    }
    if (err == NK_OK) {
        err = nk_fs_truncate(fs, file, contents.size);
    }
    nk_fs_close(fs, &file);
    return err;
}

/* Reads up to `size` bytes of a file. Returns an empty view on failure. */
static struct nk_bytes read_small_file(const struct nk_fs *fs, const char *role,
                                       const char *extension, char *memory, size_t size)
{
    char name[NAME_BYTES_MAX];
    run_file_name(role, extension, "", name);
    struct nk_file *file = NULL;
    size_t got = 0;
    enum nk_err err = nk_fs_open(fs, name, NK_FS_READ, &file);
    if (err == NK_OK) {
        err = nk_fs_pread(fs, file, 0, memory, size, &got);
    }
    nk_fs_close(fs, &file);
    return nk_bytes_of(memory, err == NK_OK ? got : 0);
}
