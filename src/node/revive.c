#include "node/revive.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "machine/machine.h"
#include "node/node_internal.h"
#include "rights/rights.h"
#include "store/identity.h"
#include "store/inline_disk.h"
#include "store/inspect.h"
#include "store/small_file.h"
#include "store/snapshot_reader.h"
#include "store/snapshot_writer.h"
#include "wire/view.h"
#include "wire/writer.h"

/* ---- what an attempt that was cut short has left --------------------------------------------- */

static void drop_foreign(void *ctx, const struct inspected_snapshot *s)
{
    const struct revive *r = ctx;
    if (s->damage == ERR_WRONG_CLUSTER) {
        r->fs->v->remove(r->fs->ctx, s->file); /* one that stays refuses the next step */
    }
}

/* NULL *out: the directory is new. */
static enum err look_into(const struct revive *r, struct inspection **out, struct why *why)
{
    struct why reason = {""};
    *out = NULL;
    enum err err = inspect_open(r->fs, false, out, &reason);
    return err == ERR_OK || err == ERR_NOT_FOUND ? ERR_OK : err_why(why, err, "%s", reason.text);
}

/* Under the lock: a node that runs may just have come into a cluster. */
static enum err tidy(const struct revive *r, struct why *why)
{
    const struct fs_port *fs = r->fs;
    struct inspection *i;
    struct fs_file *lock;
    enum err err = fs->v->open(fs->ctx, "lock", FS_WRITE | FS_CREATE, &lock);
    if (err != ERR_OK) {
        return err_why(why, err, "%s cannot be written: %s", fs->v->path(fs->ctx),
                       err_message(err));
    }
    err = fs->v->lock(lock);
    if (err != ERR_OK) {
        err_why(why, err, "a node runs in %s: stop it first", fs->v->path(fs->ctx));
    } else if ((err = look_into(r, &i, why)) == ERR_OK && i != NULL) {
        err = inspect_snapshots(i, false, drop_foreign, (void *)(uintptr_t)r, why);
        inspect_close(i);
    }
    fs->v->close(lock);
    return err;
}

/* ---- 1: the term ----------------------------------------------------------------------------- */

struct raised {
    struct inline_disk disk;
    struct store *store;
    struct store_recovered recovered;
    uint64_t term;
    enum err err;
    struct why *why;
};

static void on_durable(void *ctx, uint64_t write_seq, struct store_pos last)
{
    struct raised *raised = ctx;
    (void)write_seq;
    (void)last;
    raised->err = ERR_OK;
}

static void on_failed(void *ctx, enum err err, const struct why *why)
{
    struct raised *raised = ctx;
    raised->err = err_why(raised->why, err, "%s", why->text);
}

/* Opens the log, makes it if there is none, and raises its term beyond what it was and beyond
 * `above`. The store is to be closed in any case. */
static enum err raise_term(const struct revive *r, const struct revive_member *self, uint64_t above,
                           struct raised *out, struct why *why)
{
    *out = (struct raised){.err = ERR_NO_SPACE, .why = why};
    inline_disk_init(&out->disk);
    const struct store_options options = {.fs = r->fs,
                                          .disk = &out->disk.port,
                                          .entropy = r->entropy,
                                          .segment_bytes = r->segment_bytes,
                                          .node_id = entropy_u64(r->entropy) | 1,
                                          .cluster_name = self != NULL ? self->cluster : NULL,
                                          .node_name = self != NULL ? self->name : NULL,
                                          .ctx = out,
                                          .durable = on_durable,
                                          .failed = on_failed};
    enum err err = store_open(&options, &out->store, &out->recovered, why);
    if (err != ERR_OK) {
        return err;
    }
    out->term = (out->recovered.term > above ? out->recovered.term : above) + REVIVE_TERMS_AHEAD;
    store_write(out->store,
                &(struct store_write){.write_seq = 1, .hard_state = true, .term = out->term});
    inline_disk_run(&out->disk);
    return out->err == ERR_NO_SPACE
               ? err_why(why, out->err, "there is no space in %s", r->fs->v->path(r->fs->ctx))
               : out->err;
}

/* ---- steps 2 and 3: the snapshot and the identity ------------------------------------------- */

/* Where a new cluster goes on from a state whose last entry is this one, of that time. */
static uint64_t index_ahead(const struct revive *r, uint64_t last, int64_t wall_ms)
{
    enum { YEARS_MAX = 9 }; /* a clock that is far off uses up what JSON can count */
    const int64_t age_max_ms = INT64_C(1000) * 3600 * 24 * 365 * YEARS_MAX;
    int64_t age_ms = clock_wall_ms(r->clock) - wall_ms;
    age_ms = age_ms < 0 ? 0 : age_ms > age_max_ms ? age_max_ms : age_ms;
    return last + REVIVE_ENTRIES_AHEAD + (uint64_t)age_ms * REVIVE_ENTRIES_A_MS;
}

struct revived {
    const struct store_identity *before;
    const struct revive_member *self;
    struct snapshot_about about; /* the members are still those of the old cluster */
    struct store_pos last;
    const struct state_snapshot *root;
    bool keeps_invitations; /* those with which the directory was made */
};

static enum err write_snapshot(const struct revive *r, const struct revived *v, uint64_t cluster_id,
                               struct why *why)
{
    const struct fs_port *fs = r->fs;
    struct snapshot_writer w;
    struct buffer about = {0};
    bool whole = false;
    snapshot_about_encode(&v->about, &about);
    snapshot_writer_init(&w, fs, cluster_id, v->last, buffer_bytes(&about), v->root);
    enum err err = fs->v->make_dir(fs->ctx, "snapshot");
    err = err == ERR_OK ? fs->v->sync_dir(fs->ctx, ".") : err;
    if (err != ERR_OK) {
        err_why(why, err, "making %s/snapshot failed: %s", fs->v->path(fs->ctx), err_message(err));
    }
    while (err == ERR_OK && !whole) {
        err = snapshot_writer_step(&w, &whole, why);
    }
    if (err == ERR_OK) {
        err = snapshot_writer_publish(&w, why);
    }
    snapshot_writer_close(&w);
    buffer_close(&about);
    return err;
}

/* `init` has printed a token for the others. What it is good for ends by the cluster's clock, which
 * the state has brought with it. */
static void keep_invitations(const struct revived *v, struct membership *members)
{
    struct membership first;
    if (!v->keeps_invitations ||
        membership_decode(buffer_bytes(&v->before->founding), &first) != ERR_OK) {
        return;
    }
    members->invited_count = first.invited_count;
    for (uint32_t i = 0; i < first.invited_count; i++) {
        members->invited[i] = first.invited[i];
        memcpy(members->at[0].token, first.invited[i].token, MEMBER_KEY_BYTES);
        members->invited[i].end_ms += v->about.elapsed_ms;
    }
}

/* The lock is held. */
static enum err begin_cluster(const struct revive *r, struct revived *v, struct why *why)
{
    struct store_identity now = {.node_id = entropy_u64(r->entropy) | 1,
                                 .cluster_id = entropy_u64(r->entropy) | 1};
    struct membership *members = &v->about.members;
    memcpy(now.uuid, v->before->uuid, sizeof now.uuid);
    snprintf(now.cluster_name, sizeof now.cluster_name, "%s", v->self->cluster);
    snprintf(now.node_name, sizeof now.node_name, "%s", v->self->name);
    *members = (struct membership){.count = 1, .at = {{.id = now.node_id, .voter = true}}};
    snprintf(members->at[0].name, sizeof members->at[0].name, "%s", v->self->name);
    snprintf(members->at[0].address, sizeof members->at[0].address, "%s", v->self->address);
    membership_set_key(&members->at[0], v->self->key);
    keep_invitations(v, members);
    membership_encode(members, &now.founding);
    enum err err = write_snapshot(r, v, now.cluster_id, why);
    if (err == ERR_OK) {
        err = identity_write(r->fs, &now, why);
    }
    identity_close(&now);
    return err;
}

/* ---- "restoring" ---------------------------------------------------------------------------- */

static const char restoring_file[] = "restoring";

enum err revive_check_whole(const struct fs_port *fs, struct why *why)
{
    struct buffer text = {0};
    enum err err = small_file_read(fs, restoring_file, &text, why);
    buffer_close(&text);
    return err == ERR_NOT_FOUND
               ? ERR_OK
               : err_why(why, ERR_WRONG_CLUSTER,
                         "in %s a backup was to be restored, and that was cut short: run "
                         "moonkeeper restore again",
                         fs->v->path(fs->ctx));
}

static enum err begin_restoring(const struct revive *r, struct why *why)
{
    struct buffer text = {0};
    enum err err = small_file_replace(r->fs, restoring_file, &text, why);
    buffer_close(&text);
    return err;
}

static enum err end_restoring(const struct revive *r, struct why *why)
{
    enum err err = r->fs->v->remove(r->fs->ctx, restoring_file);
    err = err == ERR_NOT_FOUND ? ERR_OK : err;
    err = err == ERR_OK ? r->fs->v->sync_dir(r->fs->ctx, ".") : err;
    return err == ERR_OK ? ERR_OK
                         : err_why(why, err, "removing %s/%s failed: %s",
                                   r->fs->v->path(r->fs->ctx), restoring_file, err_message(err));
}

/* ---- from a backup --------------------------------------------------------------------------- */

static enum err add_pair(void *ctx, struct bytes key, struct bytes value)
{
    return state_restore_add(ctx, key, value);
}

static enum err load(struct snapshot_reader *reader, struct state *state, struct why *why)
{
    state_restore_begin(state);
    enum err err = snapshot_reader_pairs(reader, add_pair, state, why);
    if (err != ERR_OK) {
        state_restore_cancel(state);
        return err;
    }
    err = state_restore_end(state, &reader->header.hash);
    return err == ERR_OK ? ERR_OK
                         : err_why(why, err, "%s/%s does not hold the state that its hash says",
                                   reader->path, reader->name);
}

struct seen {
    const struct snapshot_header *backup;
    bool any;
    bool is_done;
};

static void see_snapshot(void *ctx, const struct inspected_snapshot *s)
{
    struct seen *seen = ctx;
    seen->any = true;
    seen->is_done =
        seen->is_done || (s->damage == ERR_OK &&
                          s->known.last.index >= seen->backup->last.index + REVIVE_ENTRIES_AHEAD &&
                          state_hash_equal(s->known.hash, seen->backup->hash));
}

/* It belongs to no cluster, or to one that `init` made here and that was never started. */
static bool is_unused(const struct inspected *found)
{
    struct membership first;
    const struct store_identity *id = &found->identity;
    return found->last.index == 0 &&
           (id->cluster_id == 0 ||
            (membership_decode(buffer_bytes(&id->founding), &first) == ERR_OK && first.count == 1 &&
             first.at[0].id == id->node_id));
}

/* Is the directory new? *is_done: this very backup was restored here already, before a crash, say. */
static enum err check_new(const struct revive *r, const struct snapshot_header *backup,
                          bool *is_done, struct why *why)
{
    struct inspection *i;
    struct seen seen = {.backup = backup};
    enum err err = look_into(r, &i, why);
    if (err != ERR_OK || i == NULL) {
        return err;
    }
    err = inspect_snapshots(i, false, see_snapshot, &seen, why);
    bool is_new = !seen.any && is_unused(inspect_found(i));
    inspect_close(i);
    *is_done = seen.is_done;
    if (err == ERR_OK && !is_new && !seen.is_done) {
        err = err_why(why, ERR_EXISTS,
                      "%s has the data of a cluster: a backup is restored in a new directory; move "
                      "that one away, or name another with --data-dir",
                      r->fs->v->path(r->fs->ctx));
    }
    return err;
}

/* One page of users behind `after`, which then names its last, or is empty: there are no more. */
static enum err list_page(struct machines *machines, char after[MEMBER_NAME_MAX + 2],
                          struct buffer *names, struct why *why)
{
    struct buffer page = {0}, args = {0};
    write_map(&args, *after != 0);
    if (*after != 0) {
        write_text_field(&args, "after", after);
    }
    const struct machine_query query = {.machine = bytes_of_string(RIGHTS_USERS_MACHINE),
                                        .name = bytes_of_string("list"),
                                        .args = buffer_bytes(&args)};
    enum err err = machines_query(machines, &query, &page, why);
    struct bytes users = view_get(buffer_bytes(&page), "users");
    for (uint32_t i = 0; err == ERR_OK && i < view_count(users); i++) {
        char name[MEMBER_NAME_MAX + 2];
        view_text(view_at(users, i), "name", name, sizeof name);
        buffer_add_format(names, "%s%s", names->size > 0 ? ", " : "", name);
    }
    view_text(buffer_bytes(&page), "next", after, MEMBER_NAME_MAX + 2);
    buffer_close(&page);
    buffer_close(&args);
    return err;
}

/* "ann, bob": who has a token in that state. */
static enum err list_users(struct state *state, struct buffer *names, struct why *why)
{
    struct machines *machines = machines_new(&(struct machines_options){.state = state}, why);
    enum err err = machines != NULL ? machines_reload(machines, why) : ERR_INVALID;
    struct why reason = {""};
    char after[MEMBER_NAME_MAX + 2] = "";
    do {
        err = err == ERR_OK ? list_page(machines, after, names, &reason) : err;
    } while (err == ERR_OK && *after != 0);
    machines_free(machines);
    if (err == ERR_NOT_FOUND) { /* there is no such machine before there is a user */
        return ERR_OK;
    }
    return reason.text[0] != 0 ? err_why(why, err, "%s", reason.text) : err;
}

static enum err place_state(const struct revive *r, const struct revive_member *self,
                            const struct snapshot_reader *reader, struct state *state,
                            struct why *why)
{
    struct store_snapshot known;
    struct raised raised;
    struct revived v = {.self = self, .last = reader->header.last, .keeps_invitations = true};
    snapshot_reader_describe(reader, &known);
    enum err err = snapshot_about_decode(known.about, &v.about);
    if (err != ERR_OK) {
        return err_why(why, err, "%s/%s: %s", reader->path, reader->name, err_message(err));
    }
    v.about.last_changes = (struct bytes){0}; /* that entry is another one now */
    err = raise_term(r, self, v.last.term, &raised, why);
    if (err == ERR_OK) {
        struct state_snapshot *root = state_snapshot_take(state);
        v.before = store_identity(raised.store);
        v.last.index = index_ahead(r, v.last.index, v.about.wall_ms);
        v.last.term = raised.term;
        v.root = root;
        err = begin_cluster(r, &v, why);
        state_snapshot_release(state, root);
    }
    store_close(raised.store);
    return err;
}

enum err revive_backup(const struct revive *r, const struct revive_member *self,
                       struct snapshot_reader *backup, struct buffer *users, struct why *why)
{
    bool is_done = false;
    struct state *state = state_new();
    enum err err = tidy(r, why);
    err = err == ERR_OK ? check_new(r, &backup->header, &is_done, why) : err;
    err = err == ERR_OK && !is_done ? begin_restoring(r, why) : err;
    err = err == ERR_OK ? load(backup, state, why) : err;
    err = err == ERR_OK ? list_users(state, users, why) : err;
    if (err == ERR_OK && !is_done) {
        err = place_state(r, self, backup, state, why);
    }
    err = err == ERR_OK ? end_restoring(r, why) : err;
    state_free(state);
    return err;
}

/* ---- from a survivor ------------------------------------------------------------------------- */

static void see_members(void *ctx, const struct inspected_snapshot *s)
{
    struct survivor *out = ctx;
    struct snapshot_about about;
    if (s->damage == ERR_OK && snapshot_about_decode(s->known.about, &about) == ERR_OK) {
        out->members = about.members;
        out->wall_ms = about.wall_ms;
        out->snapshot_index = s->known.last.index;
        out->last = s->known.last.index > out->last.index ? s->known.last : out->last;
    }
}

static void see_entry(void *ctx, const struct inspected_entry *given)
{
    struct survivor *out = ctx;
    struct entry e;
    if (entry_decode(given->body, &e) != ERR_OK) {
        return;
    }
    out->wall_ms = e.wall_ms;
    if (e.kind == ENTRY_CONFIG) {
        membership_decode(e.payload, &out->members);
    }
}

enum err revive_look(const struct revive *r, struct survivor *out, struct why *why)
{
    struct inspection *i;
    *out = (struct survivor){0};
    enum err err = inspect_open(r->fs, false, &i, why);
    if (err != ERR_OK) {
        return err;
    }
    const struct inspected *found = inspect_found(i);
    const struct store_identity *id = &found->identity;
    out->last = found->last;
    out->cluster_id = id->cluster_id;
    out->node_id = id->node_id;
    snprintf(out->cluster, sizeof out->cluster, "%s", id->cluster_name);
    snprintf(out->name, sizeof out->name, "%s", id->node_name);
    err = found->damage != ERR_OK ? err_why(why, found->damage, "%s", found->why.text) : ERR_OK;
    if (err == ERR_OK && id->cluster_id != 0) {
        err = membership_decode(buffer_bytes(&id->founding), &out->members);
    }
    err = err == ERR_OK ? inspect_snapshots(i, false, see_members, out, why) : err;
    if (err ==
        ERR_OK) { /* before its first start, a new cluster still has the log of the old one */
        err = inspect_entries(i, out->snapshot_index + 1, UINT64_MAX, see_entry, out, why);
    }
    struct address_book book;
    if (err == ERR_OK && (err = address_book_load(r->fs, &book, why)) == ERR_OK) {
        address_book_apply(&book, &out->members);
    }
    inspect_close(i);
    return err;
}

/* The node never takes part: any will do. */
static const struct raft_options raft_of_nobody = {.election_min_us = 1,
                                                   .election_max_us = 1,
                                                   .heartbeat_us = 1,
                                                   .window_entries = 1,
                                                   .window_bytes = 1,
                                                   .append_entries_max = 1,
                                                   .uncommitted_bytes_max = 1};

/* What is in the log counts as committed: nobody is left who could say otherwise. */
static enum err apply_all(struct node *n, struct inline_disk *disk, struct why *why)
{
    raft_index last = raft_last_index(n->raft), before = 0;
    raft_restore_committed(n->raft, last);
    n->commit_index = last;
    bool goes_on = true;
    while (n->apply.last_applied < last && goes_on) {
        before = n->apply.last_applied;
        apply_slice(n);
        goes_on = inline_disk_run(disk) || n->apply.last_applied > before;
    }
    if (n->apply.last_applied == last) {
        return ERR_OK;
    }
    const char *reason = node_stuck(n);
    return err_why(why, ERR_STUCK, "%s", reason != NULL ? reason : "the log cannot be applied");
}

static enum err revive_node(const struct revive *r, const struct revive_member *self,
                            struct node *n, struct inline_disk *disk, struct why *why)
{
    enum err err = apply_all(n, disk, why);
    if (err != ERR_OK) {
        return err;
    }
    struct state_snapshot *root = state_snapshot_take(n->state);
    struct revived v = {.before = store_identity(n->store),
                        .self = self,
                        .about = {.elapsed_ms = n->apply.elapsed_ms, .wall_ms = n->apply.wall_ms},
                        .last = {.index = index_ahead(r, n->apply.last_applied, n->apply.wall_ms),
                                 .term = raft_current_term(n->raft)},
                        .root = root};
    err = begin_cluster(r, &v, why);
    state_snapshot_release(n->state, root);
    return err;
}

enum err revive_survivor(const struct revive *r, const struct survivor *of, struct why *why)
{
    const struct membership_member *member = membership_find(&of->members, of->node_id);
    const struct revive_member self = {.cluster = of->cluster,
                                       .name = of->name,
                                       .address = member != NULL ? member->address : "",
                                       .key = member != NULL ? member->key : NULL};
    struct raised raised = {0};
    enum err err = tidy(r, why);
    if (err == ERR_OK) {
        err = raise_term(r, NULL, 0, &raised, why);
        store_close(raised.store);
    }
    if (err != ERR_OK) {
        return err;
    }
    struct inline_disk disk;
    struct guardian_page *page = NEW(struct guardian_page);
    struct node *n;
    const struct node_ports ports = {
        .clock = r->clock, .entropy = r->entropy, .fs = r->fs, .disk = &disk.port, .page = page};
    const struct node_options options = {.name = of->name,
                                         .cluster = of->cluster,
                                         .raft = raft_of_nobody,
                                         .segment_bytes = r->segment_bytes};
    inline_disk_init(&disk);
    err = node_open(&options, &ports, &n, why);
    if (err == ERR_OK) {
        err = revive_node(r, &self, n, &disk, why);
        inline_disk_run(&disk);
        node_free(n);
    }
    free(page);
    return err;
}
