/* The server side of the dashboard, shared by the node's HTTP API and `moonkeeper ui`. The files in
 * dashboard/ run in the browser and obtain all data from DASHBOARD_API_PATH. */
#ifndef MK_DAEMON_DASHBOARD_H
#define MK_DAEMON_DASHBOARD_H

#include "base/bytes.h"
#include "net/http/server.h"

#define DASHBOARD_PREFIX   "/dashboard/"
#define DASHBOARD_API_PATH DASHBOARD_PREFIX "api"

/* Responds with the embedded file for "/" or DASHBOARD_PREFIX "FILE", or with 404. */
void dashboard_send_file(struct http_call *call, const char *path);

/* Parses a request for DASHBOARD_API_PATH?method=NAME&params=JSON. Returns the RPC method and
 * appends its encoded parameters to params. The caller must execute it with the user's permissions.
 * If the request is malformed or is not one of the reads that the dashboard needs, sends an error
 * response and returns NULL. */
const char *dashboard_parse_read(struct http_call *call, const struct http_request *request,
                                 struct buffer *params);

/* Returns the HTTP status for a read that has failed. The page asks for records that often do not
 * exist, and browsers and proxies log each 404, so that error is sent with the status 200. */
int dashboard_status_for(enum err e);

/* Appends the result of a read as JSON. Strings in parameters and results use the encoding of
 * byte_escapes.h. May be called on any thread. Errors: see json_from_msgpack(). */
enum err dashboard_encode_result(struct bytes result, struct buffer *json, struct errmsg *errmsg);

#endif
