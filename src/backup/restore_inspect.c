/* Implements restore_inspect(), which finds out what restore_from_survivor() would keep of a data
 * directory. It modifies nothing. */
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "backup/restore.h"
#include "base/min.h"
#include "node/node_internal.h"
#include "store/identity.h"
#include "store/inspect.h"
#include "store/salvage.h"

static bool is_damage(enum err err)
{
    return err == ERR_CORRUPT || err == ERR_IO;
}

/* Snapshots and then entries are visited in ascending order, so that the newest values remain in
 * the struct survivor. */
static void on_inspected_snapshot(void *ctx, const struct inspected_snapshot *s)
{
    struct survivor *out = ctx;
    struct snapshot_meta meta;
    if (s->corruption == ERR_OK && snapshot_meta_decode(s->info.meta, &meta) == ERR_OK) {
        out->members = meta.members;
        out->wall_ms = meta.wall_ms;
        out->snapshot = s->info.last;
        if (s->info.last.index > out->last.index) {
            out->last = s->info.last;
        }
    } else if (is_damage(s->corruption)) {
        out->damage = s->errmsg;
        out->reached_index = s->info.last.index;
    }
}

static void on_inspected_entry(void *ctx, const struct inspected_entry *given)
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

/* Describes what salvaging the damaged log would keep. */
static enum err inspect_salvage(const struct restore_env *env, struct survivor *out,
                                struct errmsg *errmsg)
{
    struct salvage s;
    enum err err = salvage_read(env->fs, out->uuid, out->snapshot, &s, errmsg);
    for (size_t i = 0; i < s.count; i++) {
        on_inspected_entry(out, &(struct inspected_entry){.body = slice_bytes(s.entries[i].body)});
    }
    out->last = salvage_last(&s);
    out->reached_index = max_u64(out->reached_index, s.reached_index);
    out->reached_term = s.term;
    salvage_close(&s);
    if (err == ERR_OK && out->last.index == 0) {
        err = err_format(
            errmsg, ERR_CORRUPT,
            "%s. Nothing can be salvaged without an intact snapshot or the beginning of the log. "
            "Keep this directory, and run moonkeeper recover on another member, or "
            "moonkeeper restore with a backup",
            out->damage.text);
    }
    return err;
}

/* Adds the snapshots and the log to out. Damage is recorded there, and is an error only if nothing
 * can be salvaged. */
static enum err inspect_data(const struct restore_env *env, const struct inspection *inspection,
                             struct survivor *out, struct errmsg *errmsg)
{
    const struct inspected *found = inspect_summary(inspection);
    if (found->corruption != ERR_OK && !is_damage(found->corruption)) {
        return err_format(errmsg, found->corruption, "%s", found->errmsg.text);
    }
    enum err err = inspect_snapshots(inspection, true, on_inspected_snapshot, out, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    if (found->corruption != ERR_OK) {
        out->damage = found->errmsg;
    } else if (!survivor_is_damaged(out) && out->snapshot.index < found->base.index) {
        err_format(&out->damage, ERR_CORRUPT, "no snapshot in %s/snapshot covers entry %" PRIu64,
                   env->fs->v->path(env->fs->ctx), found->base.index);
    }
    if (survivor_is_damaged(out)) {
        return inspect_salvage(env, out, errmsg);
    }
    /* A restored directory keeps the old log until its first start. Its entries precede the
     * snapshot, and must not replace the members found there. */
    return inspect_entries(inspection, out->snapshot.index + 1, UINT64_MAX, on_inspected_entry, out,
                           errmsg);
}

enum err restore_inspect(const struct restore_env *env, struct survivor *out, struct errmsg *errmsg)
{
    struct inspection *inspection;
    *out = (struct survivor){0};
    enum err err = inspect_open(env->fs, false, &inspection, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    const struct inspected *found = inspect_summary(inspection);
    const struct store_identity *id = &found->identity;
    out->last = found->last;
    out->cluster_id = id->cluster_id;
    out->node_id = id->node_id;
    snprintf(out->cluster, sizeof out->cluster, "%s", id->cluster_name);
    snprintf(out->name, sizeof out->name, "%s", id->node_name);
    memcpy(out->uuid, id->uuid, sizeof out->uuid);
    if (id->cluster_id != 0) {
        err = membership_decode(buffer_bytes(&id->bootstrap), &out->members);
    }
    if (err != ERR_OK) {
        goto done;
    }
    err = inspect_data(env, inspection, out, errmsg);
    if (err != ERR_OK) {
        goto done;
    }
    struct address_book book;
    err = address_book_load(env->fs, NULL, &book, errmsg);
    if (err == ERR_OK) {
        address_book_apply(&book, &out->members);
    }
done:
    inspect_close(inspection);
    return err;
}
