#include "sim/sim_client.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum { VALUE_MAX = 64, KEY_BYTES = 16, REGISTERS_MAX = 64, NAME_BYTES = 16 };
/* Probability that a new operation picks a random host instead of the previous one. */
#define HOST_CHANGE_CHANCE 0.2

/* A client's pending operation. The version of a register is the log index of its last set. */
struct operation {
    uint32_t number; /* ID in the history */
    uint32_t register_number;
    bool is_get;
    const char *read_mode; /* consistency of a get */
    char value[VALUE_MAX]; /* of a set */
    bool is_keyed;         /* a set that sends its idempotency key, and so may be retried */
    uint8_t idempotency_key[KEY_BYTES];
    uint64_t invoked_us;
    raft_index known_version; /* newest version observed before invocation */
    raft_index version;       /* version written or read; 0 if never set */
};

struct client {
    struct sim_clients *all;
    uint32_t number;
    bool busy;
    uint64_t attempt_id; /* identifies the current attempt and its timer; 0 between operations */
    uint32_t attempts_count;    /* of the current operation */
    uint32_t host;              /* most recently used host */
    uint64_t sequence;          /* makes each value unique, so that it identifies its log entry */
    struct operation operation; /* valid if busy */
};

/* Context of a reply callback. */
struct attempt {
    struct client *client;
    uint64_t id;
    uint32_t operation; /* operation.number */
};

struct sim_clients {
    struct world *world;
    struct safety *safety;
    struct sim_process *const *hosts;
    uint32_t hosts_count;
    struct sim_clients_options options;
    struct rng rng;
    bool running;
    struct client *clients;
    uint64_t last_attempt_id;
    raft_index newest[REGISTERS_MAX]; /* newest version seen by completed operations */
    struct history *history;
    struct buffer params;
    struct sim_clients_stats stats;
};

static void on_ready(void *ctx, uint64_t arg);
static void on_timeout(void *ctx, uint64_t attempt_id);
static void send_attempt(struct client *c);

/* ---- operations ------------------------------------------------------------------------------ */

static void register_name(const struct operation *o, char name[NAME_BYTES])
{
    snprintf(name, NAME_BYTES, "r%u", o->register_number);
}

static void record_invocation(struct client *c, struct operation *o)
{
    char name[NAME_BYTES];
    register_name(o, name);
    enum err e = history_invoke(c->all->history,
                                &(struct history_call){
                                    .client = c->number,
                                    .function = o->is_get ? HISTORY_READ : HISTORY_WRITE,
                                    .key = bytes_of_string(name),
                                    .value = bytes_of_string(o->value),
                                    .position = o->invoked_us,
                                },
                                &o->number);
    ASSERT(e == ERR_OK);
}

static const char *pick_read_mode(struct sim_clients *all, const struct operation *o)
{
    bool lease = o->is_get && rng_chance(&all->rng, all->options.lease_gets);
    if (all->options.local_gets > 0 && rng_chance(&all->rng, all->options.local_gets)) {
        return "local";
    }
    return lease ? "lease" : "linearizable";
}

static void begin_operation(struct client *c)
{
    struct sim_clients *all = c->all;
    struct operation *o = &c->operation;
    *o = (struct operation){.invoked_us = world_now_us(all->world)};
    o->register_number = (uint32_t)rng_range(&all->rng, 0, all->options.registers);
    o->is_get = rng_chance(&all->rng, all->options.gets);
    o->known_version = all->newest[o->register_number];
    c->busy = true;
    c->attempts_count = 0;
    c->sequence++;
    o->read_mode = pick_read_mode(all, o);
    o->is_keyed = !o->is_get && rng_chance(&all->rng, all->options.keyed);
    snprintf(o->value, sizeof o->value, "c%u.%llu.%0*u", c->number, (unsigned long long)c->sequence,
             (int)all->options.value_bytes, 0u);
    for (size_t i = 0; i < KEY_BYTES; i += sizeof(uint64_t)) {
        uint64_t word = rng_next(&all->rng);
        memcpy(o->idempotency_key + i, &word, sizeof word);
    }
    record_invocation(c, o);
    send_attempt(c);
}

/* Completes the operation. value is the result of a get. */
static void end_operation(struct client *c, enum history_outcome outcome, struct bytes value)
{
    struct sim_clients *all = c->all;
    const struct operation *o = &c->operation;
    enum err e = history_return(all->history, o->number, outcome, value, world_now_us(all->world));
    ASSERT(e == ERR_OK);
    c->busy = false;
    c->attempt_id = 0;
    if (outcome == HISTORY_UNKNOWN) {
        all->stats.unknown++;
    } else if (o->is_get) {
        all->stats.gets_done++;
    } else {
        all->stats.sets_done++;
    }
    world_after(all->world, sim_span_sample(all->options.pause, &all->rng), on_ready, c, 0);
}

/* ---- requests -------------------------------------------------------------------------------- */

static void write_arguments(struct buffer *out, const struct operation *o)
{
    char name[NAME_BYTES];
    register_name(o, name);
    write_map(out, o->is_get ? 1 : 2);
    write_text_field(out, "key", name);
    if (!o->is_get) {
        write_text_field(out, "value", o->value);
    }
}

static void write_options(struct buffer *out, const struct operation *o, uint64_t timeout_ms)
{
    if (o->is_get) {
        write_map(out, 2);
        write_text_field(out, "read", o->read_mode);
    } else if (o->is_keyed) {
        write_map(out, 2);
        write_text(out, "idempotency_key");
        write_bin(out, bytes_of(o->idempotency_key, sizeof o->idempotency_key));
    } else {
        write_map(out, 1);
    }
    write_u64_field(out, "timeout_ms", timeout_ms);
}

/* Encodes the request [machine, name, arguments, options] into all->params. */
static void encode_params(struct sim_clients *all, const struct operation *o)
{
    struct buffer *out = &all->params;
    buffer_clear(out);
    write_array(out, 4);
    write_text(out, "kv");
    write_text(out, o->is_get ? "get" : "set");
    write_arguments(out, o);
    /* The node's timeout is longer than any that the client picks for an attempt. */
    write_options(out, o, all->options.timeout.max_us / 1000 + 1);
}

/* Checks that a completed operation is ordered after the operations that completed before it
 * started, and records its version for later checks. A get may return the newest version that was
 * known at its start, but a set must create a newer one. */
static void check_and_record_version(struct client *c, const struct operation *o)
{
    struct sim_clients *all = c->all;
    if (all->options.skip_order_check) {
        return;
    }
    const bool is_in_order =
        o->is_get ? o->version >= o->known_version : o->version > o->known_version;
    if (!is_in_order) {
        safety_fail(all->safety, c->host, "linearizable",
                    "client %u %s register %u at entry %llu, but entry %llu was observed before "
                    "the operation started (at %.6f s)",
                    c->number, o->is_get ? "reads" : "sets", o->register_number,
                    (unsigned long long)o->version, (unsigned long long)o->known_version,
                    (double)o->invoked_us / 1e6);
    }
    if (o->version > all->newest[o->register_number]) {
        all->newest[o->register_number] = o->version;
    }
}

static void on_set_reply(struct client *c)
{
    struct operation *o = &c->operation;
    o->version = safety_command_index(c->all->safety, bytes_of_string(o->value));
    if (o->version == 0) {
        safety_fail(c->all->safety, c->host, "acknowledged means applied",
                    "client %u received an acknowledgment for %s, but no node has applied it",
                    c->number, o->value);
    }
    check_and_record_version(c, o);
    end_operation(c, HISTORY_OK, (struct bytes){0});
}

/* Extracts the value from {value =, version =}. data is NULL if the value is missing. */
static struct bytes extract_value(struct bytes result)
{
    struct bytes value = {0};
    struct reader r = reader_of(result);
    uint32_t fields = reader_peek(&r) == WIRE_MAP ? read_map(&r) : 0;
    for (uint32_t i = 0; i < fields; i++) {
        if (bytes_is(read_str(&r, result.size), "value")) {
            value = read_str_or_bin(&r, result.size);
        } else {
            read_skip(&r);
        }
    }
    return value;
}

static void on_get_reply(struct client *c, struct bytes result)
{
    struct operation *o = &c->operation;
    struct bytes value = extract_value(result);
    if (value.data != NULL) {
        o->version = safety_command_index(c->all->safety, value);
        if (o->version == 0) {
            safety_fail(c->all->safety, c->host, "linearizable",
                        "client %u reads %.*s, which no node has applied", c->number,
                        (int)value.size, (const char *)value.data);
        }
    }
    check_and_record_version(c, o);
    end_operation(c, HISTORY_OK, value);
}

static void on_reply(void *ctx, const struct node_reply *reply)
{
    struct attempt attempt = *(struct attempt *)ctx;
    free(ctx);
    struct client *c = attempt.client;
    struct sim_clients *all = c->all;
    if (!c->busy || attempt.operation != c->operation.number) {
        return;
    }
    /* Any attempt can complete the operation, but only the current one can cause a retry. */
    if (attempt.id != c->attempt_id && reply->err != ERR_OK) {
        return;
    }
    world_mix(all->world, attempt.id, (uint64_t)reply->err);
    if (reply->err == ERR_OK && c->operation.is_get) {
        on_get_reply(c, reply->result);
    } else if (reply->err == ERR_OK) {
        on_set_reply(c);
    } else {
        /* A failure is handled like a timeout, after a short delay. The new ID invalidates the timer
         * that is already running. */
        c->attempt_id = ++all->last_attempt_id;
        world_after(all->world, sim_span_sample(all->options.pause, &all->rng), on_timeout, c,
                    c->attempt_id);
    }
}

static void send_attempt(struct client *c)
{
    struct sim_clients *all = c->all;
    const struct operation *o = &c->operation;
    const bool is_retry = c->attempts_count > 0;
    if (is_retry || rng_chance(&all->rng, HOST_CHANGE_CHANCE)) {
        c->host = (uint32_t)rng_range(&all->rng, 0, all->hosts_count);
    }
    c->attempts_count++;
    c->attempt_id = ++all->last_attempt_id;
    all->stats.attempts++;
    encode_params(all, o);
    struct attempt *attempt = NEW(struct attempt);
    *attempt = (struct attempt){.client = c, .id = c->attempt_id, .operation = o->number};
    struct bytes method = bytes_of_string(o->is_get ? "query" : "propose");
    if (!sim_process_call(all->hosts[c->host], method, buffer_bytes(&all->params), on_reply,
                          attempt)) {
        free(attempt);
    }
    world_after(all->world, sim_span_sample(all->options.timeout, &all->rng), on_timeout, c,
                c->attempt_id);
}

static void on_timeout(void *ctx, uint64_t attempt_id)
{
    struct client *c = ctx;
    if (!c->busy || attempt_id != c->attempt_id) {
        return;
    }
    const struct operation *o = &c->operation;
    /* A set without an idempotency key is not retried, because it could be applied twice. */
    bool may_retry = (o->is_get || o->is_keyed) && c->attempts_count < c->all->options.attempts_max;
    if (may_retry) {
        send_attempt(c);
    } else {
        end_operation(c, HISTORY_UNKNOWN, (struct bytes){0});
    }
}

static void on_ready(void *ctx, uint64_t arg)
{
    struct client *c = ctx;
    (void)arg;
    if (c->all->running && !c->busy) {
        begin_operation(c);
    }
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

struct sim_clients *sim_clients_new(struct world *w, struct safety *safety,
                                    struct sim_process *const *hosts, uint32_t hosts_count,
                                    const struct sim_clients_options *options)
{
    ASSERT(options->registers <= REGISTERS_MAX);
    ASSERT(options->value_bytes < VALUE_MAX / 2);
    struct sim_clients *all = NEW(struct sim_clients);
    all->world = w;
    all->safety = safety;
    all->hosts = hosts;
    all->hosts_count = hosts_count;
    all->options = *options;
    rng_seed(&all->rng, world_next_seed(w));
    all->history = history_new("us");
    all->clients = alloc_zeroed(options->clients, sizeof *all->clients);
    for (uint32_t i = 0; i < options->clients; i++) {
        all->clients[i] = (struct client){.all = all, .number = i};
    }
    return all;
}

void sim_clients_free(struct sim_clients *all)
{
    if (all != NULL) {
        free(all->clients);
        history_free(all->history);
        buffer_close(&all->params);
        free(all);
    }
}

void sim_clients_start(struct sim_clients *all)
{
    if (all->running) {
        return;
    }
    all->running = true;
    for (uint32_t i = 0; i < all->options.clients; i++) {
        world_after(all->world, sim_span_sample(all->options.pause, &all->rng), on_ready,
                    &all->clients[i], 0);
    }
}

void sim_clients_stop(struct sim_clients *all)
{
    all->running = false;
}

const struct sim_clients_stats *sim_clients_stats(const struct sim_clients *all)
{
    return &all->stats;
}

const struct history *sim_clients_history(const struct sim_clients *all)
{
    return all->history;
}
