/* MessagePack-RPC server (wire/rpc.h) for clients.
 *
 * Requests may complete asynchronously and in any order. A call stays valid even if its connection
 * closes, and must be completed exactly once with rpc_reply() or rpc_fail(); for a notification
 * this only frees the call. Replies are batched into one write per connection per round. */
#ifndef MK_NET_RPC_SERVER_H
#define MK_NET_RPC_SERVER_H

#include <sys/types.h>

#include <stdbool.h>
#include <stdint.h>

#include "auth/budget.h"
#include "base/bytes.h"
#include "base/err.h"
#include "base/log.h"
#include "net/address.h"
#include "net/admission.h"
#include "net/authenticator.h"
#include "net/rpc/login.h"
#include "net/tls/tls.h"
#include "os/loop.h"

struct rpc_server;
struct rpc_call;

struct rpc_server_options {
    struct address listen; /* port 0: any */
    struct tls *tls;       /* required of all clients; NULL: no TLS */
    /* Borrowed. NULL: clients need not authenticate, and no per-user limits apply. */
    const struct authenticator *authenticator;
    /* Borrowed. Limits the buffers of all connections. NULL: only the limits below apply. */
    struct budget *budget;
    /* Borrowed. The budget for work before authentication; see admission_queue_new(). */
    struct admission *admission;
    /* Zero selects the default shown in brackets. */
    uint32_t frame_bytes_max;  /* [4 MiB] a larger request fails and closes the connection */
    uint32_t in_flight_max;    /* [4096] pending requests per connection before reading pauses */
    uint32_t output_bytes_max; /* [1 MiB] unsent bytes per connection before reading pauses */
    uint32_t request_ms;       /* [30000] time to receive a request, plus 1 s per 16 KiB */
    uint32_t connections_max;  /* [1024] further connections are rejected */
    const char *limit_name;    /* ["this socket"] what sets connections_max, for the refusal */
    uint32_t stall_timeout_ms; /* [30000] drop a client that makes no progress */
    uint32_t idle_timeout_ms;  /* [0: never] drop a client with no requests or output */
};

struct rpc_server_callbacks {
    void *ctx;
    /* method and params (an encoded array) are valid only during the callback. */
    void (*on_request)(void *ctx, struct rpc_call *call, struct bytes method, struct bytes params);
    /* Called when rpc_call_can_reply() may have become true again. May be NULL. */
    void (*on_drain)(void *ctx);
};

/* Errors: same as address_listen(). */
enum err rpc_server_open(struct loop *loop, const struct rpc_server_options *options,
                         const struct rpc_server_callbacks *callbacks, const struct log *log,
                         struct rpc_server **out, struct errmsg *errmsg);
/* Flushes without blocking and closes all connections. Completing an open call afterward sends
 * nothing. Accepts NULL. */
void rpc_server_close(struct rpc_server *s);
const struct address *rpc_server_address(const struct rpc_server *s);
/* Stops accepting connections and requests. Pending calls can still complete. */
void rpc_server_stop_accepting(struct rpc_server *s);
uint32_t rpc_server_connections(const struct rpc_server *s);
/* Returns the number of connections rejected at the connection limit. */
uint64_t rpc_server_rejected_total(const struct rpc_server *s);
uint64_t rpc_server_requests_total(const struct rpc_server *s);
/* Returns the number of requests awaiting a reply. */
uint32_t rpc_server_in_flight(const struct rpc_server *s);

/* Completes the call with a borrowed, encoded result (empty for nil). If the client is far behind
 * or its budget is exhausted, a large result is replaced by ERR_OUTCOME_UNKNOWN. */
void rpc_reply(struct rpc_call *call, struct bytes result);
/* Completes the call with an error. message defaults to err_message(e). leader (a client address)
 * and data (an encoded value) are optional. */
void rpc_fail(struct rpc_call *call, enum err e, const char *message, const char *leader,
              struct bytes data);

bool rpc_call_is_notification(const struct rpc_call *call);
/* Returns false if the reply should be deferred because of backpressure. */
bool rpc_call_can_reply(struct rpc_call *call);
/* Returns the account to which the connection is charged. */
struct budget_account *rpc_call_account(const struct rpc_call *call);
/* Returns true if the connection is open or half-closed. */
bool rpc_call_connected(const struct rpc_call *call);
/* Registers a callback that runs if the client closes or half-closes the connection before the
 * reply is sent. It can run more than once. The call must still be completed. */
void rpc_call_on_disconnect(struct rpc_call *call, void (*cb)(void *ctx, struct rpc_call *call),
                            void *ctx);
/* Sends a notification on the call's connection. Returns false if the connection is closed or its
 * output buffer is full. */
bool rpc_call_notify(struct rpc_call *call, struct bytes method, struct bytes params);
/* Returns true if the client is a local process running as root or as the node's user. */
bool rpc_call_is_from_owner(struct rpc_call *call);
/* Finds the account of a local client. Returns false for a remote or disconnected one. */
bool rpc_call_uid(const struct rpc_call *call, uid_t *out);
/* Verifies a login proof against the connection's TLS session. Returns false without TLS. Only one
 * signature is checked per connection, because each check occupies the event loop. */
bool rpc_call_verify_login(struct rpc_call *call, const struct login_proof *proof);
/* Copies the hash of the client's TLS key. Returns false if the client did not present a key. */
bool rpc_call_key(const struct rpc_call *call, uint8_t out[TLS_HASH_BYTES]);
/* Opaque identity that the application attaches to a connection. NULL until set. */
enum { RPC_IDENTITY_BYTES = 32 };
const uint8_t *rpc_call_identity(const struct rpc_call *call);
void rpc_call_set_identity(struct rpc_call *call, const uint8_t identity[RPC_IDENTITY_BYTES]);
/* Records whether the latest login has failed with BUSY. If so, a request that needs a login must
 * fail with BUSY and this message, because the client may have sent it without awaiting the reply. */
void rpc_call_set_login_postponed(struct rpc_call *call, bool is_postponed);
bool rpc_call_is_login_postponed(const struct rpc_call *call);
#define RPC_LOGIN_POSTPONED \
    "cannot accept the request: the login was not possible yet. Log in again."
/* Charges the connection to the user who has just logged in. Returns false and leaves the
 * connection unauthenticated if that user has too many connections. */
bool rpc_call_admit(struct rpc_call *call);
/* Returns true if the client has closed or half-closed the connection. */
bool rpc_call_is_closing(const struct rpc_call *call);
/* Returns the client's address, such as "127.0.0.1:53412". The connection owns the string. */
const char *rpc_call_client(const struct rpc_call *call);
/* Exempts a call from in_flight_max, because it may wait for a later request of its connection. The
 * caller must limit the number of such calls. Call it at most once, from on_request. */
void rpc_call_set_waiting(struct rpc_call *call);

#endif
