/* The file in which the app manager saves the positions and gaps of commit hooks; see positions.h. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "base/text.h"
#include "script/hooks/hook.h"
#include "script/hooks/positions.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum { FORMAT_VERSION = 1, POSITION_FIELDS = 10 };

/* The last field of a record is a tag, which packs the version and two flags. TAG_PRESENT keeps it
 * nonzero. Release 0.5 stored 0 or a 64-bit hash in place of the tag. Such a position outlasts any
 * number of upgrades, until a hook attaches to it. */
enum { TAG_PRESENT = 1, TAG_INCLUDES_REJECTED = 2, TAG_VERSION_SHIFT = 2 };

static uint64_t encode_tag(const struct position *p)
{
    if (p->is_legacy) {
        return 0;
    }
    const uint64_t tag = p->version << TAG_VERSION_SHIFT | TAG_PRESENT;
    return p->filter.includes_rejected ? tag | TAG_INCLUDES_REJECTED : tag;
}

static void decode_tag(uint64_t tag, struct position *p)
{
    p->is_legacy = tag == 0 || tag > UINT32_MAX;
    if (!p->is_legacy) {
        p->version = tag >> TAG_VERSION_SHIFT;
        p->filter.includes_rejected = (tag & TAG_INCLUDES_REJECTED) != 0;
    }
}

/* Returns true if resuming at the exported index would skip entries, or would soon cause a gap. A new
 * position has the exported index 0, so it counts as aging. */
static bool is_export_unsafe(const struct script_host *host, const struct position *p)
{
    const bool would_skip = p->next_index < p->exported_index;
    const bool has_advanced = p->next_index > p->exported_index;
    const bool is_aging = p->exported_index <= host->view.aging_index;
    return would_skip || (has_advanced && is_aging);
}

/* A gap is saved as a retired position that no hook can take. Release 0.9 reads and writes this form. */
#define GAP_ORDINAL UINT32_MAX

static void write_position(const struct position *p, struct commit_range lost, struct buffer *out)
{
    write_array(out, POSITION_FIELDS);
    write_text(out, p->app);
    write_text(out, p->name);
    write_u64(out, p->ordinal);
    write_text(out, p->filter.machine);
    write_text(out, p->filter.command);
    write_u64(out, p->exported_index);
    write_u64(out, lost.first);
    write_u64(out, lost.last);
    write_bool(out, p->is_retired);
    write_u64(out, encode_tag(p));
}

static void write_gap(const struct gap *gap, struct buffer *out)
{
    struct position p = {
        .ordinal = GAP_ORDINAL, .exported_index = gap->lost.last, .is_retired = true};
    text_copy(p.app, sizeof p.app, gap->app);
    text_copy(p.name, sizeof p.name, gap->hook);
    write_position(&p, gap->lost, out);
}

/* The format is the version, followed by an array for each position and each gap. */
void positions_export(struct script_host *host, bool is_exact, struct buffer *out)
{
    const struct gaps *gaps = &host->positions.gaps;
    is_exact |= host->positions.has_deliveries; /* The old indexes would repeat those entries. */
    struct position *p;
    TAILQ_FOREACH (p, &host->positions.list, link) {
        position_update_from_hook(p);
        is_exact |= is_export_unsafe(host, p);
    }
    host->positions.has_deliveries = false;
    if (!TAILQ_EMPTY(&host->positions.list) || gaps->count > 0) {
        write_u64(out, FORMAT_VERSION);
    }
    TAILQ_FOREACH (p, &host->positions.list, link) {
        if (is_exact) {
            p->exported_index = p->next_index;
        }
        write_position(p, (struct commit_range){0}, out);
    }
    for (uint32_t i = 0; i < gaps->count; i++) {
        write_gap(&gaps->at[i], out);
    }
}

void positions_on_saved(struct script_host *host)
{
    struct position *p;
    TAILQ_FOREACH (p, &host->positions.list, link) {
        /* Even a failed attempt counts, because a full disk is reported but must not stop the
         * hooks. */
        const bool was_exported = p->exported_index != 0;
        if (p->awaits_save && was_exported) {
            p->awaits_save = false;
            if (p->hook != NULL) {
                hook_wake(p->hook);
            }
        }
    }
}

/* Returns a new position, which the caller owns even if the reader has failed. */
static struct position *read_position(struct reader *r, struct commit_range *lost)
{
    struct position *p = NEW(struct position);
    read_array_of(r, POSITION_FIELDS);
    read_text(r, p->app, sizeof p->app);
    read_text(r, p->name, sizeof p->name);
    p->ordinal = read_u32_max(r, UINT32_MAX);
    read_text(r, p->filter.machine, sizeof p->filter.machine);
    read_text(r, p->filter.command, sizeof p->filter.command);
    p->next_index = p->exported_index = read_u64(r);
    lost->first = read_u64(r);
    lost->last = read_u64(r);
    p->is_retired = read_bool(r);
    decode_tag(read_u64(r), p);
    if (p->next_index == 0) {
        reader_fail(r, ERR_INVALID);
    }
    return p;
}

static void import_gap(struct gaps *gaps, const struct position *p, struct commit_range lost)
{
    struct gap gap = {.lost = lost};
    text_copy(gap.app, sizeof gap.app, p->app);
    text_copy(gap.hook, sizeof gap.hook, p->name);
    if (p->name[0] == 0) {
        snprintf(gap.hook, sizeof gap.hook, "#%" PRIu32, p->ordinal);
    }
    gaps_add(gaps, &gap);
}

static void import_record(struct positions *positions, struct reader *r)
{
    struct commit_range lost;
    struct position *p = read_position(r, &lost);
    const bool is_gap = p->ordinal == GAP_ORDINAL;
    /* Release 0.6 saved a gap in the position of its hook. A retired position may have a copy of a gap
     * that an operator has cleared. */
    if (lost.last != 0 && (is_gap || !p->is_retired)) {
        import_gap(&positions->gaps, p, lost);
    }
    if (is_gap) {
        free(p);
    } else {
        TAILQ_INSERT_TAIL(&positions->list, p, link);
    }
}

enum err positions_import(struct script_host *host, struct bytes saved)
{
    struct reader r = reader_of(saved);
    if (saved.size > 0 && read_u64(&r) != FORMAT_VERSION) {
        reader_fail(&r, ERR_VERSION);
    }
    while (r.err == ERR_OK && reader_left(&r) > 0) {
        import_record(&host->positions, &r);
    }
    if (r.err != ERR_OK) {
        positions_close(&host->positions); /* No hook is attached before the import. */
        return r.err;
    }
    host->positions.awaits_import = false;
    feed_wake_hooks(host);
    return ERR_OK;
}
