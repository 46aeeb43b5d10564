/* Event hooks, each of which has a bounded queue of events. A hook for a state event belongs to a
 * group, whose hooks take turns and repeat the calls that do not succeed (states.h). Any other hook
 * is called once for each event.
 *
 * An active event hook (hook.h) is in the first of these states whose condition holds. Only a hook
 * in a group can be repeating or failed.
 *
 *   State      Condition              Next state
 *   repeating  is_repeating           one of the last three, when the call ends
 *   calling    hook->call is set      one of the last three, when the call ends
 *   queued     `queue` has an event   calling, when it is the hook's turn
 *   failed     `failed` has an event  repeating, after the backoff and the group's new events;
 *                                     idle, if the event is superseded; queued, if another arrives
 *   idle       otherwise              queued, when an event arrives
 */
#ifndef MK_SCRIPT_HOOKS_EVENT_HOOK_H
#define MK_SCRIPT_HOOKS_EVENT_HOOK_H

#include "script/hooks/event_kinds.h"
#include "script/hooks/event_queue.h"

struct hook;

struct event_hook {
    bool replay; /* the script has asked for the current state events */
    struct event_queue queue;
    struct event_queue replayed; /* the events that it receives only because it has started */
    uint64_t dropped;            /* number of events that did not fit or were skipped */

    enum event_group group;    /* if GROUP_NONE, the fields below are unused */
    struct event_queue failed; /* events whose calls did not succeed */
    bool is_repeating;         /* the running call is a repetition */
    uint64_t text_hash;        /* hash of a declared hook, to detect an edit */
};

/* Assigns a sequence number and queues the event for all matching hooks. Takes ownership. */
void hooks_deliver(struct script_host *host, struct script_event *event_take);
/* Creates and delivers an event that originates in the script host. */
void hooks_emit(struct script_host *host, const char *name, struct bytes fields);
bool hook_wants_event(const struct hook *hook, const struct script_event *event);
/* Adds an event to the hook's queue, or counts it as dropped. The caller wakes the hook. */
void event_hook_enqueue(struct hook *hook, struct queued_event *queued);

/* Starts a call if the hook has an event to handle and it is the hook's turn. */
void event_hook_dispatch(struct hook *hook);
/* Returns the number of queued events, plus one if a call is to be repeated. */
uint64_t event_hook_lag(const struct hook *hook);

#endif
