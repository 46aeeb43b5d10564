/* Opens, initializes and closes a data directory. */
#include <stdlib.h>

#include "base/alloc.h"
#include "store/identity.h"
#include "store/store_internal.h"

static enum err take_lock(struct store *s, struct errmsg *errmsg)
{
    const struct fs_port *fs = s->options.fs;
    enum err err = fs->v->open(fs->ctx, "lock", FS_WRITE | FS_CREATE, &s->lock);
    if (err == ERR_OK) {
        err = fs->v->lock(s->lock);
    }
    if (err == ERR_LOCKED) {
        return err_format(errmsg, err,
                          "the data directory %s is in use by another process; each node needs its "
                          "own ID, directory and ports",
                          fs->v->path(fs->ctx));
    }
    if (err != ERR_OK) {
        err_format(errmsg, err, "cannot lock the data directory %s (check write permission): %s",
                   fs->v->path(fs->ctx), err_message(err));
        /* If this check fails too, it replaces the message with one that names the cause. */
        if (fs->v->check_writable != NULL) {
            (void)fs->v->check_writable(fs->ctx, "", errmsg);
        }
    }
    return err;
}

/* Initializes a directory that has no identity file. Fails if the directory contains data. */
static enum err init_directory(struct store *s, struct store_recovered *recovered,
                               struct errmsg *errmsg)
{
    const struct fs_port *fs = s->options.fs;
    uint8_t uuid[STORE_UUID_BYTES];
    entropy_fill(s->options.entropy, uuid, sizeof uuid);
    identity_from_options(&s->options, uuid, &s->identity);
    wal_init(&s->wal, &s->options, uuid);
    enum err err = fs->v->make_dir(fs->ctx, "wal");
    if (err == ERR_OK && s->snapshots.enabled) {
        err = fs->v->make_dir(fs->ctx, "snapshot");
    }
    if (err == ERR_OK) {
        err = fs->v->sync_dir(fs->ctx, ".");
    }
    if (err != ERR_OK) {
        return err_format(errmsg, err, "cannot initialize the data directory %s: %s",
                          fs->v->path(fs->ctx), err_message(err));
    }
    /* The identity is written last, so an interrupted initialization may have left an empty log,
     * which is discarded. Any record or snapshot means that the identity has been lost. */
    bool used;
    err = snapshots_exist(s, &used, errmsg);
    if (err == ERR_OK && !used) {
        err = wal_discard_unused(&s->wal, &used, errmsg);
    }
    if (err == ERR_OK && used) {
        err = err_format(errmsg, ERR_CORRUPT,
                         "%s/identity is missing, but there is a log or a snapshot",
                         fs->v->path(fs->ctx));
    }
    if (err == ERR_OK) {
        err = wal_create(&s->wal, errmsg);
    }
    if (err == ERR_OK) {
        err = identity_write(fs, &s->identity, errmsg);
    }
    recovered->fresh = err == ERR_OK;
    return err;
}

static void report_identity(const struct store *s)
{
    if (s->options.identity != NULL) {
        s->options.identity(s->options.ctx, &s->identity);
    }
}

/* Passes the entries after the base to options.entry, if it is set. */
static enum err replay_entries(const struct store *s, struct errmsg *errmsg)
{
    enum { READ_BYTES_MAX = 1 << 20 };
    const struct wal *w = &s->wal;
    uint64_t index = w->base.index + 1;
    while (s->options.entry != NULL && index <= w->last.index) {
        struct store_read part = {0};
        enum err err = wal_read(w, index, w->last.index + 1, READ_BYTES_MAX, &part.entries,
                                &part.count, errmsg);
        if (err != ERR_OK) {
            return err;
        }
        for (uint32_t i = 0; i < part.count; i++) {
            s->options.entry(s->options.ctx, index++, part.entries[i].term, part.entries[i].body);
        }
        store_read_close(&part);
    }
    return ERR_OK;
}

/* Recovers the log and the snapshots of a directory whose identity has been read. */
static enum err recover_files(struct store *s, struct errmsg *errmsg)
{
    const struct fs_port *fs = s->options.fs;
    wal_init(&s->wal, &s->options, s->identity.uuid);
    enum err err = wal_recover(&s->wal, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    err = snapshots_recover(s, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    err = fs->v->sync_dir(fs->ctx, ".");
    if (err != ERR_OK) {
        return err_format(errmsg, err, "cannot sync the data directory %s", fs->v->path(fs->ctx));
    }
    return ERR_OK;
}

/* Recovers or initializes the directory. Then passes the identity, the snapshot and the entries to
 * the callbacks in the options, in that order. */
static enum err recover(struct store *s, struct store_recovered *recovered, struct errmsg *errmsg)
{
    enum err err = identity_check(&s->options, &s->identity, errmsg);
    if (err == ERR_NOT_FOUND) {
        err = init_directory(s, recovered, errmsg);
    } else if (err == ERR_OK) {
        err = recover_files(s, errmsg);
    }
    /* The first write would mark the segment too, but a vote or entry would then wait for that
     * additional sync. */
    if (err == ERR_OK) {
        err = wal_mark_segment(&s->wal, errmsg);
    }
    recovered->term = s->wal.term;
    recovered->vote = s->wal.vote;
    recovered->base = s->wal.base;
    recovered->last = s->wal.last;
    recovered->committed = s->wal.committed;
    recovered->is_commit_lost = s->wal.is_commit_lost;
    recovered->snapshot = store_snapshot(s)->last;
    recovered->incoming = s->snapshots.receiver.last;
    recovered->incoming_bytes = s->snapshots.receiver.bytes;
    if (err == ERR_OK) {
        report_identity(s);
        err = snapshots_deliver(s, errmsg);
    }
    if (err != ERR_OK) {
        return err;
    }
    return replay_entries(s, errmsg);
}

/* Reserves space for term and vote updates. If the space is not available, the node starts but does
 * not accept entries. Also fills in the initial status. */
static enum err reserve_space(struct store *s, struct errmsg *errmsg)
{
    enum err err = ERR_OK;
    if (s->wal.spares_count == 0) {
        bool more;
        struct errmsg reason = {{0}};
        err = wal_maintenance(&s->wal, &more, &reason);
        if (err == ERR_NO_SPACE) {
            store_set_full(s, true, reason.text);
            err = ERR_OK;
        }
        if (err != ERR_OK) {
            err_format(errmsg, err, "%s", reason.text);
        }
    }
    s->status.free_bytes = s->options.fs->v->free_bytes(s->options.fs->ctx);
    struct wal_summary wal;
    store_summarize(&s->wal, &wal);
    store_apply_summary(s, &wal);
    return err;
}

/* The node cannot know whether another copy of its data exists, so the remedy destroys nothing. */
static void add_remedy(const struct store *s, struct errmsg *errmsg)
{
    const struct errmsg cause = *errmsg;
    err_format(errmsg, ERR_CORRUPT,
               "%s. Keep this directory. If the other members can form a quorum, move it aside and "
               "run moonkeeper members replace %s on one of them. Otherwise, moonkeeper recover "
               "shows what it can salvage",
               cause.text, s->options.node_name != NULL ? s->options.node_name : "NAME");
}

enum err store_open(const struct store_options *options, struct store **out,
                    struct store_recovered *recovered, struct errmsg *errmsg)
{
    struct store *s = NEW(struct store);
    s->options = *options;
    s->snapshots.enabled = options->snapshot != NULL;
    store_init_jobs(s);
    *recovered = (struct store_recovered){0};
    enum err err = take_lock(s, errmsg);
    if (err == ERR_OK) {
        err = recover(s, recovered, errmsg);
    }
    if (err == ERR_OK) {
        err = reserve_space(s, errmsg);
    }
    if (err == ERR_CORRUPT && errmsg != NULL) {
        add_remedy(s, errmsg);
    }
    if (err != ERR_OK) {
        store_close(s);
        return err;
    }
    if (s->identity.cluster_id != 0) {
        store_load_vital_files(s);
    }
    s->queued_base_index = recovered->base.index;
    log_info(s->options.log, "store opened", log_bool("fresh", recovered->fresh),
             log_u64("term", recovered->term), log_u64("base", recovered->base.index),
             log_u64("last", recovered->last.index));
    *out = s;
    return ERR_OK;
}

void store_close(struct store *s)
{
    if (s == NULL) {
        return;
    }
    wal_close(&s->wal);
    identity_close(&s->identity);
    if (s->vital != NULL) {
        vital_files_close(s->vital);
        free(s->vital);
    }
    store_close_jobs(s);
    if (s->lock != NULL) {
        s->options.fs->v->close(s->lock);
    }
    free(s);
}
