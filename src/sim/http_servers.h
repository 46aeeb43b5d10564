/* Mock HTTP servers defined by a scenario, with an authoritative record of the requests they
 * received. Times are in microseconds on the caller's clock. */
#ifndef MK_SIM_HTTP_SERVERS_H
#define MK_SIM_HTTP_SERVERS_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/rng.h"
#include "base/url.h"
#include "port/http.h"
#include "sim/mock_handler.h"
#include "sim/sim_net.h"
#include "wire/http_reply.h"

enum { HTTP_SERVER_STATUSES_MAX = 32 };

struct http_server_rule {
    /* URL prefix in url_text() form. The longest matching prefix wins. */
    const char *url;
    /* Status codes of successive responses. The last code repeats. */
    int statuses[HTTP_SERVER_STATUSES_MAX];
    uint32_t statuses_count;
    struct bytes body;
    struct bytes fields;         /* MessagePack header list; may be empty */
    struct sim_span latency;     /* response latency */
    double failure_rate;         /* failure probability; see enum http_outcome */
    bool down;                   /* refuses connections */
    uint32_t blocked_hosts;      /* bitmask of hosts that cannot connect */
    struct mock_handler handler; /* replaces statuses, body and fields */
};

/* Outcome of a request. All failure modes are equally likely. */
enum http_outcome {
    HTTP_REPLIED,
    HTTP_CONNECT_FAILED, /* connection refused */
    HTTP_LOST,           /* connection lost before the request arrives */
    HTTP_REPLY_LOST,     /* connection lost after the request arrives */
    HTTP_NO_RESPONSE,    /* request arrives, but the server never responds */
    HTTP_ERROR,          /* server responds with an error, without processing the request */
    HTTP_OUTCOME_COUNT
};

/* A callback that sends a response once the handler has produced it. */
struct http_waiter {
    void (*resume)(void *ctx, uint64_t key);
    void *ctx;
    uint64_t key;
};

/* A request that was received. */
struct http_received {
    uint32_t host;
    char *method, *url, *body; /* body_size excludes the NUL terminator */
    size_t body_size;
    struct slice fields; /* MessagePack header list */
    uint64_t at_us;
    int status;            /* response status, or 0 if none was sent */
    bool is_served;        /* the server processed the request, as opposed to failing */
    bool replied;          /* the response reached a waiting client */
    bool is_pending;       /* the handler has not returned yet */
    struct slice response; /* encoded result of the handler, or empty */
    struct http_waiter waiter;
};

struct http_servers;
struct http_servers *http_servers_new(void);
/* Accepts NULL. */
void http_servers_free(struct http_servers *all);

/* Copies a rule, replacing any rule for the same URL and restarting its status sequence. */
void http_servers_define(struct http_servers *all, const struct http_server_rule *rule);
/* Returns the rule matching url, or NULL. Valid until the next http_servers_define(). */
const struct http_server_rule *http_servers_find(const struct http_servers *all, const char *url);

/* Decides the outcome of a request from a host, according to the faults of the rule. */
enum http_outcome http_servers_pick_outcome(const struct http_server_rule *rule, uint32_t host,
                                            struct rng *rng);

struct http_incoming {
    uint32_t host;
    const char *method, *url;
    struct bytes fields, body;
    int error_status; /* the response for HTTP_ERROR; 0 for 503 */
};
/* Records a request and returns its number. If the server processes the request and has a handler,
 * calls the handler. Otherwise selects the response status, which is 0 if there is no response. */
uint64_t http_servers_receive(struct http_servers *all, const struct http_incoming *request,
                              enum http_outcome outcome, uint64_t now_us);
/* If the request's handler is still running, registers the waiter and returns true. */
bool http_servers_await(struct http_servers *all, uint64_t number, struct http_waiter waiter);
/* Supplies a handler's response. Returns false if the request is not waiting for one. */
bool http_servers_resolve(struct http_servers *all, uint64_t number,
                          const struct http_reply *response);
/* Records that the response has reached the client; see http_received.replied. */
void http_servers_mark_delivered(struct http_servers *all, uint64_t number);
/* Appends the encoded response to a recorded request. */
void http_servers_write_response(const struct http_servers *all, uint64_t number,
                                 struct buffer *out);
uint64_t http_servers_count(const struct http_servers *all);
const struct http_received *http_servers_received(const struct http_servers *all, uint64_t number);

#endif
