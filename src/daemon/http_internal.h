/* What the HTTP routes of a node share: http.c and http_kv.c. */
#ifndef MK_DAEMON_HTTP_INTERNAL_H
#define MK_DAEMON_HTTP_INTERNAL_H

#include "daemon/converter.h"
#include "daemon/http.h"
#include "net/http_server.h"

/* A parameter's value; no request line is longer. */
enum { HTTP_VALUE_BYTES_MAX = 16 << 10 };

struct daemon_http {
    struct loop *loop;
    struct node *node;
    struct script_host *scripts;  /* NULL: none */
    struct daemon_routes *routes; /* theirs */
    struct posix_fs *fs;
    const struct log *log;
    const struct rpc_server *clients;
    struct daemon_events *events;
    struct daemon_changes *changes;
    struct converter *converter;
    struct http_server *server;
    const char *scheme; /* of the URLs of all nodes */
    char *names;        /* that it answers to */
    struct daemon_access *access;
    struct user user; /* who makes the request at hand */
};

/* ---- answers (http.c) ---- */

void daemon_http_text(struct http_call *call, int status, const char *text);
/* MessagePack, as JSON. */
void daemon_http_value(struct http_call *call, struct bytes value);
/* Implements node_caller.takes for a struct http_call. */
bool daemon_http_takes_answer(void *ctx);
/* Of a node_call; ctx: the struct http_call. */
void daemon_http_answer(void *ctx, const struct node_reply *reply);

/* ---- requests (http.c) ---- */

/* A parameter that is misspelt would be passed over, and what it asks for with it. known ends with
 * NULL. False: one was refused, and the call is answered. */
bool daemon_http_check_parameters(struct http_call *call, const struct http_request *request,
                                  const char *const *known);
/* A parameter that is a whole number; *value stays when it is not there. False: it is none, and the
 * call is answered. */
bool daemon_http_number(struct http_call *call, const struct http_request *request,
                        const char *name, uint64_t *value);
/* Has who makes the request this right? False: the call is answered. */
bool daemon_http_may(struct daemon_http *h, struct http_call *call, const char *right);
/* node_call_from(); closes params. */
void daemon_http_ask(struct daemon_http *h, struct http_call *call, const char *method,
                     struct buffer *params, node_reply_fn reply);

/* ---- http_kv.c ---- */

bool daemon_http_is_kv(const struct http_request *request);
/* /kv, /kv/KEY, /lease and /lease/ID. False: the path is none of these. */
bool daemon_http_kv(struct daemon_http *h, struct http_call *call,
                    const struct http_request *request);
/* POST /propose */
void daemon_http_propose(struct daemon_http *h, struct http_call *call,
                         const struct http_request *request);
/* POST /query */
void daemon_http_query(struct daemon_http *h, struct http_call *call,
                       const struct http_request *request);

#endif
