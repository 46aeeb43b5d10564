/* Definitions shared by server.c and connection.c.
 *
 * A connection is freed once it is closed, has no pending calls and is not busy in a callback. The
 * server is freed once it is closed and has no connections. */
#ifndef MK_NET_RPC_SERVER_INTERNAL_H
#define MK_NET_RPC_SERVER_INTERNAL_H

#include <sys/queue.h>

#include <event2/event.h>

#include "base/log_limit.h"
#include "net/listener.h"
#include "net/rpc/server.h"
#include "net/stream.h"
#include "wire/rpc.h"

enum { RPC_SCRATCH_BYTES = 32 * 1024 };

struct rpc_connection;

/* Each class of clients has its own intake queue and time slice, so none can starve another. Exempt
 * clients are those without per-user limits (auth/share.h). Unauthenticated clients wait for the
 * steps of net/admission.h instead. */
enum rpc_class { RPC_CLASS_EXEMPT, RPC_CLASS_USER, RPC_CLASS_UNAUTHENTICATED };
enum { RPC_QUEUES = RPC_CLASS_UNAUTHENTICATED }; /* one for each class before that one */
TAILQ_HEAD(rpc_queue, rpc_connection);

struct rpc_call {
    LIST_ENTRY(rpc_call) entry;
    struct rpc_connection *connection;
    uint32_t msgid;
    bool is_notification;
    bool is_waiting; /* see rpc_call_set_waiting() */
    void (*on_disconnect)(void *ctx, struct rpc_call *call);
    void *ctx;
};

enum rpc_connection_state {
    RPC_CONNECTION_OPEN,
    RPC_CONNECTION_EOF_DETECTED, /* The client has sent EOF after requests that may be unread. */
    RPC_CONNECTION_EOF_READ,     /* All input has been read. Replies may still be sent. */
    RPC_CONNECTION_CLOSED,       /* The server has closed the socket. */
};

struct rpc_connection {
    TAILQ_ENTRY(rpc_connection) entry;
    TAILQ_ENTRY(rpc_connection) ready_entry;
    TAILQ_ENTRY(rpc_connection) dirty_entry;
    struct rpc_server *server;
    struct socket_address from;
    char *client; /* lazily formatted client address */

    enum rpc_connection_state state;
    struct stream stream;
    bool login_checked;           /* A login signature was checked, successfully or not. */
    bool owner_checked, is_owner; /* cached result of peer_is_owner() */
    bool is_login_postponed;      /* see rpc_call_set_login_postponed() */
    bool has_identity;
    uint8_t identity[RPC_IDENTITY_BYTES];
    share_id user;
    enum rpc_class class;
    struct applicant applicant; /* during the TLS handshake and while unauthenticated */
    struct share_claim slot;    /* in server->slots */
    struct budget_account *account;
    struct budget_charge buffers; /* memory of in and out */
    uint64_t login_deadline_us;   /* applies while the client is unauthenticated */
    struct rpc_queue *ready;      /* intake queue that holds this connection, or NULL */
    bool dirty;      /* on the server->dirty list; output is flushed at the end of this round */
    bool blocked;    /* waiting for the socket to become writable */
    bool paused;     /* reading suspended by backpressure */
    bool discarding; /* discarding input after a rejected request */
    bool backlog;    /* `in` may hold complete messages, left by a pause or a time slice */
    uint32_t busy;   /* depth of running functions that need the connection to stay allocated */

    struct event *readable;
    struct event *writable;
    struct rpc_scan scan;
    struct buffer in;  /* input that has been read, but not dispatched */
    uint64_t begun_us; /* start of the connection or current partial request */
    struct buffer out;
    size_t out_sent;  /* bytes of out already written */
    bool needs_drain; /* rpc_call_can_reply() returned false */
    LIST_HEAD(, rpc_call) calls;
    uint32_t in_flight;
    uint32_t waiting;   /* calls in flight that do not count toward in_flight_max */
    uint64_t active_us; /* time of the last I/O */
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
    bool draining; /* see rpc_server_stop_accepting() */
    TAILQ_HEAD(, rpc_connection) connections;
    struct rpc_queue ready[RPC_QUEUES];
    struct admission_queue *applicants;
    uint64_t intake_end_us;  /* end of the current time slice */
    struct share_pool slots; /* connections per user */
    uint64_t users_version;  /* authenticator version at the last tick */
    TAILQ_HEAD(, rpc_connection) dirty;
    uint32_t connections_count; /* open */
    uint32_t in_flight;
    bool is_over_budget; /* A connection has taken its account above the hard limit. */
    uint64_t rejected_total;
    uint64_t requests_total;
    LIST_HEAD(, rpc_call) spare; /* free list */
    uint32_t spare_count;
    struct log_limit warnings;
    uint8_t scratch[RPC_SCRATCH_BYTES]; /* read buffer shared by all connections */
};

/* ---- connection.c ---- */

void rpc_connection_new(struct rpc_server *s, int fd, const struct socket_address *from);
/* Enters or leaves admission control after the class or the state of TLS has changed. */
void rpc_connection_update_applicant(struct rpc_connection *c);
extern const struct admission_callbacks rpc_connection_admission_callbacks;
/* Reads once and dispatches complete messages. May free the connection. */
void rpc_connection_intake(struct rpc_connection *c);
/* Writes as much output as the socket accepts. May free the connection. */
void rpc_connection_flush(struct rpc_connection *c);
/* Charges for new output, and schedules a flush at the end of the round. */
void rpc_connection_mark_dirty(struct rpc_connection *c);
/* Returns true if the output limits allow more replies. */
bool rpc_connection_has_capacity(const struct rpc_connection *c);
/* Resumes reading if the limits allow it. */
void rpc_connection_resume(struct rpc_connection *c);
/* Closes the socket, notifies the open calls, and frees the connection if it is unused. */
void rpc_connection_close(struct rpc_connection *c);
/* Notifies the open calls that the client has sent EOF. May free the connection. */
void rpc_connection_report_eof(struct rpc_connection *c);
/* Returns true until the TLS handshake completes. */
bool rpc_connection_in_handshake(const struct rpc_connection *c);
/* Closes the connection after EOF once all replies are sent, and frees it if unused. */
void rpc_connection_close_if_done(struct rpc_connection *c);
void rpc_connection_free_if_unused(struct rpc_connection *c);
static inline bool rpc_connection_is_closed(const struct rpc_connection *c)
{
    return c->state == RPC_CONNECTION_CLOSED;
}
static inline size_t rpc_connection_unsent(const struct rpc_connection *c)
{
    return c->out.size - c->out_sent;
}

/* ---- server.c ---- */

/* Creates a call for a request or notification, and passes it to on_request(). */
void rpc_server_dispatch(struct rpc_connection *c, const struct rpc_message *m);
void rpc_server_free_if_unused(struct rpc_server *s);
/* Updates the connection's charge after its buffers or its user have changed. */
void rpc_server_charge(struct rpc_connection *c);
/* Determines the connection's user and class. Requires an authenticator. */
void rpc_server_identify(struct rpc_connection *c);

#endif
