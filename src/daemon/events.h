/* Streams node events as server-sent events, for clients such as `curl -N`.
 *
 * Every hook event except commits is sent under its own name with an ID. New clients first receive
 * the recent events, or those after Last-Event-ID. */
#ifndef MK_DAEMON_EVENTS_H
#define MK_DAEMON_EVENTS_H

#include "base/bytes.h"
#include "daemon/access.h"
#include "net/http/server.h"
#include "node/node.h"
#include "os/loop.h"

struct daemon_events;

/* access is used to recheck subscribers' permissions. */
struct daemon_events *daemon_events_new(struct loop *loop, struct daemon_access *access);
/* Closes all streams. Accepts NULL. */
void daemon_events_close(struct daemon_events *e);

/* Publishes an event. Arguments are as in node_observer.event. */
void daemon_events_publish(struct daemon_events *e, const char *name, raft_term term,
                           struct bytes fields);
/* Streams events until the client disconnects. Responds with 503 if there are too many streams. */
void daemon_events_stream(struct daemon_events *e, struct http_call *call, const struct user *user);

#endif
