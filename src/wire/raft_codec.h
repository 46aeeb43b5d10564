/* Wire encoding of Raft messages. Each message is a MessagePack array that starts with its type;
 * README.md lists the fields. Entry bodies use the same format as in the log. */
#ifndef MK_WIRE_RAFT_CODEC_H
#define MK_WIRE_RAFT_CODEC_H

#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "raft/raft.h"
#include "wire/membership.h"

enum {
    RAFT_WIRE_TYPE_BASE = 16,      /* Added to enum raft_message_type on the wire. */
    RAFT_WIRE_ENTRIES_MAX = 65536, /* per message */
};

/* An entry to send. body is an encoded struct entry. */
struct wire_entry {
    raft_term term;
    struct bytes body;
};

/* Appends the encoding of m to out. For an append, entries holds m->append.count entries and
 * m->append.entries is ignored. For install_snapshot, chunk holds the data. Otherwise they are NULL
 * and empty. */
void raft_message_encode(const struct raft_message *m, const struct wire_entry *entries,
                         struct bytes chunk, struct buffer *out);
/* Returns an upper bound on the encoded size, excluding entry bodies and chunk data. */
size_t raft_message_overhead_bytes(const struct raft_message *m);

/* Decoded message. Initialize it to zero and reuse it to avoid reallocating the arrays. */
struct raft_decoded {
    struct raft_message message; /* append.entries points to metas */
    struct slice frame;          /* Keeps the referenced memory alive. */
    struct bytes *bodies;        /* Views into frame; see raft_decoded_body(). */
    struct raft_entry *metas;
    uint32_t entries_capacity;
    struct raft_members *configs; /* for each config entry of the append, in order */
    uint32_t configs_count;
    uint32_t configs_capacity;
    struct bytes chunk; /* install_snapshot: a view into frame */
};

/* Decodes a frame and holds a reference to it until the next decode or close. Entry bodies are
 * validated so that malformed entries cannot enter the log. On error, out is empty. Errors:
 * TRUNCATED, INVALID, TOO_LARGE, VERSION. */
enum err raft_message_decode(struct slice frame, struct raft_decoded *out);
/* Returns entry body i with a new reference to the frame. */
struct slice raft_decoded_body(const struct raft_decoded *d, uint32_t i);
/* Returns the snapshot chunk with a new reference to the frame. */
struct slice raft_decoded_chunk(const struct raft_decoded *d);
/* Accepts a zeroed object. */
void raft_decoded_close(struct raft_decoded *d);

/* Peer links carry both Raft messages and MessagePack-RPC. */
enum peer_frame { PEER_FRAME_UNKNOWN, PEER_FRAME_RAFT, PEER_FRAME_RPC };
enum peer_frame peer_frame_classify(struct bytes frame);
/* Returns the message type without decoding the frame, or RAFT_MESSAGE_COUNT if it is not a Raft
 * message. */
enum raft_message_type raft_frame_type(struct bytes frame);

#endif
