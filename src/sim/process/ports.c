/* Node ports (entropy, transport, observer) and callbacks from the simulated network and disk.
 *
 * A callback that ends the process schedules the termination as an event, because its caller is
 * still using the node or the executor. */
#include <string.h>

#include "base/assert.h"
#include "sim/process/internal.h"

void sim_process_entropy(void *ctx, void *out, size_t size_bytes)
{
    struct sim_process *p = ctx;
    uint8_t *at = out;
    while (size_bytes > 0) {
        uint64_t word = rng_next(&p->rng);
        size_t part = size_bytes < sizeof word ? size_bytes : sizeof word;
        memcpy(at, &word, part);
        at += part;
        size_bytes -= part;
    }
}

/* ---- from the node --------------------------------------------------------------------------- */

uint32_t sim_process_find_host(const struct sim_process *p, raft_id id)
{
    for (uint32_t i = 0; i < p->options.hosts; i++) {
        if (p->options.ids[i] == id) {
            return i;
        }
    }
    return SIM_NET_HOSTS_MAX;
}

static void transport_send(void *ctx, uint64_t peer, struct slice frame)
{
    struct sim_process *p = ctx;
    uint32_t to = sim_process_find_host(p, peer);
    if (p->terminating || to == SIM_NET_HOSTS_MAX || to == p->options.host) {
        return;
    }
    if (p->watch->sent != NULL) {
        p->watch->sent(p->watch->ctx, p->options.host, to, frame);
    }
    sim_net_send(p->net, p->options.host, to, frame);
}

/* Returns the host listening on address, regardless of its member ID. */
static uint32_t find_host_by_address(const struct sim_process *p, const char *address)
{
    for (uint32_t i = 0; i < p->options.hosts; i++) {
        if (strcmp(p->options.all[i]->options.node.peer_address, address) == 0) {
            return i;
        }
    }
    return SIM_NET_HOSTS_MAX;
}

static void transport_set_peers(void *ctx, const struct transport_peer *peers, uint32_t peers_count)
{
    struct sim_process *p = ctx;
    /* Bitmasks of hosts. `listed` has those at the peers' addresses, and `known` those among them
     * whose current disk has the peer's member ID. */
    uint32_t listed = 0, known = 0;
    for (uint32_t i = 0; i < peers_count; i++) {
        uint32_t to = find_host_by_address(p, peers[i].address);
        if (to != SIM_NET_HOSTS_MAX) {
            listed |= UINT32_C(1) << to;
            if (peers[i].id == p->options.ids[to]) {
                known |= UINT32_C(1) << to;
            }
        }
    }
    if (!p->terminating) {
        /* A new member ID denotes a different peer. Dropping its host from the list for a moment
         * forces a reconnect. */
        const uint32_t newly_known = known & ~p->known_peers;
        sim_net_set_peers(p->net, p->options.host, listed & ~newly_known);
        sim_net_set_peers(p->net, p->options.host, listed);
        p->known_peers = known;
    }
}

void sim_process_event(struct sim_process *p, const char *name, raft_term term, struct bytes fields)
{
    if (p->options.events != NULL) {
        events_record(p->options.events, p->options.host, name, term, fields);
    }
    if (p->watch->event != NULL) {
        p->watch->event(p->watch->ctx, p->options.host, name, term, fields);
    }
}

static void request_round_end(void *ctx)
{
    struct sim_process *p = ctx;
    p->round_wanted = true;
}

static void on_fatal_error(void *ctx, uint64_t incarnation)
{
    struct sim_process *p = ctx;
    if (sim_process_is_current(p, incarnation)) {
        sim_process_terminate(p, SIM_END_FAILED);
    }
}

static void node_stopped(void *ctx, enum err err, const char *message)
{
    struct sim_process *p = ctx;
    (void)message;
    ASSERT(!p->failed);
    p->failed = true;
    p->fatal_err = err;
    world_after(p->world, 0, on_fatal_error, p, p->incarnations);
}

static void node_removed(void *ctx)
{
    struct sim_process *p = ctx;
    p->removed = true;
    sim_process_begin_shutdown(p);
}

static void observe_step(void *ctx, const struct raft_event *event,
                         const struct raft_effects *effects)
{
    struct sim_process *p = ctx;
    if (p->watch->stepped != NULL) {
        p->watch->stepped(p->watch->ctx, p->options.host, event, effects);
    }
}

static void on_crash(void *ctx, uint64_t incarnation)
{
    struct sim_process *p = ctx;
    if (sim_process_is_current(p, incarnation)) {
        sim_process_terminate(p, SIM_END_CRASH);
    }
}

/* Injects a crash while applying an entry and counts it as the real guardian would. */
static bool observe_applying(void *ctx, struct raft_pos pos, const struct entry *entry)
{
    struct sim_process *p = ctx;
    if (p->options.should_crash == NULL ||
        !p->options.should_crash(p->options.should_crash_ctx, p->options.host, entry)) {
        return true;
    }
    guardian_record_crash(&p->page.crashes, pos.index);
    world_after(p->world, 0, on_crash, p, p->incarnations);
    return false;
}

static void observe_applied(void *ctx, struct raft_pos pos, const struct entry *entry,
                            enum err outcome, bool duplicate)
{
    struct sim_process *p = ctx;
    if (p->watch->applied != NULL) {
        p->watch->applied(p->watch->ctx, p->options.host, pos, entry, outcome, duplicate);
    }
}

static void observe_event(void *ctx, const char *name, raft_term term, struct bytes fields)
{
    sim_process_event(ctx, name, term, fields);
}

static void observe_restored(void *ctx, struct raft_pos last)
{
    struct sim_process *p = ctx;
    if (p->watch->restored != NULL) {
        p->watch->restored(p->watch->ctx, p->options.host, last);
    }
}

/* ---- to the node ----------------------------------------------------------------------------- */

static void net_frame(void *ctx, uint32_t from, const uint8_t incarnation[SIM_HASH_BYTES],
                      struct slice frame)
{
    struct loop_event event = {.kind = LOOP_EVENT_FRAME, .peer = from, .frame = frame};
    memcpy(event.bits, incarnation, SIM_HASH_BYTES);
    sim_process_handle(ctx, &event);
}

static void net_up(void *ctx, uint32_t to)
{
    sim_process_handle(ctx, &(struct loop_event){.kind = LOOP_EVENT_UP, .peer = to});
}

static void net_down(void *ctx, uint32_t to)
{
    sim_process_handle(ctx, &(struct loop_event){.kind = LOOP_EVENT_DOWN, .peer = to});
}

static enum err net_admit(void *ctx, uint32_t peer, bool is_new)
{
    struct sim_process *p = ctx;
    const struct sim_process *other = p->options.all[peer];
    if (p->paused || p->node == NULL || other->node == NULL) {
        return ERR_UNREACHABLE;
    }
    uint8_t hash[SIM_HASH_BYTES];
    sim_process_hash(other, hash);
    struct node_peer info = node_identity(other->node);
    info.incarnation = hash;
    if (!is_new) {
        info.last = (struct raft_pos){0};
    }
    return node_check_peer(p->node, &info, NULL);
}

void sim_process_bootstrap_peer(struct sim_process *p, uint32_t peer)
{
    struct sim_process *other = p->options.all[peer];
    if (other->node == NULL) {
        return;
    }
    struct buffer bootstrap = {0};
    const struct node_peer info = node_identity(other->node);
    if (node_on_new_peer(p->node, &info, &bootstrap)) {
        struct loop_event event = {.kind = LOOP_EVENT_BOOTSTRAP, .peer = p->options.host};
        event.frame = slice_copy(buffer_bytes(&bootstrap));
        sim_process_handle(other, &event);
        slice_close(&event.frame);
    }
    buffer_close(&bootstrap);
}

static void net_rejected(void *ctx, uint32_t to, enum err verdict)
{
    sim_process_handle(
        ctx, &(struct loop_event){.kind = LOOP_EVENT_REJECTED, .peer = to, .verdict = verdict});
}

static bool net_exit_proof(void *ctx, uint32_t dead, const uint8_t revealed[SIM_INCARNATION_BYTES])
{
    struct loop_event event = {.kind = LOOP_EVENT_EXIT_PROOF, .peer = dead};
    memcpy(event.bits, revealed, SIM_INCARNATION_BYTES);
    sim_process_handle(ctx, &event);
    return true;
}

static void job_finished(void *ctx, struct executor_job *job, uint64_t ordinal, bool synced)
{
    sim_process_handle(
        ctx, &(struct loop_event){
                 .kind = LOOP_EVENT_JOB, .job = job, .ordinal = ordinal, .synced = synced});
}

static void on_torn(void *ctx, uint64_t incarnation)
{
    struct sim_process *p = ctx;
    if (sim_process_is_current(p, incarnation)) {
        sim_process_terminate(p, SIM_END_HOST);
    }
}

static void job_torn(void *ctx)
{
    struct sim_process *p = ctx;
    world_after(p->world, 0, on_torn, p, p->incarnations);
}

/* ---- setup ----------------------------------------------------------------------------------- */

void sim_process_connect(struct sim_process *p)
{
    p->executor.finished = job_finished;
    p->executor.torn = job_torn;
    p->executor.ctx = p;
    p->entropy = (struct entropy_port){.ctx = p, .fill = sim_process_entropy};
    p->transport =
        (struct transport_port){.ctx = p, .send = transport_send, .set_peers = transport_set_peers};
    sim_net_attach(p->net, p->options.host,
                   &(struct sim_net_callbacks){.ctx = p,
                                               .frame = net_frame,
                                               .up = net_up,
                                               .down = net_down,
                                               .admit = net_admit,
                                               .rejected = net_rejected,
                                               .exit_proof = net_exit_proof});
}

struct node_ports sim_process_ports(struct sim_process *p)
{
    return (struct node_ports){
        .clock = sim_clock_port(&p->clock),
        .entropy = &p->entropy,
        .fs = sim_fs_port(p->fs),
        .disk = &p->executor.port,
        .transport = &p->transport,
        .page = &p->page,
        .ctx = p,
        .want_round_end = request_round_end,
        .stopped = node_stopped,
        .removed = node_removed,
    };
}

struct node_observer sim_process_observer(struct sim_process *p)
{
    return (struct node_observer){
        .ctx = p,
        .stepped = observe_step,
        .applying = observe_applying,
        .applied = observe_applied,
        .restored = observe_restored,
        .event = observe_event,
    };
}
