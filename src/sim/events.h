/* Ordered record of hook events (leader_elected, term_change, ...) from simulated nodes, whether or
 * not a script is subscribed. Each event is mixed into the trace hash.
 *
 * Only the latest EVENTS_KEPT_MAX events are retained. Event numbers are stable. */
#ifndef MK_SIM_EVENTS_H
#define MK_SIM_EVENTS_H

#include <stdint.h>

#include "base/bytes.h"
#include "raft/raft.h"
#include "sim/world.h"

struct events;

enum { EVENTS_KEPT_MAX = 1 << 16, EVENT_NAME_MAX = 32 };

struct sim_event {
    uint64_t time_us; /* global simulation time */
    uint32_t host;
    raft_term term;
    char name[EVENT_NAME_MAX];
    struct slice fields; /* MessagePack map */
};

struct events *events_new(struct world *w);
/* Accepts NULL. */
void events_free(struct events *e);

void events_record(struct events *e, uint32_t host, const char *name, raft_term term,
                   struct bytes fields);

/* Valid event numbers are [events_begin(), events_end()). */
uint64_t events_begin(const struct events *e);
uint64_t events_end(const struct events *e);
/* Borrowed until the next events_record(). */
const struct sim_event *events_at(const struct events *e, uint64_t number);

/* Formats an event without a newline, e.g. "leader_elected term 3 is_self false leader_id n2". */
void events_describe(const struct sim_event *event, struct buffer *out);

#endif
