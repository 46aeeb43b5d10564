/* Selects the snapshot at startup and reconciles the log with it.
 *
 * The newest valid snapshot is used. A corrupt snapshot is set aside only if the log, possibly with
 * an older snapshot, can reconstruct it. A snapshot beyond the end of the log indicates an
 * interrupted installation, which is completed by restarting the log. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "store/store_internal.h"

struct listing {
    struct store_pos *snapshots; /* In ascending order. */
    size_t snapshots_count;
    char (*temporary)[SNAPSHOT_NAME_BYTES];
    size_t temporary_count;
};

static void list_name(void *arg, const char *name)
{
    struct listing *l = arg;
    struct store_pos last;
    switch (snapshot_name_parse(name, &last)) {
    case SNAPSHOT_NAME:
        l->snapshots = alloc_resize(l->snapshots, l->snapshots_count + 1, sizeof *l->snapshots);
        l->snapshots[l->snapshots_count++] = last;
        break;
    case SNAPSHOT_NAME_TEMPORARY:
        l->temporary = alloc_resize(l->temporary, l->temporary_count + 1, sizeof *l->temporary);
        snprintf(l->temporary[l->temporary_count++], sizeof *l->temporary, "snapshot/%s", name);
        break;
    case SNAPSHOT_NAME_OTHER:
        break;
    }
}

static enum err list_snapshots(const struct store *s, struct listing *l, struct errmsg *errmsg)
{
    const struct fs_port *fs = s->options.fs;
    *l = (struct listing){0};
    enum err err = fs->v->list(fs->ctx, "snapshot", list_name, l);
    if (err != ERR_OK && err != ERR_NOT_FOUND) {
        err_format(errmsg, err, "cannot list %s/snapshot; check the disk", fs->v->path(fs->ctx));
    }
    return err;
}

static void listing_close(struct listing *l)
{
    free(l->snapshots);
    free(l->temporary);
}

enum err snapshots_exist(struct store *s, bool *found, struct errmsg *errmsg)
{
    struct listing l;
    enum err err = list_snapshots(s, &l, errmsg);
    *found = l.snapshots_count > 0;
    listing_close(&l);
    return err == ERR_NOT_FOUND ? ERR_OK : err;
}

/* ---- Snapshot selection ---------------------------------------------------------------------- */

/* Makes the newest valid snapshot current, and sets *valid_count to its position in the listing
 * plus one, or to 0 if there is none. Any later snapshots are corrupt but redundant. */
static enum err select_snapshot(struct store *s, const struct listing *l, size_t *valid_count,
                                struct errmsg *errmsg)
{
    for (*valid_count = l->snapshots_count; *valid_count > 0; (*valid_count)--) {
        struct snapshot_reader r;
        struct store_snapshot info;
        struct errmsg reason = {{0}};
        enum err err = snapshot_reader_verify(&r, s->options.fs, l->snapshots[*valid_count - 1],
                                              s->identity.cluster_id, &info, &reason);
        if (err == ERR_OK) {
            struct snapshot_file *file = snapshots_add(s, &info);
            file->named = true;
            snapshots_set_current(s, file);
        }
        snapshot_reader_close(&r);
        if (err == ERR_OK) {
            return ERR_OK;
        }
        if (err != ERR_CORRUPT) {
            return err_format(errmsg, err, "%s", reason.text);
        }
        /* The log can reconstruct this snapshot only if it reaches back to the previous one. */
        uint64_t before = *valid_count > 1 ? l->snapshots[*valid_count - 2].index : 0;
        if (before < s->wal.base.index) {
            return err_format(errmsg, err, "%s, and the log cannot reconstruct it", reason.text);
        }
        log_warn(s->options.log, "snapshot is corrupt; recovering from the log",
                 log_text("reason", reason.text));
    }
    return ERR_OK;
}

/* ---- Reconciling the log --------------------------------------------------------------------- */

static enum err restart_log(struct store *s, struct store_pos last, struct errmsg *errmsg)
{
    size_t done;
    uint64_t bytes;
    log_info(s->options.log, "resetting the log after receiving a snapshot",
             log_u64("index", last.index), log_u64("last_index", s->wal.last.index));
    return wal_append(&s->wal, &(struct wal_write){.restart = last}, 1, &done, &bytes, errmsg);
}

/* Checks that the current snapshot and the log fit together, and restarts the log unless it
 * contains the last entry of the snapshot. */
static enum err reconcile(struct store *s, struct errmsg *errmsg)
{
    const struct wal *w = &s->wal;
    const char *path = s->options.fs->v->path(s->options.fs->ctx);
    struct store_pos last = store_snapshot(s)->last;
    if (last.index < w->base.index || (last.index == w->base.index && last.term != w->base.term)) {
        return err_format(errmsg, ERR_CORRUPT,
                          "the log in %s/wal begins after entry %" PRIu64
                          ", but no snapshot in %s/snapshot covers that entry",
                          path, w->base.index, path);
    }
    /* A node records a term in its log before it saves or installs a snapshot from that term. */
    if (last.term > w->term) {
        return err_format(errmsg, ERR_CORRUPT,
                          "the snapshot in %s/snapshot has term %" PRIu64
                          ", later than the log's %" PRIu64,
                          path, last.term, w->term);
    }
    if (last.index <= w->last.index && wal_index_term(w, last.index) == last.term) {
        return ERR_OK;
    }
    return restart_log(s, last, errmsg);
}

/* ---- Cleanup --------------------------------------------------------------------------------- */

/* Removes the snapshots before the selected one, and sets aside the corrupt snapshots after it.
 * Also removes the temporary files, except the file of a resumed transfer. valid_count is the
 * result of select_snapshot(). */
static enum err remove_stale_files(const struct store *s, const struct listing *l,
                                   size_t valid_count, struct errmsg *errmsg)
{
    const struct fs_port *fs = s->options.fs;
    char name[SNAPSHOT_NAME_BYTES], corrupt_name[SNAPSHOT_NAME_BYTES];
    enum err err = ERR_OK;
    for (size_t i = 0; err == ERR_OK && i < l->temporary_count; i++) {
        bool resumed = s->snapshots.receiver.last.index != 0 &&
                       strcmp(l->temporary[i], SNAPSHOT_INCOMING) == 0;
        if (!resumed) {
            err = fs->v->remove(fs->ctx, l->temporary[i]);
        }
    }
    for (size_t i = 0; err == ERR_OK && i < l->snapshots_count; i++) {
        snapshot_name(l->snapshots[i], name);
        snapshot_corrupt_name(l->snapshots[i], corrupt_name);
        const bool is_older = i + 1 < valid_count, is_newer = i >= valid_count;
        if (is_older) {
            err = fs->v->remove(fs->ctx, name);
        } else if (is_newer) {
            err = fs->v->rename(fs->ctx, name, corrupt_name);
        }
    }
    if (err != ERR_OK) {
        return err_format(errmsg, err, "cannot remove old snapshots in %s/snapshot: %s",
                          fs->v->path(fs->ctx), err_message(err));
    }
    return ERR_OK;
}

/* The snapshot's directory entry must be durable before the log is discarded. */
static enum err sync_snapshot_dir(const struct store *s, struct errmsg *errmsg)
{
    const struct fs_port *fs = s->options.fs;
    enum err err = fs->v->sync_dir(fs->ctx, "snapshot");
    return err == ERR_OK ? ERR_OK
                         : err_format(errmsg, err, "cannot sync %s/snapshot; check the disk",
                                      fs->v->path(fs->ctx));
}

enum err snapshots_recover(struct store *s, struct errmsg *errmsg)
{
    const struct fs_port *fs = s->options.fs;
    struct listing l;
    size_t valid_count = 0;
    if (!s->snapshots.enabled) {
        return ERR_OK;
    }
    enum err err = list_snapshots(s, &l, errmsg);
    if (err == ERR_NOT_FOUND) {
        err = fs->v->make_dir(fs->ctx, "snapshot");
        if (err != ERR_OK) {
            err_format(errmsg, err, "cannot create %s/snapshot: %s", fs->v->path(fs->ctx),
                       err_message(err));
        }
    }
    if (err == ERR_OK) {
        err = select_snapshot(s, &l, &valid_count, errmsg);
    }
    if (err == ERR_OK) {
        err = sync_snapshot_dir(s, errmsg);
    }
    if (err == ERR_OK) {
        err = reconcile(s, errmsg);
    }
    if (err == ERR_OK) {
        err = snapshots_resume(s, errmsg);
    }
    if (err == ERR_OK) {
        err = remove_stale_files(s, &l, valid_count, errmsg);
    }
    listing_close(&l);
    return err;
}

/* ---- Loading --------------------------------------------------------------------------------- */

enum err snapshots_deliver(struct store *s, struct errmsg *errmsg)
{
    const struct store_snapshot *info = store_snapshot(s);
    if (info->last.index == 0) {
        return ERR_OK;
    }
    char name[SNAPSHOT_NAME_BYTES];
    struct snapshot_reader r;
    snapshot_name(info->last, name);
    enum err err = s->options.snapshot(s->options.ctx, info, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    err = snapshot_reader_open(&r, s->options.fs, name, s->identity.cluster_id, errmsg);
    if (err == ERR_OK) {
        err = snapshot_reader_pairs(&r, s->options.pair, s->options.ctx, errmsg);
        snapshot_reader_close(&r);
    }
    if (err != ERR_OK) {
        return err;
    }
    return s->options.snapshot_end(s->options.ctx, errmsg);
}
