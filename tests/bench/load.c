/* Scriptable front end to the load generator of `moonkeeper bench`.
 *
 *     bench_load [--endpoint ADDR] [--connections N] [--depth N] [--seconds S] [--value-bytes N]
 *
 * Prints throughput, errors and latency percentiles in microseconds as one JSON line. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "cli/dev/load.h"

static const char *get_option(int argc, char **argv, const char *flag, const char *fallback)
{
    for (int i = 1; i + 1 < argc; i++) {
        if (strcmp(argv[i], flag) == 0) {
            return argv[i + 1];
        }
    }
    return fallback;
}

static uint32_t get_number(int argc, char **argv, const char *flag, const char *fallback)
{
    return (uint32_t)strtoul(get_option(argc, argv, flag, fallback), NULL, 10);
}

int main(int argc, char **argv)
{
    const struct load_options options = {
        .endpoints = get_option(argc, argv, "--endpoint", "127.0.0.1:7117"),
        .prefix = "bench/",
        .connections = get_number(argc, argv, "--connections", "16"),
        .depth = get_number(argc, argv, "--depth", "64"),
        .duration_us = (uint64_t)(strtod(get_option(argc, argv, "--seconds", "5"), NULL) * 1e6),
        .value_bytes = get_number(argc, argv, "--value-bytes", "256"),
        .keys = get_number(argc, argv, "--keys", "10000"),
        .requests = get_number(argc, argv, "--requests", "0"),
        .lease_reads = strcmp(get_option(argc, argv, "--read", "no"), "lease") == 0,
    };
    struct load_result r;
    struct errmsg errmsg = {""};
    if (load_run(&options, &r, &errmsg) != ERR_OK) {
        fprintf(stderr, "bench_load: %s\n", errmsg.text);
        return 1;
    }
    printf("{\"ops_per_s\":%.0f,\"ops\":%llu,\"errors\":%llu,\"first_error\":\"%s\","
           "\"mean_us\":%.0f,\"p50_us\":%u,\"p90_us\":%u,\"p99_us\":%u,\"max_us\":%u}\n",
           (double)r.done / r.seconds, (unsigned long long)r.done, (unsigned long long)r.errors,
           r.first_error, r.mean_us, r.p50_us, r.p90_us, r.p99_us, r.max_us);
    return r.done > 0 ? 0 : 1;
}
