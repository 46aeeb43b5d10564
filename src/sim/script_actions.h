/* The actions of scripts: the calls by which they affect, or depend on, anything outside their own
 * process. Tests aim faults at actions, and reports display them.
 *
 * An action passes up to three points. At each, the observer is called before the simulation
 * continues, so that it can inject a fault at that exact time:
 *
 *   before  The script has made the call, but the request has not left the process.
 *   effect  The server has received the request, the program has started, or the command has been
 *           applied. The script has not seen a reply.
 *   after   The script has received the reply or exit status, and has run until its next wait.
 *
 * Acquiring or releasing a lease takes no time, so such an action has only the last point.
 *
 * Nothing is recorded unless there is an observer or script_actions_record_all() was called.
 * Recording does not affect the simulation. Times are in global simulation time. */
#ifndef MK_SIM_SCRIPT_ACTIONS_H
#define MK_SIM_SCRIPT_ACTIONS_H

#include <stdbool.h>
#include <stdint.h>

#include "base/err.h"
#include "script/script.h"
#include "sim/mock_handler.h"
#include "sim/world.h"

enum script_action_kind {
    ACTION_HTTP,
    ACTION_SOCKET, /* connecting or sending; the reply is the next input from the server */
    ACTION_PROGRAM,
    ACTION_READ,
    ACTION_WRITE,
    ACTION_MESSAGE, /* mk.cluster.call or mk.cluster.send */
    ACTION_ACQUIRE,
    ACTION_RELEASE,
};
/* Returns the name that tests use, such as "http". */
const char *script_action_kind_name(enum script_action_kind kind);

enum script_action_loss {
    ACTION_LOSS_NONE,
    ACTION_LOSS_REQUEST,
    ACTION_LOSS_REPLY,
    ACTION_LOSS_RESET,   /* The connection is reset when the request has arrived. */
    ACTION_LOSS_PARTIAL, /* The connection is reset when half of the reply has arrived. */
    ACTION_LOSSES,
};
/* Returns the name that tests use, such as "reply". That of ACTION_LOSS_NONE is empty. */
const char *script_action_loss_name(enum script_action_loss loss);

enum { ACTION_CALL_MAX = 64, ACTION_SUBJECT_MAX = 160 };

/* Texts are only displayed. One that is too long ends with "...". */
struct script_action {
    uint32_t host;
    enum script_action_kind kind;
    /* The HTTP method, the program, the kv command or query, "MACHINE.NAME" for another state
     * machine, or the name of the kind. */
    char call[ACTION_CALL_MAX];
    /* The URL, the arguments, the key, the topic, or a lease such as "the lock deploy". */
    char subject[ACTION_SUBJECT_MAX];
    struct script_call_site site;
    uint64_t timeout_us; /* time after which a lost call fails; 0 if the call cannot be lost */
    uint64_t ttl_ms;     /* TTL that the command requests for a lease, or 0 */
    bool is_blocking;    /* a read that waits for a change */
    bool is_stream;      /* a call on a stream socket, which can be reset */
    enum script_action_loss loss;
    uint64_t called_us;
    uint64_t effect_us, returned_us; /* 0 until the point is reached */
    enum err err;                    /* the reply; valid after returned_us */
};

struct script_actions;
struct script_actions *script_actions_new(struct world *w);
/* Accepts NULL. */
void script_actions_free(struct script_actions *all);

/* Replaces the observer, which may be zeroed. It receives the action's number and {point, kind,
 * call, subject, app, at, callers, is_library, is_blocking, is_stream, timeout_ms, ttl_ms,
 * error}. */
void script_actions_observe(struct script_actions *all, const struct mock_handler *observer);
/* Records all further actions, with or without an observer. */
void script_actions_record_all(struct script_actions *all);
/* Actions are numbered from 1 in the order of their calls. */
uint64_t script_actions_count(const struct script_actions *all);
/* Returns an action, which is borrowed until the next action begins. */
const struct script_action *script_actions_at(const struct script_actions *all, uint64_t number);
/* Makes an action lose its request or reply, so that the script sees a timeout. Call this at the
 * point "before". Returns false if the action does not exist or cannot be lost. */
bool script_actions_lose(struct script_actions *all, uint64_t number, enum script_action_loss loss);

/* ---- for the ports of a simulated process ---------------------------------------------------- */

/* The script host that is making a call, and the index of its simulated host. */
struct script_action_origin {
    const struct script_host *scripts;
    uint32_t host;
};

struct script_socket_call {
    const char *call; /* "connect" or "send" */
    const char *address;
    struct bytes data;
    bool is_datagram;
    uint64_t timeout_us;
};

/* Each of these functions begins an action of the running task and returns its number. The result
 * is 0 if the action is not recorded. The functions further below accept 0 and ignore it. */
uint64_t script_actions_begin_http(struct script_actions *all, struct script_action_origin origin,
                                   const struct http_spec *spec);
uint64_t script_actions_begin_socket(struct script_actions *all, struct script_action_origin origin,
                                     const struct script_socket_call *what);
uint64_t script_actions_begin_program(struct script_actions *all,
                                      struct script_action_origin origin, const char *const *argv);
/* Ignores the requests that only inspect the local node. */
uint64_t script_actions_begin_request(struct script_actions *all,
                                      struct script_action_origin origin,
                                      const struct script_request *request);
void script_actions_add_lease(struct script_actions *all, struct script_action_origin origin,
                              const char *name, bool is_held);

enum script_action_loss script_actions_loss(const struct script_actions *all, uint64_t number);
void script_actions_on_effect(struct script_actions *all, uint64_t number);
/* Notes that the reply has been queued for the script. Only the first reply counts. */
void script_actions_on_reply(struct script_actions *all, uint64_t number, enum err err);
/* Completes the actions whose replies the host's scripts have now received. */
void script_actions_on_run(struct script_actions *all, uint32_t host);
/* Forgets the replies that the host's scripts will never receive. */
void script_actions_on_exit(struct script_actions *all, uint32_t host);

#endif
