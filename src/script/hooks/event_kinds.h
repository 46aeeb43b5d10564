/* Built-in events. To add an event, add a row in event_kinds.c and the call that fires it. */
#ifndef MK_SCRIPT_HOOKS_EVENT_KINDS_H
#define MK_SCRIPT_HOOKS_EVENT_KINDS_H

/* State categories. The host retains the latest event in each category for hooks with `replay`. */
enum event_state {
    STATE_NONE = -1,
    STATE_LEADER, /* current leader */
    STATE_TERM,
    STATE_ROLE,
    STATE_ONLINE,  /* tracked per node */
    STATE_LEADING, /* local leadership; never coalesced */
    STATES_COUNT,
};

struct event_kind {
    const char *name;
    enum event_state state;
    /* Fields in addition to name, seq, time_ms and term, as "name: Lua type, ...". `./do reference`
     * generates their declarations. Types are omitted if the class is declared by hand. */
    const char *fields;
    const char *when; /* description for help and reference */
};

enum { EVENT_KINDS_MAX = 64 };
/* Terminated by an entry with a NULL name. */
extern const struct event_kind event_kinds[];

/* Returns the event's state category, or STATE_NONE for unknown events. */
enum event_state event_state_of(const char *name);

#endif
