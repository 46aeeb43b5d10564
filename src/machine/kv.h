/* The common commands of the shipped kv in C: get, list, set, create, delete, and transactions.
 *
 * lua/moonkeeper/machines/kv.sm.lua says what is right. Here is only what plainly succeeds: for
 * anything else (another argument, a lease, a condition that does not hold) the answer is "not
 * taken", the state is as it was, and Lua does it. So limits and error texts are there alone, and
 * test_machine_kv holds the two together: equal results and states after millions of commands.
 *
 * It stands in for exactly the source that this program was built with. An older or newer kv runs
 * in Lua. */
#ifndef MK_MACHINE_KV_H
#define MK_MACHINE_KV_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"

struct state;

/* To work in. Zeroed it is ready. */
struct machine_kv {
    struct buffer path; /* begins with table_bytes that never change */
    size_t table_bytes;
    struct buffer record;
    struct buffer items, from;    /* of a list */
    struct buffer protected_path; /* key of st.protected, built on first use */
};
void machine_kv_close(struct machine_kv *kv);

/* Is it the source of the shipped kv? */
bool machine_kv_is(struct bytes source);

/* What its records look like in the state, for who follows them. The bytes that the keys of all of
 * them begin with there; */
void machine_kv_prefix(struct buffer *out);
/* the key of kv that such a key of the state stands for, borrowed from it or from scratch; */
struct bytes machine_kv_key(struct bytes state_key, size_t prefix_bytes, struct buffer *scratch);
/* and a record as answers have it: {value, version, created, changes, lease}. */
void machine_kv_write_record(struct bytes record, struct buffer *out);
void machine_kv_write_key(struct bytes key, struct buffer *out);

/* A command or query, its arguments as MessagePack. False: not taken, result is as before. */
struct machine_kv_call {
    struct state *state;
    uint64_t index; /* of the entry; for a query, of the last one applied */
    struct bytes name;
    struct bytes args;
    uint64_t limit_bytes; /* state quota; a write that might exceed it is left to Lua */
};
bool machine_kv_apply(struct machine_kv *kv, const struct machine_kv_call *call,
                      struct buffer *result);
bool machine_kv_query(struct machine_kv *kv, const struct machine_kv_call *call,
                      struct buffer *result);

#endif
