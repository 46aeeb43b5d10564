/* Mutual exclusion of the singleton described in safety.h, including its cleanup. */
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "sim/safety/internal.h"
#include "sim/sim_programs.h"
#include "wire/reader.h"

/* Cleanup is not guaranteed if the holder's host has crashed. */
static bool is_cleanup_outstanding(const struct safety *s)
{
    const struct singleton_model *m = &s->singleton;
    return m->needs_cleanup && sim_process_host_crashes(s->options.all[m->host]) == m->host_crashes;
}

/* Handles an action of the holder with this token. If the token differs from the last one, checks
 * that the previous holder has finished, and replaces the model with one for the new holder. */
static void track_holder(struct safety *s, uint32_t host, uint64_t token)
{
    struct singleton_model *m = &s->singleton;
    if (token == m->token) {
        return;
    }
    if (token < m->token || m->processes > 0) {
        safety_fail(s, host, "singletons are exclusive",
                    "the holders with tokens %" PRIu64 " and %" PRIu64 " overlap", m->token, token);
    } else if (is_cleanup_outstanding(s)) {
        safety_fail(s, host, "singleton cleanup precedes the next holder",
                    "token %" PRIu64 " is in use before the cleanup for token %" PRIu64, token,
                    m->token);
    }
    *m = (struct singleton_model){.token = token,
                                  .host = host,
                                  .host_crashes = sim_process_host_crashes(s->options.all[host])};
    s->stats.singleton_holders++;
}

static bool is_enabled(const struct safety *s)
{
    return s->options.leases && !s->failed;
}

void safety_singleton_on_event(struct safety *s, uint32_t host, struct bytes fields)
{
    /* The fields are {payload = token}. Skip the map's header and its only key. */
    struct reader r = reader_of(fields);
    read_map(&r);
    read_skip(&r);
    if (is_enabled(s)) {
        track_holder(s, host, read_u64(&r));
    }
}

void safety_singleton_on_program(void *ctx, const struct sim_run *run)
{
    struct safety *s = ctx;
    struct singleton_model *m = &s->singleton;
    const bool is_work = strcmp(run->name, SAFETY_SINGLETON_WORK) == 0;
    const bool is_cleanup = strcmp(run->name, SAFETY_SINGLETON_UNDO) == 0;
    if (!is_enabled(s) || !(is_work || is_cleanup)) {
        return;
    }
    track_holder(s, run->host, strtoull(run->arguments, NULL, 10));
    if (run->ended) {
        m->processes--;
        return;
    }
    m->processes++;
    if (m->processes > 1) {
        safety_fail(s, run->host, "singleton cleanup follows the holder's processes",
                    "%s started while another program with token %" PRIu64 " was running",
                    run->name, m->token);
    }
    /* Any attempt counts as the cleanup, even if it fails. If the next holder starts before a
     * retry, track_holder() still reports the overlap, because the retry has the older token. */
    m->needs_cleanup = is_work;
}
