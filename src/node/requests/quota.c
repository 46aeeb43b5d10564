#include "node/requests/quota.h"

#include <inttypes.h>

#include "base/assert.h"
#include "base/min.h"
#include "node/node_internal.h"
#include "wire/map.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    WARNING_PERCENT = 80,
    SMALL_WRITE_BYTES = 256,
    /* The live state, the version held by a snapshot being saved, and one being installed. */
    STATE_COPIES = 3,
    /* Sessions, log cache, change history, request buffers and thread stacks. */
    BASE_MEMORY_BYTES = 256 << 20,
};

static const uint8_t record_key[] = {MACHINES_KEY_SYSTEM, 'q'};

void quota_load(struct node *n)
{
    struct machine_quota limits = {.limit_bytes = QUOTA_DEFAULT_BYTES,
                                   .reserve_limit_bytes =
                                       QUOTA_DEFAULT_BYTES + QUOTA_RESERVE_BYTES};
    struct bytes record;
    if (state_get(n->state, bytes_of(record_key, sizeof record_key), &record)) {
        struct reader r = reader_of(record);
        read_array_of(&r, 2);
        limits.limit_bytes = read_u64(&r);
        limits.reserve_limit_bytes = read_u64(&r);
    }
    n->quota = (struct quota){.limits = limits};
}

/* Returns 0 if the command is malformed. */
static uint64_t parse_limit(struct bytes payload)
{
    struct reader r = reader_of(payload);
    read_array_of(&r, 2);
    bool is_set = bytes_is(read_str(&r, SIZE_MAX), "set") && read_map(&r) == 1 &&
                  bytes_is(read_str_or_bin(&r, SIZE_MAX), "bytes");
    uint64_t limit_bytes = read_u64(&r);
    return is_set && reader_end(&r) == ERR_OK ? limit_bytes : 0;
}

enum err quota_apply(struct node *n, struct bytes payload, struct errmsg *errmsg)
{
    uint64_t limit_bytes = parse_limit(payload);
    if (limit_bytes < QUOTA_MIN_BYTES || limit_bytes > QUOTA_MAX_BYTES) {
        return err_format(
            errmsg, ERR_INVALID,
            "cannot set the quota: expected set {bytes} with a size from 64 KiB to 1 TiB");
    }
    /* The reserve must remain available when the quota is lowered below the current usage. */
    uint64_t used_bytes = state_charged_bytes(n->state);
    struct buffer record = {0};
    write_array(&record, 2);
    write_u64(&record, limit_bytes);
    write_u64(&record, max_u64(used_bytes, limit_bytes) + QUOTA_RESERVE_BYTES);
    enum err e =
        state_set(n->state, bytes_of(record_key, sizeof record_key), buffer_bytes(&record));
    ASSERT(e == ERR_OK);
    buffer_close(&record);
    quota_load(n);
    log_info(n->ports.log, "state quota changed", log_u64("limit_bytes", limit_bytes));
    write_map(&n->apply.result, 2);
    write_u64_field(&n->apply.result, "limit_bytes", limit_bytes);
    write_u64_field(&n->apply.result, "used_bytes", used_bytes);
    return ERR_OK;
}

/* ---- warnings ------------------------------------------------------------------------------- */

static bool is_nearly_full(const struct node *n)
{
    return state_charged_bytes(n->state) * 100 >= n->quota.limits.limit_bytes * WARNING_PERCENT;
}

/* Returns true if there is no room for a small write, or for the latest refused write. */
static bool is_exhausted(const struct node *n)
{
    const uint64_t needed_bytes = max_u64(machines_refused_bytes(n->machines), SMALL_WRITE_BYTES);
    return state_charged_bytes(n->state) + needed_bytes > n->quota.limits.limit_bytes;
}

static uint64_t required_memory_bytes(const struct node *n)
{
    return STATE_COPIES * (n->quota.limits.limit_bytes + QUOTA_RESERVE_BYTES) + BASE_MEMORY_BYTES;
}

static bool exceeds_memory(const struct node *n)
{
    return n->options.memory_bytes != 0 && required_memory_bytes(n) > n->options.memory_bytes;
}

void quota_check_health(struct node *n, struct problems *out)
{
    const double used = (double)state_charged_bytes(n->state) / (double)n->quota.limits.limit_bytes;
    /* A write that is refused although much of the quota is free is the mistake of one client. */
    if (is_nearly_full(n) && is_exhausted(n)) {
        struct problem *problem =
            problems_add(out, PROBLEM_QUOTA_LOW, "",
                         "the state uses %.0f%% of its quota, and writes are refused", 100 * used);
        problem->severity = SEVERITY_ERROR;
    } else {
        machines_forget_refusal(n->machines);
        if (is_nearly_full(n)) {
            problems_add(out, PROBLEM_QUOTA_LOW, "", "the state uses %.0f%% of its quota",
                         100 * used);
        }
    }
    if (exceeds_memory(n)) {
        problems_add(out, PROBLEM_MEMORY_LOW, "",
                     "the state quota requires up to %" PRIu64
                     " MiB of memory, but this node has %" PRIu64 " MiB",
                     required_memory_bytes(n) >> 20, n->options.memory_bytes >> 20);
    }
}

void quota_write_status(const struct node *n, struct buffer *out)
{
    struct open_map map = map_begin(out);
    write_u64_field(out, "limit_bytes", n->quota.limits.limit_bytes);
    write_u64_field(out, "reserve_limit_bytes", n->quota.limits.reserve_limit_bytes);
    write_u64_field(out, "used_bytes", state_charged_bytes(n->state));
    map_end(map);
}
