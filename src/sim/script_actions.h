/* The actions (script/debug/action.h) of simulated scripts. Tests aim faults at actions, and reports
 * display them.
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
#include "script/debug/action.h"
#include "script/script.h"
#include "sim/mock_handler.h"
#include "sim/world.h"

/* Injectable faults of a call. lua/moonkeeper/test/fault_kinds.lua decides which calls each fault
 * applies to; the ports ignore other combinations. */
enum call_fault_kind {
    CALL_FAULT_NONE,
    CALL_FAULT_LOSE_REQUEST,
    CALL_FAULT_LOSE_REPLY,
    CALL_FAULT_RESET, /* The connection is reset when the request has arrived. */
    /* Half of the reply or output arrives. Then the connection is reset, or the program fails within
     * delay_us. */
    CALL_FAULT_PARTIAL,
    CALL_FAULT_REFUSE, /* Connecting fails after delay_us, or the program cannot start. */
    CALL_FAULT_ERROR,  /* The call has no effect, and ends with `status` after delay_us. */
    CALL_FAULT_SLOW, /* The reply takes at least delay_us, or the program runs that much longer. */
    CALL_FAULT_LATE, /* The request takes delay_us to arrive. */
    CALL_FAULT_KINDS,
};
/* Returns the name that tests use, such as "lose_reply", or "" for CALL_FAULT_NONE. */
const char *call_fault_name(enum call_fault_kind kind);

struct call_fault {
    enum call_fault_kind kind;
    uint64_t delay_us;
    int status; /* HTTP status or exit code */
};

struct script_action {
    uint32_t host;
    struct action what;
    struct script_call_site site;
    uint64_t timeout_us; /* time after which a lost call fails; 0 if the call cannot be lost */
    uint64_t ttl_ms;     /* TTL that the command requests for a lease, or 0 */
    bool is_stream;      /* a call on a stream socket, which can be reset */
    struct call_fault fault;
    uint64_t called_us;
    uint64_t effect_us, returned_us; /* 0 until the point is reached */
    enum err err;                    /* the reply; valid after returned_us */
    int status; /* HTTP status, exit code or negated signal number; otherwise 0 */
};

struct script_actions;
struct script_actions *script_actions_new(struct world *w);
/* Accepts NULL. */
void script_actions_free(struct script_actions *all);

/* Replaces the observer, which may be zeroed. It receives the action's number and, at its first
 * point, {point, kind, call, subject, mock, app, at, callers, entry, is_library, is_blocking,
 * is_stream, timeout_ms, ttl_ms}. `mock` is the name, URL prefix or address under which the test has defined the
 * dependency, or "mk.fs". The later points have only {point, error, status}. */
void script_actions_observe(struct script_actions *all, const struct mock_handler *observer);
/* Records all further actions, with or without an observer. */
void script_actions_record_all(struct script_actions *all);
/* Actions are numbered from 1 in the order of their calls. */
uint64_t script_actions_count(const struct script_actions *all);
/* Returns an action, which is borrowed until the next action begins. */
const struct script_action *script_actions_at(const struct script_actions *all, uint64_t number);
/* Applies a fault to an action at its point "before". Returns false if there is no such action. */
bool script_actions_set_fault(struct script_actions *all, uint64_t number, struct call_fault fault);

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
                                   const struct http_spec *spec, const char *mock_url);
uint64_t script_actions_begin_socket(struct script_actions *all, struct script_action_origin origin,
                                     const struct script_socket_call *what);
uint64_t script_actions_begin_program(struct script_actions *all,
                                      struct script_action_origin origin, const char *const *argv);
uint64_t script_actions_begin_file(struct script_actions *all, struct script_action_origin origin,
                                   const struct files_request *request);
/* Ignores the requests that only inspect the local node. */
uint64_t script_actions_begin_request(struct script_actions *all,
                                      struct script_action_origin origin,
                                      const struct script_request *request);
/* Records that a script has acquired or released a lease. */
void script_actions_add_lease(struct script_actions *all, struct script_action_origin origin,
                              const char *name, bool is_held);

/* Returns the fault to inject, whose kind is CALL_FAULT_NONE if the test has set none. */
struct call_fault script_actions_fault(const struct script_actions *all, uint64_t number);
/* Notes that the action has reached its point "effect", and calls the observer. */
void script_actions_on_effect(struct script_actions *all, uint64_t number);
void script_actions_set_status(struct script_actions *all, uint64_t number, int status);
/* Notes that the reply has been queued for the script. Only the first reply counts. */
void script_actions_on_reply(struct script_actions *all, uint64_t number, enum err err);
/* Completes the actions whose replies the host's scripts have now received. */
void script_actions_on_run(struct script_actions *all, uint32_t host);
/* Forgets the replies that the host's scripts will never receive. */
void script_actions_on_exit(struct script_actions *all, uint32_t host);

#endif
