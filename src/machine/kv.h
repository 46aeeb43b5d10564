/* C fast path for the built-in kv state machine: get, list, set, add, create, delete, transactions
 * and combined lease renewals.
 *
 * lua/moonkeeper/machines/kv.sm.lua is the reference implementation. The fast path handles only
 * simple successful cases. For anything else (unknown arguments, new deadlines, failed conditions),
 * it leaves the state unchanged and falls back to Lua, which defines all limits and error messages.
 * test_machine_kv checks that both produce identical results and states.
 *
 * The fast path is used only if machine_kv_is_builtin() recognizes the installed source. */
#ifndef MK_MACHINE_KV_H
#define MK_MACHINE_KV_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"

struct state;
struct subscriptions;

/* First version of kv.sm.lua in which "lease_keep" accepts "ids" without "ttls_ms". */
enum { MACHINE_KV_OPTIONAL_TTLS_VERSION = 4 };

/* Scratch buffers. Zero-initialize before use. */
struct machine_kv {
    struct buffer path; /* state key of a record; machine_kv_prefix() stays in place between uses */
    size_t prefix_bytes;          /* length of that prefix, or 0 before the first use */
    struct buffer record;         /* a record to store, or an unescaped key in a list query */
    struct buffer items;          /* encoded items of a list query */
    struct buffer list_key;       /* lower bound of a list query, and then the last key listed */
    struct buffer protected_path; /* key of st.protected, built on first use */
    struct buffer lease_path, lease_number;
};
void machine_kv_close(struct machine_kv *kv);

/* Returns true if source is identical to the built-in kv source of a supported release. The
 * result selects the fast path and the limit on transactions, so it must never change for a
 * released source, and the fast path must remain equivalent to each of them. */
bool machine_kv_is_builtin(struct bytes source);

/* Returns true if a command of this version of the built-in kv runs a bounded number of Lua
 * instructions, because it writes only one key. The result affects the command's cost. */
bool machine_kv_is_bounded(struct bytes command, uint64_t version);

/* Appends the state key prefix shared by all kv records. */
void machine_kv_prefix(struct buffer *out);
/* Appends a string component to a path. After machine_kv_prefix(), this yields the state key of the
 * record with that kv key. */
void machine_kv_add_key(struct bytes key, struct buffer *path);
/* Returns the state key of a kv record, which is valid until the next call. */
struct bytes machine_kv_record_path(struct machine_kv *kv, struct bytes key);
/* Extracts the kv key from a state key. The result points into state_key or scratch. */
struct bytes machine_kv_key(struct bytes state_key, size_t prefix_bytes, struct buffer *scratch);
/* Encodes a stored record in reply format: {value, version, created, changes, lease, ttl_ms}. */
void machine_kv_write_record(struct bytes record, struct buffer *out);
/* Encodes a key as a string, or as binary if it is not valid UTF-8. */
void machine_kv_write_key(struct bytes key, struct buffer *out);

/* Returns true if a lease is bound to this hexadecimal proof hash. */
bool machine_kv_has_bound_lease(struct state *state, const char *hash);

/* Decoded st.keys[key]; zeroed if the key does not exist. */
struct kv_record {
    struct bytes value;    /* MessagePack, borrowed from the stored record */
    struct bytes lifetime; /* MessagePack of the lease or the deadline, also borrowed */
    uint64_t version, created, changes;
    int64_t lease;   /* 0 if the key has none */
    uint64_t ttl_ms; /* 0 if the key has none */
};
/* Decodes a stored record in constant time. Returns false if it is malformed. */
bool machine_kv_read_record(struct bytes stored, struct kv_record *out);
/* Returns true if the key has a lease or a TTL. */
bool machine_kv_is_temporary(const struct kv_record *r);
/* Encodes an item of a listing: {key, value, version, created, changes, lease, ttl_ms}. */
void machine_kv_write_item(struct bytes key, const struct kv_record *r, bool keys_only,
                           struct buffer *out);
/* Returns the revision of the last "compact" command, or 0. */
uint64_t machine_kv_compacted(const struct state *state);

/* A command or query with MessagePack arguments. The functions below return false, leaving result
 * unchanged, if the call must run in Lua. */
struct machine_kv_call {
    struct state *state;
    const struct subscriptions *subscriptions;
    uint64_t index; /* entry index; last applied index for a query */
    struct bytes name;
    struct bytes args;
    uint64_t limit_bytes; /* state quota; a write that might exceed it is handled in Lua */
    /* Set only for commands. */
    uint64_t version; /* version of the installed state machine */
    int64_t cluster_time_ms;
    struct bytes user; /* empty if unrestricted */
};
/* What the caller of machine_kv_apply() must know to finish the command. */
struct machine_kv_effects {
    /* A subscription covers one of the changes, so they are left in an open transaction. */
    bool is_subscribed;
    bool uses_reserve; /* the command has requested the quota reserve */
};
bool machine_kv_apply(struct machine_kv *kv, const struct machine_kv_call *call,
                      struct buffer *result, struct machine_kv_effects *effects_out);
/* The part of machine_kv_apply() for "lease_keep" with only the "ids" of live leases. */
bool machine_kv_keep_leases(struct machine_kv *kv, const struct machine_kv_call *call,
                            struct buffer *result);
bool machine_kv_query(struct machine_kv *kv, const struct machine_kv_call *call,
                      struct buffer *result);
/* The part of machine_kv_query() for "list". */
bool machine_kv_list(struct machine_kv *kv, const struct machine_kv_call *call,
                     struct buffer *result);

#endif
