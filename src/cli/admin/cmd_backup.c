/* moonkeeper backup: saves the cluster state to a file, verifying it before the final rename. */
#include <errno.h>
#include <inttypes.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "backup/backup.h"
#include "backup/obsolete.h"
#include "base/alloc.h"
#include "cli/admin/output_file.h"
#include "cli/admin/paths.h"
#include "cli/cli.h"
#include "cli/client/client.h"
#include "cli/client/fetch_snapshot.h"
#include "cli/utc.h"
#include "os/posix_fs.h"
#include "os/private_tmp.h"
#include "wire/map.h"
#include "wire/view.h"
#include "wire/writer.h"

#define SUFFIX ".backup"

/* ---- writing --------------------------------------------------------------------------------- */

struct destination {
    struct paths_split final;          /* empty name: generated from the backup's metadata */
    char temp_name[PATHS_NAME_BYTES];  /* name in final.directory until the backup is verified */
    char cluster[MEMBER_NAME_MAX + 1]; /* prefix of a generated name; empty if one was given */
};

static void generate_name(const char *cluster, const struct backup_info *info,
                          char out[PATHS_NAME_BYTES])
{
    char time[UTC_TEXT_BYTES];
    snprintf(out, PATHS_NAME_BYTES, "%s-%s-%" PRIu64 SUFFIX, cluster,
             utc_format(info->wall_ms, "%Y%m%dT%H%M%SZ", time), info->last.index);
}

/* Syncs and verifies the file, then renames it into place. Generates the final name if the
 * destination has none. */
static enum err commit_file(const struct fs_port *fs, struct fs_file *file,
                            struct destination *destination, struct backup_info *info,
                            struct errmsg *errmsg)
{
    enum err err = fs->v->sync(file);
    if (err != ERR_OK) {
        goto fail;
    }
    err = backup_check(fs, destination->temp_name, info, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    if (destination->final.name[0] == 0) {
        generate_name(destination->cluster, info, destination->final.name);
    }
    err = fs->v->rename(fs->ctx, destination->temp_name, destination->final.name);
    if (err != ERR_OK) {
        goto fail;
    }
    err = fs->v->sync_dir(fs->ctx, ".");
    if (err != ERR_OK) {
        goto fail;
    }
    return ERR_OK;

fail:
    return err_format(errmsg, err, "cannot write %s/%s: %s", fs->v->path(fs->ctx),
                      destination->final.name, err_message(err));
}

static enum err write_backup(const struct cli *cli, bool local, const struct fs_port *fs,
                             struct destination *destination, struct backup_info *info,
                             struct errmsg *errmsg)
{
    struct fs_file *file = NULL;
    enum err err = output_file_check_replaceable(fs, destination->final.name, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    err = output_file_create_temp(fs, destination->temp_name, &file, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    err = fetch_snapshot(cli, local, fs, file, errmsg);
    if (err == ERR_OK) {
        err = commit_file(fs, file, destination, info, errmsg);
    }
    if (err != ERR_OK) {
        fs->v->remove(fs->ctx, destination->temp_name);
    }
    fs->v->close(file);
    return err;
}

/* ---- standard output ------------------------------------------------------------------------ */

static enum err copy_to_stdout(const struct fs_port *fs, struct fs_file *file,
                               struct errmsg *errmsg)
{
    uint8_t block[64 << 10];
    size_t size = sizeof block;
    for (uint64_t offset = 0; size > 0; offset += size) {
        enum err err = fs->v->read(file, offset, block, sizeof block, &size);
        if (err != ERR_OK) {
            return err_format(errmsg, err, "cannot read the temporary file: %s", err_message(err));
        }
        if (fwrite(block, 1, size, stdout) != size || fflush(stdout) != 0) {
            return err_format(errmsg, ERR_IO, "cannot write to standard output: %s",
                              strerror(errno));
        }
    }
    return ERR_OK;
}

/* Downloads a backup into an unlinked file and verifies it. If *out is not NULL, the caller must
 * close it. */
static enum err fetch_unlinked(const struct cli *cli, bool local, const struct fs_port *fs,
                               struct fs_file **out, struct errmsg *errmsg)
{
    static const char name[] = "state" SUFFIX;
    struct backup_info info = {0};
    enum err err = output_file_create_temp(fs, name, out, errmsg);
    if (err != ERR_OK) {
        *out = NULL;
        return err;
    }
    err = fetch_snapshot(cli, local, fs, *out, errmsg);
    if (err == ERR_OK) {
        err = backup_check(fs, name, &info, errmsg);
    }
    fs->v->remove(fs->ctx, name);
    return err;
}

/* A download can restart or fail verification, so it is staged in a temporary file. */
static enum err save_to_stdout(const struct cli *cli, bool local, struct errmsg *errmsg)
{
    const char *parent = getenv("TMPDIR");
    char directory[PATH_MAX];
    struct posix_fs *fs;
    struct fs_file *file = NULL;
    if (parent == NULL || *parent == 0) {
        parent = "/tmp";
    }
    snprintf(directory, sizeof directory, "%s/moonkeeper-backup-XXXXXX", parent);
    if (mkdtemp(directory) == NULL) {
        return err_format(errmsg, ERR_IO, "cannot create a directory in %s: %s. Set TMPDIR", parent,
                          strerror(errno));
    }
    enum err err = posix_fs_open_existing(directory, &fs, errmsg);
    if (err != ERR_OK) {
        rmdir(directory);
        return err;
    }
    const struct fs_port *port = posix_fs_port(fs);
    err = fetch_unlinked(cli, local, port, &file, errmsg);
    rmdir(directory); /* before the first write, which may raise SIGPIPE */
    if (err == ERR_OK) {
        err = copy_to_stdout(port, file, errmsg);
    }
    if (file != NULL) {
        port->v->close(file);
    }
    posix_fs_close(fs);
    return err;
}

/* ---- retention ------------------------------------------------------------------------------- */

struct backup_entry {
    uint64_t index; /* of the last log entry that the backup includes */
    char name[PATHS_NAME_BYTES];
};

struct listing {
    const struct fs_port *fs;
    const char *cluster;
    uint64_t cluster_id;
    struct backup_entry *at;
    size_t count;
};

static bool has_backup_suffix(const char *name)
{
    const size_t size = strlen(name);
    return size > strlen(SUFFIX) && strcmp(name + size - strlen(SUFFIX), SUFFIX) == 0;
}

/* Adds a file to the listing if it is a backup of this cluster and has its generated name. */
static void on_dir_entry(void *arg, const char *name)
{
    struct listing *l = arg;
    struct backup_info info;
    char generated[PATHS_NAME_BYTES];
    /* Check the suffix first, because opening another kind of file, such as a pipe, can block. */
    if (!has_backup_suffix(name) || backup_read_header(l->fs, name, &info, NULL) != ERR_OK ||
        info.cluster_id != l->cluster_id) {
        return;
    }
    generate_name(l->cluster, &info, generated);
    if (strcmp(name, generated) != 0) {
        return;
    }
    l->at = alloc_resize(l->at, l->count + 1, sizeof *l->at);
    l->at[l->count].index = info.last.index;
    memcpy(l->at[l->count].name, name, strlen(name) + 1);
    l->count++;
}

static int compare_newest_first(const void *a, const void *b)
{
    uint64_t left = ((const struct backup_entry *)a)->index,
             right = ((const struct backup_entry *)b)->index;
    return (left < right) - (left > right);
}

/* Removes all but the newest `keep` backups of this cluster. A file whose name was not
 * generated from its contents is neither counted nor removed. */
static enum err prune_backups(const struct fs_port *fs, const char *cluster, uint64_t cluster_id,
                              uint64_t keep, struct errmsg *errmsg)
{
    struct listing l = {.fs = fs, .cluster = cluster, .cluster_id = cluster_id};
    enum err err = fs->v->list(fs->ctx, ".", on_dir_entry, &l);
    if (l.count > 0) {
        qsort(l.at, l.count, sizeof *l.at, compare_newest_first);
    }
    for (size_t i = keep; err == ERR_OK && i < l.count; i++) {
        err = fs->v->remove(fs->ctx, l.at[i].name);
    }
    free(l.at);
    if (err != ERR_OK) {
        return err_format(errmsg, err, "backup saved, but cannot remove older backups: %s",
                          err_message(err));
    }
    return ERR_OK;
}

/* ---- output ---------------------------------------------------------------------------------- */

static void print_json(const struct cli *cli, const char *path, const struct backup_info *info,
                       const char *time, bool changed)
{
    struct buffer out = {0};
    char cluster[17];
    snprintf(cluster, sizeof cluster, "%016" PRIx64, info->cluster_id);
    struct open_map map = map_begin(&out);
    write_text_field(&out, "file", path);
    write_text_field(&out, "cluster", cluster);
    write_u64_field(&out, "index", info->last.index);
    write_u64_field(&out, "term", info->last.term);
    write_text_field(&out, "time", time);
    write_u64_field(&out, "keys", info->keys);
    write_u64_field(&out, "bytes", info->bytes);
    write_text(&out, "members");
    write_array(&out, info->members.count);
    for (uint32_t i = 0; i < info->members.count; i++) {
        write_text(&out, info->members.at[i].name);
    }
    write_bool_field(&out, "changed", changed);
    client_print_json_take(cli, map);
}

/* `changed` is true if this command has written the file. */
static int print_summary(const struct cli *cli, const char *path, const struct backup_info *info,
                         bool changed)
{
    char time[UTC_TEXT_BYTES];
    utc_text(info->wall_ms, time);
    if (cli->output == OUTPUT_SIMPLE) {
        printf("%s\n", path);
        return EXIT_OK;
    }
    if (cli->output == OUTPUT_TABLE) {
        printf("%s: state as of %s, up to entry %" PRIu64 " (term %" PRIu64 "); %" PRIu64
               " keys, %" PRIu64 " bytes, verified\n",
               path, time, info->last.index, info->last.term, info->keys, info->bytes);
        return EXIT_OK;
    }
    print_json(cli, path, info, time, changed);
    return EXIT_OK;
}

static int print_saved(const struct cli *cli, const struct paths_split *place,
                       const struct backup_info *info)
{
    char path[sizeof place->directory + sizeof place->name];
    const bool ends_in_slash = place->directory[strlen(place->directory) - 1] == '/';
    snprintf(path, sizeof path, "%s%s%s", place->directory, ends_in_slash ? "" : "/", place->name);
    return print_summary(cli, strncmp(path, "./", 2) == 0 ? path + 2 : path, info, true);
}

/* ---- subcommand ------------------------------------------------------------------------------ */

/* If keep is 0, no older backup is removed. */
static int save_and_prune(const struct cli *cli, bool local, struct destination *destination,
                          uint64_t keep)
{
    struct posix_fs *fs;
    struct backup_info info = {0};
    struct errmsg errmsg = {""};
    enum err err = posix_fs_open_existing(destination->final.directory, &fs, &errmsg);
    if (err != ERR_OK) {
        return cli_fail(cli, err, errmsg.text, NULL);
    }
    err = write_backup(cli, local, posix_fs_port(fs), destination, &info, &errmsg);
    if (err == ERR_OK && keep > 0) {
        err =
            prune_backups(posix_fs_port(fs), destination->cluster, info.cluster_id, keep, &errmsg);
    }
    posix_fs_close(fs);
    if (err != ERR_OK) {
        const char *hint =
            "Use --local to save this node's state, which may lack the latest writes";
        return cli_fail(cli, err, errmsg.text, err == ERR_NOT_LEADER ? hint : NULL);
    }
    return print_saved(cli, &destination->final, &info);
}

/* Reports any error, and returns the exit code. */
static int fetch_cluster_name(const struct cli *cli, char *out, size_t capacity)
{
    struct buffer status = {0};
    int exit_code = client_request(cli, "status", (struct bytes){0}, &status);
    view_text(buffer_bytes(&status), "cluster", out, capacity);
    buffer_close(&status);
    return exit_code;
}

static int save_to_path(struct cli *cli, const char *path, bool local, uint64_t keep)
{
    struct destination destination = {0};
    if (!paths_split(path, &destination.final)) {
        return cli_usage_error(cli, "\"%s\" is neither a file name nor an existing directory",
                               path);
    }
    const bool is_directory = destination.final.name[0] == 0;
    if (keep > 0 && !is_directory) {
        return cli_usage_error(cli, "cannot use --keep: \"%s\" is not a directory", path);
    }
    if (private_tmp_contains(destination.final.directory, PRIVATE_TMP_MOUNTINFO)) {
        return cli_usage_error(
            cli,
            "cannot write a backup to \"%s\": systemd deletes this private "
            "temporary directory when the service stops; choose another directory",
            path);
    }
    if (is_directory) {
        int exit_code = fetch_cluster_name(cli, destination.cluster, sizeof destination.cluster);
        if (exit_code != EXIT_OK) {
            return exit_code;
        }
    }
    const char *name = is_directory ? destination.cluster : destination.final.name;
    snprintf(destination.temp_name, sizeof destination.temp_name, "%.*s.new",
             (int)(sizeof destination.temp_name - sizeof ".new"), name);
    return save_and_prune(cli, local, &destination, keep);
}

static int save(struct cli *cli, const char *path, bool local, uint64_t keep)
{
    struct errmsg errmsg = {""};
    if (strcmp(path, "-") != 0) {
        return save_to_path(cli, path, local, keep);
    }
    if (keep > 0) {
        return cli_usage_error(cli,
                               "cannot use --keep with standard output: it requires a directory");
    }
    if (isatty(STDOUT_FILENO)) {
        return cli_usage_error(cli,
                               "cannot write a backup to a terminal: redirect standard output");
    }
    enum err err = save_to_stdout(cli, local, &errmsg);
    return err == ERR_OK ? EXIT_OK : cli_fail(cli, err, errmsg.text, NULL);
}

static int verify(struct cli *cli, const char *path)
{
    struct paths_split place;
    struct posix_fs *fs;
    struct backup_info info = {0};
    struct errmsg errmsg = {""};
    if (!paths_split(path, &place) || place.name[0] == 0) {
        return cli_usage_error(cli, "\"%s\" does not name a backup file", path);
    }
    enum err err = posix_fs_open_existing(place.directory, &fs, &errmsg);
    if (err == ERR_OK) {
        err = backup_check(posix_fs_port(fs), place.name, &info, &errmsg);
        if (err == ERR_OK) {
            err = obsolete_check_backup(posix_fs_port(fs), place.name, &errmsg);
        }
        posix_fs_close(fs);
    }
    return err == ERR_OK ? print_summary(cli, path, &info, false)
                         : cli_fail(cli, err, errmsg.text, NULL);
}

int cmd_backup(struct cli *cli, int argc, char **argv)
{
    const char *keep_text = NULL;
    bool verify_only = false, local = false;
    const struct flag flags[] = {
        {"keep", 0, "N", "keep only the N newest timestamped backups in DIRECTORY", &keep_text,
         NULL},
        {"verify", 0, NULL, "verify an existing FILE and print a summary", NULL, &verify_only},
        {"local", 0, NULL, "save the node's local state; works without a leader", NULL, &local},
    };
    const struct usage usage = {
        .synopsis = "backup FILE|DIRECTORY|-",
        .description =
            "Save a consistent snapshot of the cluster state, including app data and\n"
            "membership, to FILE. The snapshot contains every write that completed before\n"
            "the backup started. An existing FILE is replaced only after the new backup has\n"
            "been verified and synced. In a DIRECTORY, the file name includes a timestamp.\n\n"
            "With -, the backup is verified in TMPDIR and then written to standard output.\n"
            "A device, pipe or symbolic link is never replaced.\n\n"
            "The cluster remains available during the backup. With several --endpoints, the\n"
            "command fails over to the next node.\n\n"
            "The backup is not encrypted, so FILE is created with mode 0600.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_min = 1,
        .arguments_max = 1,
        .rejects_empty = true,
    };
    int exit_code;
    uint64_t keep = 0;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    if (keep_text != NULL && (!cli_parse_number(keep_text, UINT32_MAX, &keep) || keep == 0)) {
        return cli_usage_error(cli, "invalid --keep \"%s\": must be a positive integer", keep_text);
    }
    if (verify_only && (keep_text != NULL || local)) {
        return cli_usage_error(cli, "--verify cannot be combined with --keep or --local");
    }
    if (verify_only) {
        return verify(cli, argv[0]);
    }
    exit_code = client_check_endpoints(cli);
    if (exit_code != EXIT_OK) {
        return exit_code;
    }
    return save(cli, argv[0], local, keep);
}
