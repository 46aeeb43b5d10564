/* Checks the runs of exclusive work: leader-only work, locks, singletons and attempts.
 *
 *   - A fenced write succeeds only if it was committed before the next run of each of its holders
 *     started, which makes it visible to all linearizable reads of those runs.
 *   - A run of leader-only work has a higher token than the previous one.
 *   - A holder of a lock with a limit starts only if the earlier holders leave room for it.
 *
 * An entry names its holders, unless the only one is a run of leader-only work. It then has the token
 * of the leadership, and is attributed to the newest run that proposed the same command under it. */
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "base/alloc.h"
#include "base/min.h"
#include "machine/kv.h"
#include "node/node_internal.h"
#include "sim/safety/internal.h"
#include "wire/fence.h"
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

/* Returns the position in runs of a holder, plus 1, or 0 if its start has not been seen. */
static uint64_t find_run(const struct fencing_model *m, struct fence_holder holder)
{
    const uint64_t *run =
        pair_map_get(&m->writers, (struct pair_key){.a = hash_of(holder.key), .b = holder.token});
    return run != NULL ? *run : 0;
}

static bool has_key(const struct safety *s, uint32_t host, struct bytes key)
{
    struct buffer path = {0};
    struct bytes record;
    machine_kv_prefix(&path);
    machine_kv_add_key(key, &path);
    const struct node *n = sim_process_node(s->options.all[host]);
    const bool exists = state_get(n->state, buffer_bytes(&path), &record);
    buffer_close(&path);
    return exists;
}

/* Ends the runs in a work's list that a new run replaces, and checks that the others leave room for
 * it. If either of two runs has a limit, the earlier one lasts as long as its key. The host's state is
 * at least as recent as the read that has admitted the new run. */
static void replace_runs(struct safety *s, uint32_t host, const struct script_run *run,
                         uint64_t *link)
{
    uint64_t remaining = 0, limit = run->limit;
    while (*link != 0) {
        struct run_model *other = &s->fencing.runs[*link - 1];
        const bool may_share = run->limit > 1 || other->limit > 1;
        if (other->token > run->token) {
            link = &other->older; /* Holders that share a lock can start in any order. */
        } else if (may_share && has_key(s, host, slice_bytes(other->key))) {
            remaining++;
            limit = min_u64(limit, other->limit);
            link = &other->older;
        } else {
            other->write_until = s->committed_count;
            *link = other->older;
        }
    }
    if (remaining >= limit) {
        safety_fail(s, host, "a lock has at most as many holders as its limit",
                    "%s started beside %" PRIu64 " earlier holders, and the limit is %" PRIu64,
                    run->key, remaining, limit);
    }
}

static void on_run_started(void *ctx, uint32_t host, const struct script_run *run)
{
    struct safety *s = ctx;
    struct fencing_model *m = &s->fencing;
    const struct bytes key = bytes_of_string(run->key);
    uint64_t tenure;
    const bool is_tenure = fence_tenure_parse(key, &tenure);
    uint64_t *latest = get_slot(&m->latest, hash_of(bytes_of_string(run->work)), is_tenure);
    if (*latest != 0) {
        const struct run_model *previous = &m->runs[*latest - 1];
        if (is_tenure && previous->token >= run->token && s->options.leader_work) {
            safety_fail(s, host, "each run has a higher token",
                        "%s started with token %" PRIu64 " after a run with token %" PRIu64,
                        run->work, run->token, previous->token);
        }
        if (previous->token >= run->token && min_u64(previous->limit, run->limit) == 1) {
            return; /* A node can learn late of a claim that has already been superseded. */
        }
    }
    replace_runs(s, host, run, latest);
    ARRAY_MAKE_ROOM(m->runs, m->count, m->capacity, 16);
    m->runs[m->count++] = (struct run_model){.token = run->token,
                                             .write_until = UINT64_MAX,
                                             .limit = run->limit,
                                             .key = slice_copy(key),
                                             .older = *latest};
    *latest = m->count;
    *get_slot(&m->writers, hash_of(key), run->token) = m->count;
}

/* Hashes the name of a command, which is array[at], and the arguments that follow it. */
static uint64_t hash_command(struct bytes array, uint32_t at)
{
    return safety_hash(hash_of(view_at(array, at)), hash_of(view_at(array, at + 1)));
}

static void on_run_request(void *ctx, uint64_t leader_token, const struct script_request *request)
{
    struct fencing_model *m = &((struct safety *)ctx)->fencing;
    if (strcmp(request->method, "propose") != 0) {
        return;
    }
    /* The parameters are [machine, command, args, options]. */
    const struct bytes params = slice_bytes(request->params);
    const struct bytes options = view_at(params, 3);
    char key[FENCE_TENURE_KEY_BYTES];
    const struct fence_holder holder = {
        .token = view_u64(options, "fence"),
        .key = bytes_of_string(view_text(options, "fence_key", key, sizeof key))};
    uint64_t tenure;
    if (fence_tenure_parse(holder.key, &tenure)) {
        const uint64_t run = find_run(m, holder);
        uint64_t *writer = get_slot(&m->writers, hash_command(params, 1), leader_token);
        *writer = max_u64(*writer, run);
    }
}

/* Checks a successful entry against one of its runs, which is a result of find_run(). */
static void check_write(struct safety *s, uint32_t host, raft_index index, uint64_t run)
{
    if (run == 0 || index <= s->fencing.runs[run - 1].write_until) {
        return;
    }
    const struct run_model *model = &s->fencing.runs[run - 1];
    safety_fail(s, host, "fenced writes precede the next run",
                "entry %" PRIu64 " with token %" PRIu64
                " succeeded, but the next run had started at commit index %" PRIu64,
                index, model->token, model->write_until);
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
    if (origin.fence != 0 && origin.fence_key.size == 0) {
        uint64_t *writer = get_slot(&m->writers, hash_command(command, 0), origin.fence);
        if (succeeded) {
            check_write(s, host, index, *writer);
        }
        *writer = 0; /* A client may send the same command later. */
    } else if (origin.fence != 0 && succeeded) {
        struct fence_holders holders = fence_holders_of(origin.fence, origin.fence_key);
        struct fence_holder holder;
        while (fence_holders_next(&holders, &holder)) {
            check_write(s, host, index, find_run(m, holder));
        }
    }
}

void safety_fencing_watch(struct sim_watch *watch)
{
    watch->run_started = on_run_started;
    watch->run_request = on_run_request;
}

void safety_fencing_close(struct fencing_model *m)
{
    for (size_t i = 0; i < m->count; i++) {
        slice_close(&m->runs[i].key);
    }
    free(m->runs);
    pair_map_close(&m->latest);
    pair_map_close(&m->writers);
}
