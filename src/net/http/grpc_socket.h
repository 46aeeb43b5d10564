/* Runs a gRPC session (grpc.h) on a bufferevent. Work is done in short steps, between which the
 * event loop can serve peers and other clients. */
#ifndef MK_NET_HTTP_GRPC_SOCKET_H
#define MK_NET_HTTP_GRPC_SOCKET_H

#include <event2/bufferevent.h>

#include "auth/share.h"
#include "net/admission.h"
#include "net/http/grpc.h"
#include "os/loop.h"

struct grpc_socket;

/* The sockets of a listener that have work to do. Their users take turns in the LOOP_INTAKE phase.
 * If steps were events of the loop instead, each would wait behind every other ready socket. */
struct grpc_steps;
struct grpc_steps *grpc_steps_new(struct loop *loop);
/* All sockets must have been freed. */
void grpc_steps_free(struct grpc_steps *steps);

struct grpc_socket_options {
    struct grpc_steps *steps;
    struct bufferevent *bev; /* borrowed; its callbacks and timeouts are replaced */
    const share_id *user;    /* borrowed; changes when the client authenticates */
    /* Borrowed; may be NULL. While the connection is an applicant, admission control schedules
     * its steps instead, and the owner must call grpc_socket_step() from on_step. */
    struct applicant *applicant;
    bool encrypted;
    /* on_output must call grpc_socket_schedule(). ctx is also passed to the callbacks below. */
    struct grpc_session_options session;
    /* Reports resource usage, including unsent frames, after each step. The callback returns false
     * to close the connection. */
    bool (*on_usage)(void *ctx, const struct grpc_usage *usage);
    /* Must free the socket. reason is NULL unless the client violated the protocol or a limit. */
    void (*on_end)(void *ctx, const char *reason);
};

/* Input that the bufferevent has already received is processed later, from the loop. */
struct grpc_socket *grpc_socket_new(const struct grpc_socket_options *options);
/* Cancels all calls. Accepts NULL. */
void grpc_socket_free(struct grpc_socket *s);
/* Schedules a step. */
void grpc_socket_schedule(struct grpc_socket *s);
/* Runs a step now. May free the socket, or any other socket of the listener. */
void grpc_socket_step(struct grpc_socket *s);

#endif
