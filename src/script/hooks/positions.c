#include "script/hooks/positions.h"

#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "base/alloc.h"
#include "base/min.h"
#include "base/text.h"
#include "script/apps/manager.h"
#include "script/hooks/hook.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum { FORMAT_VERSION = 1, POSITION_FIELDS = 10 };

static void delete_position(struct positions *positions, struct position *p)
{
    TAILQ_REMOVE(&positions->list, p, link);
    free(p);
}

void positions_close(struct positions *positions)
{
    for (struct position *p = TAILQ_FIRST(&positions->list), *next; p != NULL; p = next) {
        next = TAILQ_NEXT(p, link);
        delete_position(positions, p);
    }
}

static struct position *find_position(const struct hook *hook)
{
    struct position *p;
    TAILQ_FOREACH (p, &hook->app->host->positions.list, link) {
        if (strcmp(p->app, hook->app->name) == 0 && p->ordinal == hook->ordinal &&
            (hook->unnamed ? commit_filter_equal(&p->filter, &hook->filter)
                           : strcmp(p->name, hook->name) == 0)) {
            return p;
        }
    }
    return NULL;
}

static bool needs_position(const struct hook *hook)
{
    return hook->is_durable && hook->state == HOOK_ON && hook->position == NULL;
}

/* ---- unnamed hooks of a new version ---------------------------------------------------------- */

/* Returns the hash of the lines [first, last] of a source file, or the seed if it is unknown. */
static uint64_t hash_lines(const struct app *app, const char *path, int first, int last,
                           uint64_t seed)
{
    struct bytes text;
    bool is_from_spec;
    if (!sources_find(&app->sources, path, &text, &is_from_spec)) {
        return seed;
    }
    size_t lo = 0, hi = 0;
    for (int line = 1; line <= last && hi < text.size; line++) {
        lo = line <= first ? hi : lo;
        const uint8_t *end = memchr(text.data + hi, '\n', text.size - hi);
        hi = end != NULL ? (size_t)(end - text.data) + 1 : text.size;
    }
    return hi > lo ? XXH3_64bits_withSeed(text.data + lo, hi - lo, seed) : seed;
}

uint64_t positions_hash_text(lua_State *L, const struct hook *hook)
{
    lua_Debug function;
    lua_getiuservalue(L, -1, HOOK_UV_FUNCTION);
    lua_getinfo(L, ">S", &function);
    const struct task_location *origin = &hook->origin;
    return hash_lines(hook->app, function.source + (function.source[0] == '@'),
                      function.linedefined, function.lastlinedefined,
                      hash_lines(hook->app, origin->file, origin->line, origin->line, 0));
}

static bool is_unnamed_of(const struct position *p, const struct app *app)
{
    return p->ordinal != 0 && strcmp(p->app, app->name) == 0;
}

/* The unnamed hooks and positions of an app that have the same filter. */
struct peers {
    uint32_t hooks, positions;
    uint64_t oldest_index; /* lowest next_index of the positions */
    bool is_uncertain;     /* any of the positions is */
};

static struct peers count_peers(const struct app *app, const struct commit_filter *filter)
{
    struct peers peers = {.oldest_index = UINT64_MAX};
    const struct hook *hook;
    TAILQ_FOREACH (hook, &app->host->hooks, link) {
        peers.hooks +=
            hook->app == app && hook->ordinal != 0 && commit_filter_equal(&hook->filter, filter);
    }
    const struct position *p;
    TAILQ_FOREACH (p, &app->host->positions.list, link) {
        if (is_unnamed_of(p, app) && commit_filter_equal(&p->filter, filter)) {
            peers.positions++;
            peers.is_uncertain |= p->is_uncertain;
            peers.oldest_index = min_u64(peers.oldest_index, p->next_index);
        }
    }
    return peers;
}

/* Makes a position uncertain if the text of its hook has moved to another place in the order. */
static void detect_move(const struct hook *hook)
{
    const struct position *own = find_position(hook);
    if (own == NULL || own->text_hash == hook->text_hash) {
        return;
    }
    struct position *p;
    TAILQ_FOREACH (p, &hook->app->host->positions.list, link) {
        p->is_uncertain |= is_unnamed_of(p, hook->app) && p->text_hash == hook->text_hash &&
                           commit_filter_equal(&p->filter, &hook->filter);
    }
}

static bool has_named_hook(const struct app *app, const char *name)
{
    const struct hook *hook;
    TAILQ_FOREACH (hook, &app->host->hooks, link) {
        if (hook->app == app && hook->kind == HOOK_COMMIT && strcmp(hook->name, name) == 0) {
            return true;
        }
    }
    return false;
}

/* Returns the oldest position that the new version has no hook for, or UINT64_MAX. Its hook may now
 * have another name or another filter. */
static uint64_t find_oldest_orphan(const struct app *app)
{
    uint64_t index = UINT64_MAX;
    struct position *p;
    TAILQ_FOREACH (p, &app->host->positions.list, link) {
        if (is_unnamed_of(p, app)) {
            const struct peers peers = count_peers(app, &p->filter);
            if (peers.hooks < peers.positions) {
                index = min_u64(index, p->next_index);
                /* The remaining hooks move positions that may not have been theirs. A rollback then
                 * needs the oldest index from a position that has stayed idle. */
                if (peers.hooks > 0) {
                    p->is_uncertain = true;
                    p->next_index = peers.oldest_index;
                }
            }
        } else if (strcmp(p->app, app->name) == 0 && !has_named_hook(app, p->name)) {
            index = min_u64(index, p->next_index);
        }
    }
    return index;
}

/* Returns the index at which a hook must start because its predecessor is uncertain, or UINT64_MAX. */
static uint64_t guess_start(const struct hook *hook, uint64_t orphan_index)
{
    if (!hook->unnamed) {
        return find_position(hook) == NULL ? orphan_index : UINT64_MAX;
    }
    const struct peers peers = count_peers(hook->app, &hook->filter);
    if (peers.hooks > peers.positions) {
        return min_u64(peers.oldest_index, orphan_index);
    }
    return peers.is_uncertain ? peers.oldest_index : UINT64_MAX;
}

/* Must run before any hook of this generation is attached, while all positions are still those of
 * the previous one. */
static void match_unnamed(struct app *app)
{
    /* A reload has waited for the main chunk. */
    const bool is_complete = app->main_ended || app->generation > 1;
    const uint64_t orphan_index = is_complete ? find_oldest_orphan(app) : UINT64_MAX;
    struct hook *hook;
    TAILQ_FOREACH (hook, &app->host->hooks, link) {
        if (hook->app == app && hook->ordinal != 0) {
            detect_move(hook);
        }
    }
    bool has_warned = false;
    TAILQ_FOREACH (hook, &app->host->hooks, link) {
        if (hook->app != app || !needs_position(hook) || hook->from_index != 0) {
            continue;
        }
        const uint64_t index = guess_start(hook, orphan_index);
        if (index == UINT64_MAX) {
            continue;
        }
        hook->from_index = index;
        feed_seek(hook, index);
        if (hook->unnamed) {
            has_warned = true;
            hook->unmatched_us = host_now_us(app->host);
            log_warn(app->host->options.log,
                     "cannot match an unnamed commit hook with its predecessor",
                     log_text("app", app->name), log_text("hook", hook->name),
                     log_u64("resumes_at", index));
        }
    }
    if (has_warned) {
        host_publish_lists(app->host); /* `apps deploy` asks for the problems next. */
    }
}

/* ---- attaching ------------------------------------------------------------------------------- */

static struct position *add_position(struct hook *hook)
{
    struct script_host *host = hook->app->host;
    struct position *p = NEW(struct position);
    text_copy(p->app, sizeof p->app, hook->app->name);
    if (hook->unnamed) {
        p->ordinal = hook->ordinal;
        p->filter = hook->filter;
    } else {
        text_copy(p->name, sizeof p->name, hook->name);
    }
    /* If the hook handled an entry before its position is on disk, a crash would make it a new hook
     * again, which would continue at the present and leave a hole. */
    p->awaits_save = host->manager != NULL;
    TAILQ_INSERT_TAIL(&host->positions.list, p, link);
    manager_notify(host);
    return p;
}

static void attach(struct hook *hook)
{
    if (!hook->app->has_matched_hooks) {
        hook->app->has_matched_hooks = true;
        match_unnamed(hook->app);
    }
    struct position *p = find_position(hook);
    if (p == NULL) {
        if (!feed_find_start(hook)) {
            return;
        }
        p = add_position(hook);
    } else if (p->hook != NULL) {
        return; /* The last call of this hook's predecessor is still running. */
    } else if (hook->from_index == 0) {
        feed_seek(hook, p->next_index);
    }
    hook->lost = p->lost;
    hook->position = p;
    p->hook = hook;
    p->text_hash = hook->text_hash;
    p->is_uncertain = false;
}

bool positions_attach(struct hook *hook)
{
    if (needs_position(hook) && !hook->app->host->positions.awaits_import) {
        attach(hook);
    }
    return !hook->is_durable || (hook->position != NULL && !hook->position->awaits_save);
}

static void update_from_hook(struct position *p)
{
    if (p->hook != NULL) {
        p->next_index = p->hook->cursor.next_index;
        p->lost = p->hook->lost;
    }
}

void positions_detach(struct hook *hook)
{
    struct position *p = hook->position;
    if (p != NULL) {
        update_from_hook(p);
        p->hook = NULL;
        hook->position = NULL;
    }
}

void positions_detach_app(const struct app *app)
{
    struct position *p;
    TAILQ_FOREACH (p, &app->host->positions.list, link) {
        if (p->hook != NULL && p->hook->app == app) {
            positions_detach(p->hook);
        }
    }
}

bool positions_await_save(const struct app *app)
{
    const struct position *p;
    TAILQ_FOREACH (p, &app->host->positions.list, link) {
        if (p->awaits_save && strcmp(p->app, app->name) == 0) {
            return true;
        }
    }
    return false;
}

void positions_forget(struct script_host *host, const char *app)
{
    const struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (needs_position(hook) && strcmp(hook->app->name, app) == 0) {
            return;
        }
    }
    for (struct position *p = TAILQ_FIRST(&host->positions.list), *next; p != NULL; p = next) {
        next = TAILQ_NEXT(p, link);
        if (p->hook == NULL && strcmp(p->app, app) == 0) {
            delete_position(&host->positions, p);
        }
    }
}

uint64_t positions_first_needed(const struct script_host *host)
{
    uint64_t index = host->positions.awaits_import ? 1 : UINT64_MAX;
    const struct position *p;
    TAILQ_FOREACH (p, &host->positions.list, link) {
        index = p->hook == NULL ? min_u64(index, p->next_index) : index;
        index = p->saved_index != 0 ? min_u64(index, p->saved_index) : index;
    }
    return index;
}

/* ---- the file -------------------------------------------------------------------------------- */

/* The format is the version, followed by [app, name, ordinal, machine, command, next_index,
 * lost.first, lost.last, is_uncertain, text_hash] for each position. */
void positions_export(struct script_host *host, struct buffer *out)
{
    if (!TAILQ_EMPTY(&host->positions.list)) {
        write_u64(out, FORMAT_VERSION);
    }
    struct position *p;
    TAILQ_FOREACH (p, &host->positions.list, link) {
        update_from_hook(p);
        p->exported_index = p->next_index;
        write_array(out, POSITION_FIELDS);
        write_text(out, p->app);
        write_text(out, p->name);
        write_u64(out, p->ordinal);
        write_text(out, p->filter.machine);
        write_text(out, p->filter.command);
        write_u64(out, p->next_index);
        write_u64(out, p->lost.first);
        write_u64(out, p->lost.last);
        write_bool(out, p->is_uncertain);
        write_u64(out, p->text_hash);
    }
}

void positions_on_saved(struct script_host *host, bool has_succeeded)
{
    struct position *p;
    TAILQ_FOREACH (p, &host->positions.list, link) {
        p->saved_index = has_succeeded ? p->exported_index : p->saved_index;
        /* A full disk is reported, but must not stop the hooks. */
        if (p->awaits_save && p->exported_index != 0) {
            p->awaits_save = false;
            if (p->hook != NULL) {
                hook_wake(p->hook);
            }
        }
    }
}

static struct position *read_position(struct reader *r)
{
    struct position *p = NEW(struct position);
    read_array_of(r, POSITION_FIELDS);
    read_text(r, p->app, sizeof p->app);
    read_text(r, p->name, sizeof p->name);
    p->ordinal = read_u32_max(r, UINT32_MAX);
    read_text(r, p->filter.machine, sizeof p->filter.machine);
    read_text(r, p->filter.command, sizeof p->filter.command);
    p->next_index = p->saved_index = p->exported_index = read_u64(r);
    p->lost.first = read_u64(r);
    p->lost.last = read_u64(r);
    p->is_uncertain = read_bool(r);
    p->text_hash = read_u64(r);
    if (p->next_index == 0) {
        reader_fail(r, ERR_INVALID);
    }
    return p;
}

enum err positions_import(struct script_host *host, struct bytes saved)
{
    struct reader r = reader_of(saved);
    if (saved.size > 0 && read_u64(&r) != FORMAT_VERSION) {
        reader_fail(&r, ERR_VERSION);
    }
    while (r.err == ERR_OK && reader_left(&r) > 0) {
        struct position *p = read_position(&r);
        TAILQ_INSERT_TAIL(&host->positions.list, p, link);
    }
    if (r.err != ERR_OK) {
        positions_close(&host->positions); /* No hook is attached before the import. */
        return r.err;
    }
    host->positions.awaits_import = false;
    feed_wake_hooks(host);
    return ERR_OK;
}
