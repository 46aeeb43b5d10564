/* Passes HTTP requests for script routes between the event loop and the script thread. */
#ifndef MK_DAEMON_ROUTES_H
#define MK_DAEMON_ROUTES_H

#include "daemon/access.h"
#include "net/http/server.h"
#include "os/loop.h"
#include "script/script.h"

struct daemon_routes;

struct daemon_routes *daemon_routes_new(struct loop *loop, struct script_host *host,
                                        struct daemon_access *access);
/* Fails the deferred responses with 503, and returns their number. */
size_t daemon_routes_end_waits(struct daemon_routes *d);
/* Fails pending requests with 503 and discards later script responses. Accepts NULL. */
void daemon_routes_free(struct daemon_routes *d);
/* Submits a request to the scripts. Takes ownership of the call. */
void daemon_routes_submit(struct daemon_routes *d, struct http_call *call,
                          const struct http_request *request, const struct user *user,
                          bool has_tls);

#endif
