/* Closed-loop load generator for `bench` and tests/bench/load.c. A single thread pipelines
 * MessagePack-RPC requests over many connections. */
#ifndef MK_CLI_DEV_LOAD_H
#define MK_CLI_DEV_LOAD_H

#include <stdbool.h>
#include <stdint.h>

#include "base/err.h"

struct load_options {
    const char *endpoints; /* "host:port,...", assigned round-robin */
    const struct cli *cli; /* as for client_open() */
    uint32_t connections;
    uint32_t depth;       /* in-flight requests per connection */
    uint64_t duration_us; /* also limits a run with a number of requests */
    /* Number of replies that ends the run, with sequential keys. 0: no limit, and random keys. */
    uint64_t requests;
    uint32_t value_bytes;
    const char *prefix; /* of the keys */
    uint32_t keys;      /* number of distinct keys */
    bool lease_reads;   /* kv get with lease reads; otherwise kv set */
};

struct load_result {
    uint64_t done; /* successful requests */
    uint64_t errors;
    uint64_t unsettled; /* requests that may still take effect, because their outcome is unknown */
    char first_error[256];
    double seconds; /* actual duration of the run */
    /* Latencies of the successful requests. */
    double mean_us;
    uint32_t p50_us, p90_us, p99_us, max_us;
};

/* Generates load until the run is complete or interrupted, and then waits for the requests in
 * flight. A run that has had no reply lasts at least 5 s. Errors: INVALID; UNREACHABLE if a connection could not be established or was lost. */
enum err load_run(const struct load_options *options, struct load_result *out,
                  struct errmsg *errmsg);

#endif
