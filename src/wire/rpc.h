/* MessagePack-RPC (https://github.com/msgpack-rpc/msgpack-rpc/blob/master/spec.md):
 *
 *     [0, msgid, method, params]    request
 *     [1, msgid, error, result]     response
 *     [2, method, params]           notification
 *
 * Messages follow each other on the stream without framing. msgid is a 32-bit number, params an
 * array. An error is a map; see struct rpc_error. */
#ifndef MK_WIRE_RPC_H
#define MK_WIRE_RPC_H

#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "wire/reader.h"

enum { RPC_METHOD_MAX = 128 };
/* Maximum number of values in a client's request, including nested values and map keys. The cost of
 * validating a request depends on the number of values rather than the size in bytes. */
enum { RPC_VALUES_MAX = 150000 };
/* Each array or map counts as this many values, because it becomes a Lua table. */
enum { RPC_CONTAINER_WEIGHT = 10 };
/* Error message for a request over the limit: a format string and its arguments. */
#define RPC_TOO_MANY_VALUES                                                                 \
    "cannot accept the request: it has more than %d values (an array or map counts as %d)", \
        RPC_VALUES_MAX, RPC_CONTAINER_WEIGHT

/* State of an incremental message scan. Initialize it to zero. */
struct rpc_scan {
    size_t position;    /* Bytes scanned. */
    uint64_t bytes_min; /* Lower bound of the message's size, which explains TOO_LARGE. */
    uint32_t depth;
    uint64_t values; /* weighted value count; remains valid when the message is complete */
    uint32_t remaining[READER_DEPTH_MAX]; /* Remaining values per nesting level. */
};

/* Finds the end of the first message in input. Call it repeatedly with the same start as more data
 * arrives; each byte is scanned once. On success, sets *size and resets s. Errors: TRUNCATED (more
 * data needed), INVALID (malformed, or deeper than max_depth, which must not exceed
 * READER_DEPTH_MAX), TOO_LARGE (actual or declared size over max_bytes). */
enum err rpc_scan(struct rpc_scan *s, struct bytes input, size_t max_bytes, uint32_t max_depth,
                  size_t *size);

enum rpc_type { RPC_REQUEST = 0, RPC_RESPONSE = 1, RPC_NOTIFY = 2 };

/* Views into the decoded bytes. */
struct rpc_message {
    enum rpc_type type;
    uint32_t msgid;
    struct bytes method; /* Method name (requests and notifications). */
    struct bytes params; /* Encoded array (requests and notifications). */
    struct bytes error;  /* Encoded value, or nil on success (responses). */
    struct bytes result; /* Encoded value (responses). */
};

/* Errors: TRUNCATED, INVALID, TOO_LARGE (the method's name). */
enum err rpc_decode(struct bytes message, struct rpc_message *out);
/* Gets the ID of a possibly incomplete request. Returns false if input does not start with a
 * request. */
bool rpc_peek_request_id(struct bytes input, uint32_t *msgid);
/* Returns true if the encoded value is nil or empty. */
bool rpc_is_nil(struct bytes value);

/* These append a message. params and result are already encoded; if empty, they default to [] and
 * nil. */
void rpc_write_request(struct buffer *out, uint32_t msgid, struct bytes method,
                       struct bytes params);
void rpc_write_notify(struct buffer *out, struct bytes method, struct bytes params);
void rpc_write_result(struct buffer *out, uint32_t msgid, struct bytes result);

/* Error response, encoded as {code, message, leader?, data?}. */
struct rpc_error {
    struct bytes code;    /* reason_code_of(): "not_leader" */
    struct bytes message; /* Human-readable description. */
    struct bytes leader;  /* Leader's client address, if known. */
    struct bytes data;    /* Optional encoded details. */
};
void rpc_write_error(struct buffer *out, uint32_t msgid, const struct rpc_error *error);
/* Decodes an error map, ignoring unknown keys, or a plain message string. Errors: TRUNCATED,
 * INVALID. */
enum err rpc_error_decode(struct bytes error, struct rpc_error *out);
/* Returns the code of an error: REJECTED for a state machine's own code, and INVALID for any other
 * unknown one. */
enum err rpc_error_code(const struct rpc_error *error);

#endif
