/* Registration, replacement and removal of event hooks, and the earlier events that a new hook
 * receives. */
#ifndef MK_SCRIPT_HOOKS_EVENT_REGISTRATION_H
#define MK_SCRIPT_HOOKS_EVENT_REGISTRATION_H

#include "script/hooks/hook.h"

/* Initializes hook->events. The hook is on top of the stack. Stack: [-0, +0]. */
void event_hook_init(lua_State *L, struct hook *hook, const struct hook_spec *spec);
/* Discards the events of a hook that has been removed. Its last call may still be running. */
void event_hook_stop(struct hook *hook);
/* Moves the pending events of a replaced hook to its replacement. */
void event_hook_inherit_queue(struct hook *hook, struct hook *old);

/* Retains an event for event_hook_catch_up(). Skips custom events, except the events that apps
 * submit to the event history before the manager has started. */
void hooks_retain_recent(struct script_host *host, struct queued_event *queued);
/* Queues the events after after_seq, so that an app that waits while it loads or applies settings
 * does not miss them. Events older than a minute are skipped, and so are superseded ones, because
 * another hook may already have handled their successors. */
void event_hook_catch_up(struct hook *hook, uint64_t after_seq);
/* Queues an event that occurred before the hook was registered, unless the hook already has it. */
void event_hook_queue_missed(struct hook *hook, struct queued_event *queued);

#endif
