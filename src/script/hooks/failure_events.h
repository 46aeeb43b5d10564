/* Events that are emitted if a request fails for which no task waits. They belong to the host, so
 * they outlast the task and the app that have sent the request. */
#ifndef MK_SCRIPT_HOOKS_FAILURE_EVENTS_H
#define MK_SCRIPT_HOOKS_FAILURE_EVENTS_H

#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"

struct failure_event;
struct script_host;

/* Registers the event of a pending request from request_send(). `fields` is a MessagePack map. */
void failure_events_add(struct script_host *host, uint64_t request_id, const char *name,
                        struct bytes fields);
/* Emits or discards the event of a request, if it has one. */
void failure_events_on_reply(struct script_host *host, uint64_t request_id, enum err err);
void failure_events_close(struct script_host *host);

#endif
