/* Inside the RPC server: what rpc_server.c (the listener, the rounds, the calls) and
 * rpc_connection.c (bytes in, bytes out) know of each other.
 *
 * Lifetime. A connection is freed when it is closed, none of its calls is open and none of its
 * functions is under way (busy); the server, when it is closed and its last connection is freed. */
#ifndef MK_NET_RPC_SERVER_INTERNAL_H
#define MK_NET_RPC_SERVER_INTERNAL_H

#include <sys/queue.h>

#include <event2/event.h>

#include "base/log_limit.h"
#include "net/listener.h"
#include "net/rpc_server.h"
#include "net/stream.h"
#include "wire/rpc.h"

enum { RPC_SCRATCH_BYTES = 32 * 1024 };

struct rpc_connection;

/* Each class of clients has its own intake queue and time slice, so none can starve another. */
enum rpc_class { RPC_CLASS_EXEMPT, RPC_CLASS_USER, RPC_CLASS_UNAUTHENTICATED, RPC_CLASSES };
TAILQ_HEAD(rpc_queue, rpc_connection);

struct rpc_call {
    LIST_ENTRY(rpc_call) entry;
    struct rpc_connection *connection;
    uint32_t msgid;
    bool is_notification;
    void (*on_disconnect)(void *ctx, struct rpc_call *call);
    void *ctx;
};

struct rpc_connection {
    TAILQ_ENTRY(rpc_connection) entry;
    TAILQ_ENTRY(rpc_connection) ready_entry;
    TAILQ_ENTRY(rpc_connection) dirty_entry;
    struct rpc_server *server;
    struct socket_address from;
    char *client; /* text of from, made when asked for */

    struct stream stream;
    bool login_checked;            /* A login signature was checked, successfully or not. */
    bool knows_owner, is_of_owner; /* whose process the client is, once it was asked for */
    bool has_mark;
    uint8_t mark[RPC_MARK_BYTES];
    share_id user;
    enum rpc_class class;
    struct share_claim slot;    /* in server->slots */
    uint64_t login_deadline_us; /* applies while the client is unauthenticated */
    struct rpc_queue *ready;    /* intake queue that holds this connection, or NULL */
    bool closing; /* the client has sent EOF, possibly after requests that are still unread */
    bool closed;
    bool ended;   /* the client says no more, and may wait for answers */
    bool dirty;   /* on server->dirty: has output for the end of this round */
    bool blocked; /* waits for the descriptor to take more */
    bool paused;  /* not read: too many calls open, or too much output waiting */
    bool deaf;    /* a request was refused unread: what else comes is passed over */
    bool backlog; /* in may hold whole messages, left over by a pause */
    uint32_t busy;

    struct event *readable;
    struct event *writable;
    struct rpc_scan scan;
    struct buffer in;  /* an incomplete message */
    size_t held;       /* what server->held holds of this connection */
    uint64_t begun_us; /* when in began to hold something, or the client came */
    struct buffer out;
    size_t out_sent; /* bytes of out that are written */
    size_t counted;  /* what server->unsent holds of this connection */
    bool refused;    /* rpc_call_takes_answer() was false */
    LIST_HEAD(, rpc_call) calls;
    uint32_t in_flight;
    uint64_t active_us; /* last time that bytes moved */
};

struct rpc_server {
    struct loop *loop;
    struct clock_port clock;
    struct rpc_server_options options;
    struct rpc_server_callbacks callbacks;
    const struct log *log;
    struct listener *listener;
    struct address address;
    struct loop_timer *tick;
    bool closed;
    bool draining;
    TAILQ_HEAD(, rpc_connection) connections;
    struct rpc_queue ready[RPC_CLASSES];
    uint64_t intake_end_us;  /* end of the current time slice */
    struct share_pool slots; /* connections per user */
    uint64_t users_version;  /* authenticator version at the last tick */
    TAILQ_HEAD(, rpc_connection) dirty;
    uint32_t connections_count; /* open */
    uint32_t in_flight;
    uint64_t unsent; /* bytes of replies, of all connections */
    bool crowded;    /* somebody was kept waiting for that sum to fall */
    bool full;       /* everybody was: who reads nothing has to go */
    uint64_t held;   /* bytes of incomplete messages, of all connections */
    uint64_t refused_total;
    uint64_t requests_total;
    LIST_HEAD(, rpc_call) spare; /* calls to be used again */
    uint32_t spare_count;
    struct log_limit complaints;
    uint8_t scratch[RPC_SCRATCH_BYTES];
};

/* ---- rpc_server.c ---- */

/* This connection holds as much of an incomplete message as it does now. May close others. */
void rpc_server_hold(struct rpc_connection *c);

/* ---- rpc_connection.c ---- */

void rpc_connection_new(struct rpc_server *s, int fd, const struct socket_address *from);
/* Read once and hand on what is whole. */
void rpc_connection_intake(struct rpc_connection *c);
void rpc_connection_flush(struct rpc_connection *c);
/* There is output: flush at the end of the round. */
void rpc_connection_mark_dirty(struct rpc_connection *c);
/* May more answers wait for it, and so: may more of its requests be handed on? */
bool rpc_connection_has_room(struct rpc_connection *c);
/* Read it again if it was paused and there is room. */
void rpc_connection_resume(struct rpc_connection *c);
void rpc_connection_close(struct rpc_connection *c);
/* Notifies the open calls that the client has sent EOF. May free the connection. */
void rpc_connection_report_eof(struct rpc_connection *c);
/* Is its TLS not up yet? */
bool rpc_connection_is_greeting(const struct rpc_connection *c);
/* Close it if its client says no more and has all its answers; and free it if it is unused. */
void rpc_connection_close_if_served(struct rpc_connection *c);
void rpc_connection_free_if_unused(struct rpc_connection *c);
static inline size_t rpc_connection_unsent(const struct rpc_connection *c)
{
    return c->out.size - c->out_sent;
}

/* ---- rpc_server.c ---- */

void rpc_server_dispatch(struct rpc_connection *c, const struct rpc_message *m);
void rpc_server_free_if_unused(struct rpc_server *s);
/* The unsent bytes of c have changed. */
void rpc_server_count(struct rpc_connection *c);
/* Returns true if the server buffers too much output to accept more for this connection. */
bool rpc_server_is_full(const struct rpc_connection *c);
/* Determines the connection's user and class. Requires an authenticator. */
void rpc_server_identify(struct rpc_connection *c);

#endif
