/* Checks that a fenced write succeeds only if it was committed before the next run of the same work
 * started, which makes it visible to all linearizable reads of that run.
 *
 * The entry of a lock or singleton names its holder. An entry does not name a run of leader-only
 * work, so it is attributed to the last run that proposed the same command with the same token. */
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "base/alloc.h"
#include "sim/safety/internal.h"
#include "wire/view.h"

static uint64_t hash_of(struct bytes data)
{
    return XXH3_64bits(data.data, data.size);
}

/* Returns the value of a key, which is inserted with the value 0 if it is new. */
static uint64_t *get_slot(struct pair_map *map, uint64_t a, uint64_t b)
{
    const struct pair_key key = {.a = a, .b = b};
    pair_map_put(map, key, 0);
    return pair_map_get(map, key);
}

static void on_run_started(void *ctx, const char *work, bool is_holder, uint64_t token)
{
    struct safety *s = ctx;
    struct fencing_model *m = &s->fencing;
    struct bytes name = bytes_of_string(work);
    const char *slash = strrchr(work, '/');
    /* For a holder, `work` is its key. The keys of all holders of a lock or singleton are in one
     * directory, which therefore names the work. */
    if (is_holder && slash != NULL) {
        name.size = (size_t)(slash - work);
    }
    uint64_t *latest = get_slot(&m->latest, hash_of(name), is_holder);
    if (*latest != 0) {
        struct run_model *previous = &m->runs[*latest - 1];
        if (previous->token > token) {
            return; /* A node can learn late of a claim that has already been superseded. */
        }
        previous->write_until = s->committed_count;
    }
    ARRAY_MAKE_ROOM(m->runs, m->count, m->capacity, 16);
    m->runs[m->count++] = (struct run_model){.token = token, .write_until = UINT64_MAX};
    *latest = m->count;
    if (is_holder) {
        *get_slot(&m->writers, hash_of(bytes_of_string(work)), token) = m->count;
    }
}

/* Hashes the name of a command, which is array[at], and the arguments that follow it. */
static uint64_t hash_command(struct bytes array, uint32_t at)
{
    return safety_hash(hash_of(view_at(array, at)), hash_of(view_at(array, at + 1)));
}

static void on_run_request(void *ctx, const char *work, const struct script_request *request)
{
    struct fencing_model *m = &((struct safety *)ctx)->fencing;
    if (strcmp(request->method, "propose") != 0) {
        return;
    }
    /* The parameters are [machine, command, args, options]. */
    const struct bytes params = slice_bytes(request->params);
    const uint64_t token = view_u64(view_at(params, 3), "fence");
    const uint64_t run = *get_slot(&m->latest, hash_of(bytes_of_string(work)), false);
    if (token != 0) {
        *get_slot(&m->writers, hash_command(params, 1), token) = run;
    }
}

void safety_fencing_applied(struct safety *s, uint32_t host, raft_index index,
                            const struct entry *entry, bool succeeded)
{
    struct fencing_model *m = &s->fencing;
    if (m->count == 0 || index <= m->checked || entry->kind != ENTRY_COMMAND) {
        return;
    }
    /* Every node applies the entry, but only the first one is checked. */
    m->checked = index;
    struct entry_origin origin;
    const struct bytes command = entry_command(entry->payload, &origin);
    if (origin.fence == 0) {
        return;
    }
    const bool is_holder = origin.fence_key.size > 0;
    const uint64_t writer = is_holder ? hash_of(origin.fence_key) : hash_command(command, 0);
    uint64_t *run = get_slot(&m->writers, writer, origin.fence);
    if (succeeded && *run != 0 && index > m->runs[*run - 1].write_until) {
        safety_fail(s, host, "fenced writes precede the next run",
                    "entry %" PRIu64 " with token %" PRIu64
                    " succeeded, but the next run had started at commit index %" PRIu64,
                    index, origin.fence, m->runs[*run - 1].write_until);
    }
    if (!is_holder) {
        *run = 0; /* A client may send the same command later. */
    }
}

void safety_fencing_watch(struct sim_watch *watch)
{
    watch->run_started = on_run_started;
    watch->run_request = on_run_request;
}

void safety_fencing_close(struct fencing_model *m)
{
    free(m->runs);
    pair_map_close(&m->latest);
    pair_map_close(&m->writers);
}
