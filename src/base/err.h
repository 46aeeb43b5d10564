/* Runtime error codes, each with a stable name and a human-readable message.
 *
 * Functions that can fail return enum err (ERR_OK is 0). Many also accept a struct errmsg, which
 * receives a description of the failure and a hint for fixing it. The errmsg argument may always be
 * NULL. */
#ifndef MK_BASE_ERR_H
#define MK_BASE_ERR_H

#include <stdbool.h>

/* The numbers are stored on disk, so add new codes at the end. */
/* clang-format off */
#define ERR_TABLE(X)                                                                               \
    X(OK, "ok", "success")                                                                         \
    X(NOT_LEADER, "not_leader", "this node is not the leader")                                     \
    X(OUTCOME_UNKNOWN, "outcome_unknown", "the command may or may not have been committed")        \
    X(TIMEOUT, "timeout", "timed out")                                              \
    X(CONFLICT, "conflict", "the expected version does not match")                                 \
    X(FENCED, "fenced", "a newer fencing token exists")                                            \
    X(NOT_FOUND, "not_found", "not found")                                                     \
    X(REJECTED, "rejected", "the state machine rejected the command")                              \
    X(BUSY, "busy", "too much work is queued; try again")                                          \
    X(TOO_LARGE, "too_large", "size limit exceeded")                                             \
    X(UNREACHABLE, "unreachable", "connection failed or was lost")                             \
    X(SHUTDOWN, "shutdown", "the node is shutting down")                                           \
    X(IO, "io", "I/O error")                                                          \
    X(INVALID, "invalid", "malformed or not allowed")                                              \
    X(CORRUPT, "corrupt", "stored data does not match its checksum")                               \
    X(EXISTS, "exists", "already exists")                                                          \
    X(NO_SPACE, "no_space", "the disk is full")                                                    \
    X(LOCKED, "locked", "in use by another process")                                               \
    X(WRONG_CLUSTER, "wrong_cluster", "belongs to another cluster")                                \
    X(WRONG_NODE, "wrong_node", "belongs to another node or to a node whose disk was replaced")    \
    X(VERSION, "version", "protocol or format version is not supported")                           \
    X(CANCELED, "canceled", "the operation was canceled")                                       \
    X(TRUNCATED, "truncated", "more bytes are needed")                                             \
    X(EXPIRED, "expired", "the revision, cursor or lease has expired")                                               \
    X(STUCK, "stuck", "this node cannot apply the log any further")                                \
    X(DENIED, "denied", "permission denied")                                                      \
    X(NO_CLUSTER, "no_cluster", "this node has not joined a cluster yet")                              \
    X(QUOTA_EXCEEDED, "quota_exceeded", "a quota is exhausted")                                    \
    X(MACHINE_ERROR, "machine_error", "the state machine had a runtime error or exceeded a limit")
/* clang-format on */

enum err {
#define X(name, text, message) ERR_##name,
    ERR_TABLE(X)
#undef X
        ERR_COUNT
};

/* Returns the error name, such as "not_leader". Names must remain stable because they appear on the
 * wire and in Lua's err.code. */
const char *err_name(enum err e);
/* Returns a short human-readable description. */
const char *err_message(enum err e);
/* Returns the error with the given name, or ERR_COUNT if the name is unknown. */
enum err err_from_name(const char *name);
/* Returns true if the operation can safely be retried. Running out of disk space, file descriptors
 * or memory is transient. Failed syncs, torn writes and corruption are fatal. */
bool err_is_transient(enum err e);
/* Converts an errno value to an error code. */
enum err err_from_errno(int number);

/* Human-readable error details. Always NUL-terminated; may be empty. */
struct errmsg {
    char text[512];
};

/* Formats a message, truncating if necessary, and returns e. errmsg may be NULL. */
enum err err_format(struct errmsg *errmsg, enum err e, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

#endif
