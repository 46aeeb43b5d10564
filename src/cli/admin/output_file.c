#include "cli/admin/output_file.h"

#include <stdio.h>
#include <sys/stat.h>

#include "cli/admin/paths.h"

enum err output_file_check_replaceable(const struct fs_port *fs, const char *name,
                                       struct errmsg *errmsg)
{
    struct buffer path = {0};
    struct stat status;
    buffer_add_format(&path, "%s/%s", fs->v->path(fs->ctx), name);
    const bool exists = *name != 0 && lstat(buffer_text(&path), &status) == 0;
    buffer_close(&path);
    if (!exists || S_ISREG(status.st_mode)) {
        return ERR_OK;
    }
    return err_format(
        errmsg, ERR_INVALID,
        "cannot replace %s: not a regular file. Use \"-\" to write to standard output", name);
}

/* Removes a file unless another command has locked it. */
static enum err remove_stale(const struct fs_port *fs, const char *name)
{
    struct fs_file *old;
    enum err err = fs->v->open(fs->ctx, name, FS_WRITE, &old);
    if (err != ERR_OK) {
        return err;
    }
    err = fs->v->lock(old);
    if (err == ERR_OK) {
        err = fs->v->remove(fs->ctx, name);
    }
    fs->v->close(old);
    return err;
}

static enum err create_locked(const struct fs_port *fs, const char *name, struct fs_file **out)
{
    enum err err = fs->v->open(fs->ctx, name, FS_WRITE | FS_CREATE | FS_EXCLUSIVE, out);
    if (err != ERR_OK) {
        return err;
    }
    err = fs->v->lock(*out);
    if (err != ERR_OK) {
        fs->v->close(*out);
    }
    return err;
}

enum err output_file_create_temp(const struct fs_port *fs, const char *name, struct fs_file **out,
                                 struct errmsg *errmsg)
{
    enum err err = output_file_check_replaceable(fs, name, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    /* open() would fail too, but this check also explains why the directory is not writable. */
    err = fs->v->check_writable(fs->ctx, "", errmsg);
    if (err != ERR_OK) {
        return err;
    }
    err = remove_stale(fs, name);
    if (err == ERR_OK || err == ERR_NOT_FOUND) {
        err = create_locked(fs, name, out);
    }
    if (err != ERR_OK) {
        err_format(errmsg, err, "cannot write %s/%s: %s", fs->v->path(fs->ctx), name,
                   err == ERR_LOCKED ? "another command is writing it" : err_message(err));
    }
    return err;
}

static enum err replace_file(const struct fs_port *fs, const struct paths_split *place,
                             struct bytes contents, struct errmsg *errmsg)
{
    char temp_name[sizeof place->name + sizeof "..part"];
    struct fs_file *file = NULL;
    snprintf(temp_name, sizeof temp_name, ".%s.part", place->name);
    enum err err = output_file_check_replaceable(fs, place->name, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    err = output_file_create_temp(fs, temp_name, &file, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    err = fs->v->write(file, 0, &contents, 1);
    if (err != ERR_OK) {
        goto fail;
    }
    err = fs->v->sync(file);
    if (err != ERR_OK) {
        goto fail;
    }
    err = fs->v->rename(fs->ctx, temp_name, place->name);
    if (err != ERR_OK) {
        goto fail;
    }
    err = fs->v->sync_dir(fs->ctx, ".");
    if (err != ERR_OK) {
        goto fail;
    }
    fs->v->close(file);
    return ERR_OK;

fail:
    fs->v->remove(fs->ctx, temp_name);
    err_format(errmsg, err, "cannot write %s/%s: %s", place->directory, place->name,
               err_message(err));
    fs->v->close(file);
    return err;
}

enum err output_file_write(const char *path, struct bytes contents, struct errmsg *errmsg)
{
    struct paths_split place;
    if (!paths_split(path, &place) || place.name[0] == 0) {
        return err_format(errmsg, ERR_INVALID, "cannot write %s: it does not name a file", path);
    }
    struct posix_fs *directory;
    enum err err = posix_fs_open_existing(place.directory, &directory, errmsg);
    if (err == ERR_OK) {
        err = replace_file(posix_fs_port(directory), &place, contents, errmsg);
        posix_fs_close(directory);
    }
    return err;
}
