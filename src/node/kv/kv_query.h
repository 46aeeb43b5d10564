/* Arguments of a kv range read. Private to src/node. */
#ifndef MK_NODE_KV_KV_QUERY_H
#define MK_NODE_KV_KV_QUERY_H

#include "base/bytes.h"
#include "base/err.h"

enum kv_sort { KV_SORT_KEY, KV_SORT_CHANGES, KV_SORT_CREATED, KV_SORT_VERSION, KV_SORT_VALUE };

/* Omitted arguments are zero. Strings are borrowed from the encoded arguments. */
struct kv_query {
    struct bytes key, prefix, from, to; /* one key, a prefix, or [from, to) */
    struct bytes after;                 /* exclusive lower bound */
    uint64_t revision;                  /* log index to read at */
    uint64_t limit;                     /* applied after filtering and sorting */
    uint64_t min_version, max_version, min_created, max_created; /* inclusive filters */
    enum kv_sort sort;                                           /* ties are in key order */
    bool descending;
    bool keys_only;
    bool count;      /* Count all keys of the range, regardless of the filters and the limit. */
    bool count_only; /* Count, and return no records. */
    bool packed;     /* Return each page of records as one MessagePack string. */
    bool prepare;    /* Only check and measure the read; see kv_ranges.h. */
};

/* Decodes a MessagePack map of arguments. Errors: INVALID. */
enum err kv_query_parse(struct bytes args, struct kv_query *out, struct errmsg *errmsg);

#endif
