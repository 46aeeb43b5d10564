/* moonkeeper backup: the state of the cluster in a file, which is verified before it has its name. */
#include <errno.h>
#include <inttypes.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "base/alloc.h"
#include "cli/cli.h"
#include "cli/client.h"
#include "cli/fetch_snapshot.h"
#include "cli/paths.h"
#include "cli/utc.h"
#include "node/backup.h"
#include "os/posix_fs.h"
#include "wire/view.h"
#include "wire/writer.h"

#define SUFFIX ".backup"

/* ---- into a file ---------------------------------------------------------------------------- */

struct place {
    struct paths_place final;          /* without a name: it follows from what was saved */
    char new_name[PATHS_NAME_BYTES];   /* until all of it is there */
    char cluster[MEMBER_NAME_MAX + 1]; /* in a directory the name begins with this */
};

/* In a directory each backup has a name of its own. */
static void name_it(struct place *place, const struct backup_found *found)
{
    char time[UTC_TEXT_BYTES];
    snprintf(place->final.name, sizeof place->final.name, "%s-%s-%" PRIu64 SUFFIX, place->cluster,
             utc_format(found->wall_ms, "%Y%m%dT%H%M%SZ", time), found->last.index);
}

/* One that was left there by a backup that was killed goes; one that is being written does not. */
static enum err create(const struct fs_port *fs, const char *name, struct fs_file **out,
                       struct why *why)
{
    struct fs_file *old;
    enum err err = fs->v->open(fs->ctx, name, FS_WRITE, &old);
    if (err == ERR_OK) {
        err = fs->v->lock(old);
        err = err == ERR_OK ? fs->v->remove(fs->ctx, name) : err;
        fs->v->close(old);
    }
    if (err == ERR_OK || err == ERR_NOT_FOUND) {
        err = fs->v->open(fs->ctx, name, FS_WRITE | FS_CREATE | FS_EXCLUSIVE, out);
    }
    if (err == ERR_OK && (err = fs->v->lock(*out)) != ERR_OK) {
        fs->v->close(*out);
    }
    if (err != ERR_OK) {
        err_why(why, err, "%s/%s cannot be written: %s", fs->v->path(fs->ctx), name,
                err == ERR_LOCKED ? "another backup is writing it" : err_message(err));
    }
    return err;
}

/* Gives the whole file its name, if it is sound. */
static enum err publish(const struct fs_port *fs, struct fs_file *file, struct place *place,
                        struct backup_found *found, struct why *why)
{
    enum err err = fs->v->sync(file);
    if (err == ERR_OK) {
        err = backup_check(fs, place->new_name, found, why);
        if (err != ERR_OK) {
            return err;
        }
        if (place->final.name[0] == 0) {
            name_it(place, found);
        }
        err = fs->v->rename(fs->ctx, place->new_name, place->final.name);
    }
    if (err == ERR_OK) {
        err = fs->v->sync_dir(fs->ctx, ".");
    }
    if (err != ERR_OK) {
        err_why(why, err, "writing %s/%s failed: %s", fs->v->path(fs->ctx), place->final.name,
                err_message(err));
    }
    return err;
}

/* Checks that name is absent or a regular file. rename(2) would replace a device, pipe or symbolic
 * link instead of writing to it. Errors: INVALID. */
static enum err check_replaceable(const struct place *place, const char *name, struct why *why)
{
    char path[sizeof place->final.directory + PATHS_NAME_BYTES];
    struct stat status;
    snprintf(path, sizeof path, "%s/%s", place->final.directory, name);
    if (*name == 0 || lstat(path, &status) != 0 || S_ISREG(status.st_mode)) {
        return ERR_OK;
    }
    return err_why(why, ERR_INVALID,
                   "cannot replace %s: not a regular file. Use \"moonkeeper backup -\" to write to "
                   "standard output",
                   name);
}

static enum err make(const struct cli *cli, bool local, const struct fs_port *fs,
                     struct place *place, struct backup_found *found, struct why *why)
{
    struct fs_file *file = NULL;
    enum err err = check_replaceable(place, place->final.name, why);
    err = err != ERR_OK ? err : check_replaceable(place, place->new_name, why);
    err = err != ERR_OK ? err : create(fs, place->new_name, &file, why);
    if (err != ERR_OK) {
        return err;
    }
    err = fetch_snapshot(cli, local, fs, file, why);
    if (err == ERR_OK) {
        err = publish(fs, file, place, found, why);
    }
    if (err != ERR_OK) {
        fs->v->remove(fs->ctx, place->new_name);
    }
    fs->v->close(file);
    return err;
}

/* ---- standard output ------------------------------------------------------------------------ */

static enum err copy_to_stdout(const struct fs_port *fs, struct fs_file *file, struct why *why)
{
    uint8_t block[64 << 10];
    size_t size = sizeof block;
    for (uint64_t offset = 0; size > 0; offset += size) {
        enum err err = fs->v->read(file, offset, block, sizeof block, &size);
        if (err != ERR_OK) {
            return err_why(why, err, "cannot read the temporary file: %s", err_message(err));
        }
        if (fwrite(block, 1, size, stdout) != size || fflush(stdout) != 0) {
            return err_why(why, ERR_IO, "cannot write to standard output: %s", strerror(errno));
        }
    }
    return ERR_OK;
}

/* Downloads and verifies a backup. The caller closes *out, an unlinked file, unless it is NULL. */
static enum err fetch_unlinked(const struct cli *cli, bool local, const struct fs_port *fs,
                               struct fs_file **out, struct why *why)
{
    static const char name[] = "state" SUFFIX;
    struct backup_found found = {0};
    enum err err = create(fs, name, out, why);
    if (err != ERR_OK) {
        *out = NULL;
        return err;
    }
    err = fetch_snapshot(cli, local, fs, *out, why);
    err = err != ERR_OK ? err : backup_check(fs, name, &found, why);
    fs->v->remove(fs->ctx, name);
    return err;
}

/* A download can restart or fail verification, so it is staged in a temporary file. */
static enum err save_to_stdout(const struct cli *cli, bool local, struct why *why)
{
    const char *parent = getenv("TMPDIR");
    char directory[PATH_MAX];
    struct posix_fs *fs;
    struct fs_file *file = NULL;
    parent = parent != NULL && *parent != 0 ? parent : "/tmp";
    snprintf(directory, sizeof directory, "%s/moonkeeper-backup-XXXXXX", parent);
    if (mkdtemp(directory) == NULL) {
        return err_why(why, ERR_IO, "cannot create a directory in %s: %s. Set TMPDIR", parent,
                       strerror(errno));
    }
    enum err err = posix_fs_open_existing(directory, &fs, why);
    if (err != ERR_OK) {
        rmdir(directory);
        return err;
    }
    const struct fs_port *port = posix_fs_port(fs);
    err = fetch_unlinked(cli, local, port, &file, why);
    rmdir(directory); /* before the first write, which may raise SIGPIPE */
    err = err != ERR_OK ? err : copy_to_stdout(port, file, why);
    if (file != NULL) {
        port->v->close(file);
    }
    posix_fs_close(fs);
    return err;
}

/* ---- older ones ----------------------------------------------------------------------------- */

struct older {
    uint64_t index;
    char name[PATHS_NAME_BYTES];
};

struct listing {
    const struct fs_port *fs;
    uint64_t cluster_id;
    struct older *at;
    size_t count;
};

static void take_name(void *arg, const char *name)
{
    struct listing *l = arg;
    struct backup_found found;
    size_t size = strlen(name);
    if (size < sizeof SUFFIX || size >= PATHS_NAME_BYTES ||
        strcmp(name + size - strlen(SUFFIX), SUFFIX) != 0 ||
        backup_look(l->fs, name, &found, NULL) != ERR_OK || found.cluster_id != l->cluster_id) {
        return;
    }
    l->at = alloc_resize(l->at, l->count + 1, sizeof *l->at);
    l->at[l->count].index = found.last.index;
    memcpy(l->at[l->count++].name, name, size + 1);
}

static int newest_first(const void *a, const void *b)
{
    uint64_t left = ((const struct older *)a)->index, right = ((const struct older *)b)->index;
    return (left < right) - (left > right);
}

/* Of this cluster's backups there, the newest stay. */
static enum err remove_older(const struct fs_port *fs, uint64_t cluster_id, uint64_t keep,
                             struct why *why)
{
    struct listing l = {.fs = fs, .cluster_id = cluster_id};
    enum err err = fs->v->list(fs->ctx, ".", take_name, &l);
    if (l.count > 0) {
        qsort(l.at, l.count, sizeof *l.at, newest_first);
    }
    for (size_t i = keep; err == ERR_OK && i < l.count; i++) {
        err = fs->v->remove(fs->ctx, l.at[i].name);
    }
    free(l.at);
    return err == ERR_OK ? ERR_OK
                         : err_why(why, err, "the backup is there; removing older ones failed: %s",
                                   err_message(err));
}

/* ---- the verb ------------------------------------------------------------------------------- */

static int print(const struct cli *cli, const char *path, const struct backup_found *found)
{
    char time[UTC_TEXT_BYTES];
    utc_text(found->wall_ms, time);
    if (cli->output == OUTPUT_SIMPLE) {
        printf("%s\n", path);
        return EXIT_OK;
    }
    if (cli->output == OUTPUT_TABLE) {
        printf("%s: the state of %s, up to entry %" PRIu64 " (term %" PRIu64 "); %" PRIu64
               " keys, %" PRIu64 " bytes, all of it sound\n",
               path, time, found->last.index, found->last.term, found->pairs, found->bytes);
        return EXIT_OK;
    }
    struct buffer out = {0};
    char cluster[17];
    snprintf(cluster, sizeof cluster, "%016" PRIx64, found->cluster_id);
    write_map(&out, 8);
    write_text_field(&out, "file", path);
    write_text_field(&out, "cluster", cluster);
    write_u64_field(&out, "index", found->last.index);
    write_u64_field(&out, "term", found->last.term);
    write_text_field(&out, "time", time);
    write_u64_field(&out, "keys", found->pairs);
    write_u64_field(&out, "bytes", found->bytes);
    write_text(&out, "members");
    write_array(&out, found->members.count);
    for (uint32_t i = 0; i < found->members.count; i++) {
        write_text(&out, found->members.at[i].name);
    }
    int exit_code = client_print(cli, buffer_bytes(&out));
    buffer_close(&out);
    return exit_code;
}

static int save_there(const struct cli *cli, bool local, struct place *place, uint64_t keep)
{
    struct posix_fs *fs;
    struct backup_found found = {0};
    struct why why = {""};
    enum err err = posix_fs_open_existing(place->final.directory, &fs, &why);
    if (err != ERR_OK) {
        return cli_fail(cli, err, why.text, NULL);
    }
    err = make(cli, local, posix_fs_port(fs), place, &found, &why);
    if (err == ERR_OK && keep > 0) {
        err = remove_older(posix_fs_port(fs), found.cluster_id, keep, &why);
    }
    posix_fs_close(fs);
    if (err != ERR_OK) {
        return cli_fail(cli, err, why.text,
                        err == ERR_NOT_LEADER ? "--local saves what the node has that is asked; "
                                                "what was written last may be missing"
                                              : NULL);
    }
    char path[sizeof place->final.directory + PATHS_NAME_BYTES];
    size_t size = strlen(place->final.directory);
    snprintf(path, sizeof path, "%s%s%s", place->final.directory,
             place->final.directory[size - 1] == '/' ? "" : "/", place->final.name);
    return print(cli, strncmp(path, "./", 2) == 0 ? path + 2 : path, &found);
}

static int save_at(struct cli *cli, const char *path, bool local, uint64_t keep)
{
    struct place place = {0};
    if (!paths_place(path, &place.final)) {
        return cli_misuse(cli, "\"%s\" is not the name of a file or directory", path);
    }
    if (keep > 0 && place.final.name[0] != 0) {
        return cli_misuse(cli, "--keep is for a directory, and \"%s\" is none", path);
    }
    if (place.final.name[0] == 0) {
        struct buffer status = {0};
        int exit_code = client_request(cli, "status", (struct bytes){0}, &status);
        view_text(buffer_bytes(&status), "cluster", place.cluster, sizeof place.cluster);
        buffer_close(&status);
        if (exit_code != EXIT_OK) {
            return exit_code;
        }
    }
    const char *name = place.final.name[0] != 0 ? place.final.name : place.cluster;
    snprintf(place.new_name, sizeof place.new_name, "%.*s.new", PATHS_NAME_BYTES - 5, name);
    return save_there(cli, local, &place, keep);
}

static int save(struct cli *cli, const char *destination, bool local, uint64_t keep)
{
    struct why why = {""};
    if (strcmp(destination, "-") != 0) {
        return save_at(cli, destination, local, keep);
    }
    if (keep > 0) {
        return cli_misuse(cli, "cannot use --keep with standard output: it requires a directory");
    }
    if (isatty(STDOUT_FILENO)) {
        return cli_misuse(cli, "cannot write a backup to a terminal: redirect standard output");
    }
    enum err err = save_to_stdout(cli, local, &why);
    return err == ERR_OK ? EXIT_OK : cli_fail(cli, err, why.text, NULL);
}

static int verify(struct cli *cli, const char *path)
{
    struct paths_place place;
    struct posix_fs *fs;
    struct backup_found found = {0};
    struct why why = {""};
    if (!paths_place(path, &place) || place.name[0] == 0) {
        return cli_misuse(cli, "\"%s\" is not the name of a file", path);
    }
    enum err err = posix_fs_open_existing(place.directory, &fs, &why);
    if (err == ERR_OK) {
        err = backup_check(posix_fs_port(fs), place.name, &found, &why);
        posix_fs_close(fs);
    }
    return err == ERR_OK ? print(cli, path, &found) : cli_fail(cli, err, why.text, NULL);
}

int cmd_backup(struct cli *cli, int argc, char **argv)
{
    const char *keep_text = NULL;
    bool verifies = false, local = false;
    const struct flag flags[] = {
        {"keep", 0, "N", "of the backups in a directory, keep the N newest", &keep_text, NULL},
        {"verify", 0, NULL, "read the FILE that is there, and say what it holds", NULL, &verifies},
        {"local", 0, NULL, "save what the node has, though there is no leader", NULL, &local},
    };
    const struct usage usage = {
        .synopsis = "backup FILE|DIRECTORY|-",
        .about = "Save the state of the cluster in FILE: all that was written before the backup\n"
                 "began, as of one moment, with what scripts keep and who is a member. FILE has\n"
                 "its name when all of it is there, verified and on the disk; an older one stays\n"
                 "until then. In a DIRECTORY, each backup has a name with its time.\n\n"
                 "With -, the backup is verified in TMPDIR and then written to standard output.\n"
                 "A device, pipe or symbolic link is never replaced.\n\n"
                 "The cluster goes on meanwhile. Any node can be asked; with several --endpoints,\n"
                 "another one when the first is gone.\n\n"
                 "Whoever can read FILE can read all that is in the cluster: its mode is 0600.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_min = 1,
        .arguments_max = 1,
    };
    int exit_code;
    uint64_t keep = 0;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    if (keep_text != NULL && (!cli_parse_number(keep_text, UINT32_MAX, &keep) || keep == 0)) {
        return cli_misuse(cli, "--keep is \"%s\"; it must be a number from 1 on", keep_text);
    }
    if (verifies) {
        return verify(cli, argv[0]);
    }
    exit_code = client_check_endpoints(cli);
    return exit_code == EXIT_OK ? save(cli, argv[0], local, keep) : exit_code;
}
