/* GET /changes: streams kv changes under a prefix as server-sent events.
 *
 * Each change is a JSON "data" line. "id" is the log index, which browsers send back as
 * Last-Event-ID to resume without gaps. An "id" without data only reports progress.
 *
 * A "compacted" event with data {"compacted":40} means that changes before index 40 are no longer
 * available. The stream continues from that index. */
#ifndef MK_DAEMON_CHANGES_H
#define MK_DAEMON_CHANGES_H

#include "daemon/access.h"
#include "net/http/server.h"
#include "node/node.h"

struct daemon_changes;

struct daemon_changes *daemon_changes_new(struct node *node, struct daemon_access *access);
/* Closes all streams and ignores later node replies. Accepts NULL. */
void daemon_changes_close(struct daemon_changes *d);
/* Starts a change stream. Takes ownership of the call. */
void daemon_changes_stream(struct daemon_changes *d, struct http_call *call,
                           const struct http_request *request);

#endif
