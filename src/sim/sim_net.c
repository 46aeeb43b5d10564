#include "sim/sim_net.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "wire/raft_codec.h"

/* Packets are identified by their index in sim_net.packets, which moves when it grows. */
enum { NONE = UINT32_MAX };

/* An in-flight frame or exit proof. */
struct packet {
    uint32_t link;
    uint32_t next; /* next in the link queue or free list */
    struct slice frame;
    uint8_t sender_hash[SIM_HASH_BYTES];   /* frame: hash of the sender's incarnation */
    uint64_t disk_epoch;                   /* datagram: disk_epoch() at send time */
    uint8_t secret[SIM_INCARNATION_BYTES]; /* exit proof: the revealed incarnation */
    uint64_t until_us;                     /* exit proof: retry deadline */
};

/* The path from one host to another and the sender's connection over it. */
struct link {
    struct sim_net_rule rule;
    bool cut;
    bool wanted;                  /* the receiver is in the sender's peer set */
    bool up;                      /* the connection is established */
    bool connecting;              /* an attempt to connect is scheduled */
    uint64_t generation;          /* connection generation; invalidates stale timers */
    uint64_t receiver_generation; /* of the process that accepted the connection */
    uint64_t last_arrival_us; /* arrival time of the newest frame, which no later one may precede */
    uint32_t head, tail;      /* frames in order */
    uint32_t held_count;      /* number of queued frames that are due but held by a cut */
    struct sim_net_drop drops[SIM_FRAME_COUNT]; /* at most one rule per type */
    uint32_t drops_count;
    struct sim_net_late delays[SIM_FRAME_COUNT];
    uint32_t delays_count;
    struct sim_net_count sent[SIM_FRAME_COUNT];
};

enum { LINKS_MAX = SIM_NET_HOSTS_MAX * SIM_NET_HOSTS_MAX };

struct net_host {
    struct sim_net_callbacks callbacks;
    bool up;
    uint64_t generation;          /* incremented when a process starts or exits */
    uint8_t hash[SIM_HASH_BYTES]; /* incarnation of the current process */
    uint64_t wipes;               /* number of times that its disk was wiped */
};

struct sim_net {
    struct world *world;
    struct rng rng;
    struct sim_net_options options;
    struct net_host hosts[SIM_NET_HOSTS_MAX];
    struct link links[LINKS_MAX];
    struct packet *packets;
    uint32_t packets_count, packets_capacity;
    uint32_t packets_free; /* head of the free list, or NONE */
    struct sim_net_stats stats;
};

static uint32_t link_index(uint32_t from, uint32_t to)
{
    ASSERT(from < SIM_NET_HOSTS_MAX);
    ASSERT(to < SIM_NET_HOSTS_MAX);
    return from * SIM_NET_HOSTS_MAX + to;
}

static uint32_t link_from(uint32_t link)
{
    return link / SIM_NET_HOSTS_MAX;
}

static uint32_t link_to(uint32_t link)
{
    return link % SIM_NET_HOSTS_MAX;
}

static uint32_t reverse_link(uint32_t link)
{
    return link_index(link_to(link), link_from(link));
}

/* Packs the link index and connection generation into a timer argument. */
static uint64_t link_arg(const struct sim_net *net, uint32_t link)
{
    return net->links[link].generation * LINKS_MAX + link;
}

static uint32_t link_of_arg(uint64_t arg)
{
    return (uint32_t)(arg % LINKS_MAX);
}

static bool is_link_arg_current(const struct sim_net *net, uint64_t arg)
{
    return link_arg(net, link_of_arg(arg)) == arg;
}

/* ---- frame types ----------------------------------------------------------------------------- */

enum sim_frame sim_frame_classify(struct bytes frame)
{
    enum raft_message_type type = raft_frame_type(frame);
    if (type != RAFT_MESSAGE_COUNT) {
        return (enum sim_frame)(SIM_FRAME_RAFT + (unsigned)type);
    }
    return peer_frame_classify(frame) == PEER_FRAME_RPC ? SIM_FRAME_RPC : SIM_FRAME_OTHER;
}

const char *sim_frame_name(enum sim_frame type)
{
    ASSERT(type < SIM_FRAME_COUNT);
    if (type < SIM_FRAME_RPC) {
        return raft_message_name((enum raft_message_type)(type - SIM_FRAME_RAFT));
    }
    return type == SIM_FRAME_RPC ? "rpc" : "other";
}

enum sim_frame sim_frame_by_name(const char *name)
{
    enum sim_frame type = SIM_FRAME_RAFT;
    while (type < SIM_FRAME_COUNT && strcmp(sim_frame_name(type), name) != 0) {
        type++;
    }
    return type;
}

/* Returns true if a drop rule discards this frame, and counts the drop against that rule. */
static bool apply_drop_rules(struct sim_net *net, struct link *l, enum sim_frame type)
{
    for (uint32_t i = 0; i < l->drops_count; i++) {
        struct sim_net_drop *drop = &l->drops[i];
        const bool applies = (drop->types >> type & 1) != 0 && drop->count > 0;
        if (!applies || !rng_chance(&net->rng, drop->probability)) {
            continue;
        }
        if (drop->count != UINT64_MAX) {
            drop->count--;
        }
        return true;
    }
    return false;
}

/* ---- packets --------------------------------------------------------------------------------- */

static uint32_t packet_new(struct sim_net *net, uint32_t link)
{
    uint32_t i = net->packets_free;
    if (i != NONE) {
        net->packets_free = net->packets[i].next;
    } else {
        ARRAY_MAKE_ROOM(net->packets, net->packets_count, net->packets_capacity, 256);
        i = net->packets_count++;
    }
    net->packets[i] = (struct packet){.link = link, .next = NONE};
    return i;
}

static void packet_free(struct sim_net *net, uint32_t i)
{
    struct packet *packet = &net->packets[i];
    slice_close(&packet->frame);
    packet->next = net->packets_free;
    net->packets_free = i;
}

static uint64_t sample_latency(struct sim_net *net, const struct sim_net_rule *rule)
{
    uint64_t latency = sim_span_sample(rule->latency, &net->rng);
    if (rule->slow > 0 && rng_chance(&net->rng, rule->slow)) {
        net->stats.late++;
        latency += sim_span_sample(rule->slow_extra, &net->rng);
    }
    return latency;
}

/* Samples a frame's latency, applying any delay rule for its type. */
static uint64_t sample_frame_latency(struct sim_net *net, const struct link *l, enum sim_frame type)
{
    for (uint32_t i = 0; i < l->delays_count; i++) {
        const struct sim_net_late *late = &l->delays[i];
        if ((late->types >> type & 1) != 0 && rng_chance(&net->rng, late->probability)) {
            net->stats.late++;
            return sim_span_sample(late->latency, &net->rng);
        }
    }
    return sample_latency(net, &l->rule);
}

/* Frees the packet, and delivers its frame if `accepted` is set and the receiver is up. */
static void deliver(struct sim_net *net, uint32_t i, bool accepted)
{
    /* The receiver may send frames, which can move the array, so the packet is copied. */
    struct packet packet = net->packets[i];
    net->packets[i].frame = (struct slice){0};
    packet_free(net, i);
    struct net_host *to = &net->hosts[link_to(packet.link)];
    if (accepted && to->up) {
        net->stats.delivered++;
        to->callbacks.frame(to->callbacks.ctx, link_from(packet.link), packet.sender_hash,
                            packet.frame);
    } else {
        net->stats.lost++;
    }
    slice_close(&packet.frame);
}

/* Returns a counter that increases when either endpoint's disk is wiped. */
static uint64_t disk_epoch(const struct sim_net *net, uint32_t link)
{
    return net->hosts[link_from(link)].wipes + net->hosts[link_to(link)].wipes;
}

static void on_datagram(void *ctx, uint64_t arg)
{
    struct sim_net *net = ctx;
    uint32_t i = (uint32_t)arg;
    const struct packet *packet = &net->packets[i];
    const bool has_same_disks = packet->disk_epoch == disk_epoch(net, packet->link);
    deliver(net, i, has_same_disks && !net->links[packet->link].cut);
}

/* ---- connections ---------------------------------------------------------------------------- */

static void drop_queue(struct sim_net *net, struct link *l)
{
    while (l->head != NONE) {
        uint32_t i = l->head;
        l->head = net->packets[i].next;
        packet_free(net, i);
        net->stats.lost++;
    }
    l->tail = NONE;
    l->held_count = 0;
}

/* Drops the queued frames and invalidates all timers of the connection, including an attempt to
 * connect. */
static void abandon_connection(struct sim_net *net, struct link *l)
{
    drop_queue(net, l);
    l->generation++;
    l->connecting = false;
}

static void deliver_next(struct sim_net *net, struct link *l)
{
    uint32_t i = l->head;
    ASSERT(i != NONE);
    l->head = net->packets[i].next;
    if (l->head == NONE) {
        l->tail = NONE;
    }
    const struct net_host *to = &net->hosts[link_to(net->packets[i].link)];
    const bool is_same_receiver = l->receiver_generation == to->generation;
    deliver(net, i, is_same_receiver);
}

/* Each queued frame has one such timer, which delivers whichever frame is the oldest. */
static void on_arrival(void *ctx, uint64_t arg)
{
    struct sim_net *net = ctx;
    struct link *l = &net->links[link_of_arg(arg)];
    if (!is_link_arg_current(net, arg)) {
        return;
    }
    if (l->cut) {
        l->held_count++;
        return;
    }
    deliver_next(net, l);
}

/* Returns true if neither direction is cut. */
static bool is_path_open(const struct sim_net *net, uint32_t link)
{
    return !net->links[link].cut && !net->links[reverse_link(link)].cut;
}

static enum err admit(struct net_host *host, uint32_t peer, bool is_new)
{
    if (host->callbacks.admit == NULL) {
        return ERR_OK;
    }
    return host->callbacks.admit(host->callbacks.ctx, peer, is_new);
}

static bool is_rejection(enum err verdict)
{
    return verdict != ERR_OK && verdict != ERR_UNREACHABLE;
}

/* Authorizes both endpoints. A rejection by the listener is reported to the dialer. */
static bool perform_handshake(struct sim_net *net, uint32_t link)
{
    struct net_host *from = &net->hosts[link_from(link)];
    struct net_host *to = &net->hosts[link_to(link)];
    enum err verdict = admit(to, link_from(link), true);
    if (verdict != ERR_OK) {
        if (is_rejection(verdict) && from->callbacks.rejected != NULL) {
            from->callbacks.rejected(from->callbacks.ctx, link_to(link), verdict);
        }
        return false;
    }
    return admit(from, link_to(link), true) == ERR_OK;
}

static void schedule_connect(struct sim_net *net, uint32_t link, uint64_t delay_us);

static void on_connect(void *ctx, uint64_t arg)
{
    struct sim_net *net = ctx;
    uint32_t link = link_of_arg(arg);
    struct link *l = &net->links[link];
    if (!is_link_arg_current(net, arg)) {
        return;
    }
    l->connecting = false;
    struct net_host *from = &net->hosts[link_from(link)];
    struct net_host *to = &net->hosts[link_to(link)];
    if (!l->wanted || !from->up || l->up) {
        return;
    }
    if (!to->up || !is_path_open(net, link) || !perform_handshake(net, link)) {
        schedule_connect(net, link, sim_span_sample(net->options.reconnect_delay, &net->rng));
        return;
    }
    l->up = true;
    l->receiver_generation = to->generation;
    net->stats.connects++;
    from->callbacks.up(from->callbacks.ctx, link_to(link));
}

static void schedule_connect(struct sim_net *net, uint32_t link, uint64_t delay_us)
{
    struct link *l = &net->links[link];
    if (!l->connecting) {
        l->connecting = true;
        world_after(net->world, delay_us, on_connect, net, link_arg(net, link));
    }
}

/* Samples one round-trip time for connection setup. */
static uint64_t sample_connect_time(struct sim_net *net, uint32_t link)
{
    const uint64_t outbound_us = sample_latency(net, &net->links[link].rule);
    return outbound_us + sample_latency(net, &net->links[reverse_link(link)].rule);
}

/* Closes the connection and drops queued frames. A sender that still wants the connection is
 * notified, and reconnects. */
static void close_connection(struct sim_net *net, uint32_t link)
{
    struct link *l = &net->links[link];
    bool was_up = l->up;
    abandon_connection(net, l);
    l->up = false;
    struct net_host *from = &net->hosts[link_from(link)];
    if (!from->up || !l->wanted) {
        return;
    }
    schedule_connect(net, link, sim_span_sample(net->options.reconnect_delay, &net->rng));
    if (was_up) {
        net->stats.breaks++;
        from->callbacks.down(from->callbacks.ctx, link_to(link));
    }
}

static void on_rejection(void *ctx, uint64_t arg)
{
    struct sim_net *net = ctx;
    if (is_link_arg_current(net, arg)) {
        close_connection(net, link_of_arg(arg));
    }
}

/* Times out a connection unless its path has recovered. */
static void on_connection_timeout(void *ctx, uint64_t arg)
{
    struct sim_net *net = ctx;
    uint32_t link = link_of_arg(arg);
    if (!is_link_arg_current(net, arg) || !net->links[link].up) {
        return;
    }
    struct link *l = &net->links[link];
    bool same_receiver = net->hosts[link_to(link)].up &&
                         l->receiver_generation == net->hosts[link_to(link)].generation;
    if (!same_receiver || !is_path_open(net, link)) {
        close_connection(net, link);
    }
}

static void on_reset(void *ctx, uint64_t arg)
{
    struct sim_net *net = ctx;
    if (is_link_arg_current(net, arg) && net->links[link_of_arg(arg)].up) {
        close_connection(net, link_of_arg(arg));
    }
}

static void schedule_timeout(struct sim_net *net, uint32_t link)
{
    if (net->links[link].up) {
        world_after(net->world, sim_span_sample(net->options.break_after, &net->rng),
                    on_connection_timeout, net, link_arg(net, link));
    }
}

/* ---- host interface -------------------------------------------------------------------------- */

struct sim_net *sim_net_new(struct world *w, const struct sim_net_options *options)
{
    ASSERT(options->hosts <= SIM_NET_HOSTS_MAX);
    struct sim_net *net = NEW(struct sim_net);
    net->world = w;
    rng_seed(&net->rng, world_next_seed(w));
    net->options = *options;
    net->packets_free = NONE;
    for (uint32_t i = 0; i < LINKS_MAX; i++) {
        net->links[i] = (struct link){.rule = options->rule, .head = NONE, .tail = NONE};
    }
    return net;
}

void sim_net_free(struct sim_net *net)
{
    if (net == NULL) {
        return;
    }
    for (uint32_t i = 0; i < net->packets_count; i++) {
        slice_close(&net->packets[i].frame);
    }
    free(net->packets);
    free(net);
}

void sim_net_attach(struct sim_net *net, uint32_t host, const struct sim_net_callbacks *callbacks)
{
    ASSERT(host < net->options.hosts);
    net->hosts[host].callbacks = *callbacks;
}

void sim_net_process_up(struct sim_net *net, uint32_t host, const uint8_t hash[SIM_HASH_BYTES])
{
    struct net_host *h = &net->hosts[host];
    ASSERT(!h->up);
    h->up = true;
    h->generation++;
    memcpy(h->hash, hash, SIM_HASH_BYTES);
}

void sim_net_new_disk(struct sim_net *net, uint32_t host)
{
    net->hosts[host].wipes++;
}

/* Ends the connections in both directions after the sender of `link` has exited. */
static void disconnect_exited(struct sim_net *net, uint32_t link, bool silent)
{
    struct link *outgoing = &net->links[link];
    /* Frames already sent, and a reset, still arrive unless the host crashed or the path is cut. */
    const bool reaches_peer = !silent && !outgoing->cut;
    outgoing->wanted = false;
    outgoing->up = false;
    outgoing->connecting = false;
    if (!reaches_peer) {
        abandon_connection(net, outgoing);
    }
    const uint32_t back = reverse_link(link);
    if (!net->links[back].up) {
        return;
    }
    if (reaches_peer) {
        world_after(net->world, sample_latency(net, &outgoing->rule), on_reset, net,
                    link_arg(net, back));
    } else {
        schedule_timeout(net, back);
    }
}

void sim_net_process_down(struct sim_net *net, uint32_t host, bool silent)
{
    struct net_host *h = &net->hosts[host];
    ASSERT(h->up);
    h->up = false;
    h->generation++;
    for (uint32_t peer = 0; peer < net->options.hosts; peer++) {
        disconnect_exited(net, link_index(host, peer), silent);
    }
}

/* Closes inbound connections from peers that are no longer authorized. */
static void recheck_inbound(struct sim_net *net, uint32_t host)
{
    for (uint32_t peer = 0; peer < net->options.hosts; peer++) {
        uint32_t link = link_index(peer, host);
        if (peer == host || !net->links[link].up) {
            continue;
        }
        enum err verdict = admit(&net->hosts[host], peer, false);
        if (is_rejection(verdict)) {
            world_after(net->world, 0, on_rejection, net, link_arg(net, link));
        }
    }
}

void sim_net_set_peers(struct sim_net *net, uint32_t host, uint32_t peers)
{
    ASSERT(net->hosts[host].up);
    for (uint32_t peer = 0; peer < net->options.hosts; peer++) {
        uint32_t link = link_index(host, peer);
        struct link *l = &net->links[link];
        bool wanted = peer != host && (peers >> peer & 1) != 0;
        if (wanted == l->wanted) {
            continue;
        }
        l->wanted = wanted;
        if (wanted) {
            /* The queue serves one connection, so frames still in flight on the previous one are lost. */
            abandon_connection(net, l);
            schedule_connect(net, link, sample_connect_time(net, link));
        } else {
            l->up = false;
        }
    }
    recheck_inbound(net, host);
}

static void send_datagram(struct sim_net *net, uint32_t link, enum sim_frame type,
                          struct slice frame)
{
    struct link *l = &net->links[link];
    if (l->cut || rng_chance(&net->rng, l->rule.loss)) {
        net->stats.lost++;
        return;
    }
    uint32_t copies = rng_chance(&net->rng, l->rule.duplicate) ? 2 : 1;
    net->stats.duplicated += copies - 1;
    for (uint32_t copy = 0; copy < copies; copy++) {
        uint32_t i = packet_new(net, link);
        struct packet *packet = &net->packets[i];
        packet->frame = slice_ref(frame);
        packet->disk_epoch = disk_epoch(net, link);
        memcpy(packet->sender_hash, net->hosts[link_from(link)].hash, SIM_HASH_BYTES);
        world_after(net->world, sample_frame_latency(net, l, type), on_datagram, net, i);
    }
}

static void send_in_order(struct sim_net *net, uint32_t link, enum sim_frame type,
                          struct slice frame)
{
    struct link *l = &net->links[link];
    if (!l->up) {
        net->stats.lost++;
        return;
    }
    uint32_t i = packet_new(net, link);
    struct packet *packet = &net->packets[i];
    packet->frame = slice_ref(frame);
    memcpy(packet->sender_hash, net->hosts[link_from(link)].hash, SIM_HASH_BYTES);
    if (l->tail == NONE) {
        l->head = i;
    } else {
        net->packets[l->tail].next = i;
    }
    l->tail = i;
    uint64_t arrival_us = world_now_us(net->world) + sample_frame_latency(net, l, type);
    if (arrival_us > l->last_arrival_us) {
        l->last_arrival_us = arrival_us;
    }
    world_at(net->world, l->last_arrival_us, on_arrival, net, link_arg(net, link));
    /* A connection cannot lose a single frame, so a loss resets it. */
    if (l->rule.loss > 0 && rng_chance(&net->rng, l->rule.loss)) {
        world_after(net->world, sample_latency(net, &l->rule), on_reset, net, link_arg(net, link));
    }
}

void sim_net_send(struct sim_net *net, uint32_t from, uint32_t to, struct slice frame)
{
    ASSERT(net->hosts[from].up);
    ASSERT(from != to);
    net->stats.frames++;
    net->stats.bytes += frame.size;
    uint32_t link = link_index(from, to);
    struct link *l = &net->links[link];
    enum sim_frame type = sim_frame_classify(slice_bytes(frame));
    l->sent[type].frames++;
    l->sent[type].bytes += frame.size;
    if (apply_drop_rules(net, l, type)) {
        net->stats.lost++;
        return;
    }
    if (net->options.datagrams) {
        send_datagram(net, link, type, frame);
    } else {
        send_in_order(net, link, type, frame);
    }
}

/* ---- exit proofs ----------------------------------------------------------------------------- */

static void on_exit_proof(void *ctx, uint64_t arg)
{
    struct sim_net *net = ctx;
    uint32_t i = (uint32_t)arg;
    struct packet packet = net->packets[i];
    struct net_host *to = &net->hosts[link_to(packet.link)];
    bool taken = to->up && is_path_open(net, packet.link) &&
                 to->callbacks.exit_proof(to->callbacks.ctx, link_from(packet.link), packet.secret);
    uint64_t retry_us = sim_span_sample(net->options.reconnect_delay, &net->rng);
    if (!taken && world_now_us(net->world) + retry_us <= packet.until_us) {
        world_after(net->world, retry_us, on_exit_proof, net, i);
        return;
    }
    packet_free(net, i);
}

void sim_net_send_exit_proof(struct sim_net *net, uint32_t from, uint32_t to,
                             const uint8_t revealed[SIM_INCARNATION_BYTES], uint64_t keep_us)
{
    uint32_t link = link_index(from, to);
    uint32_t i = packet_new(net, link);
    struct packet *packet = &net->packets[i];
    packet->until_us = world_now_us(net->world) + keep_us;
    memcpy(packet->secret, revealed, SIM_INCARNATION_BYTES);
    world_after(net->world, sample_latency(net, &net->links[link].rule), on_exit_proof, net, i);
}

/* ---- faults --------------------------------------------------------------------------------- */

void sim_net_cut(struct sim_net *net, uint32_t from, uint32_t to, bool cut)
{
    uint32_t link = link_index(from, to);
    struct link *l = &net->links[link];
    if (l->cut == cut) {
        return;
    }
    l->cut = cut;
    if (cut) {
        schedule_timeout(net, link);
        schedule_timeout(net, link_index(to, from));
        return;
    }
    /* Release the frames held by the cut, ahead of any sent later. */
    uint32_t waiting = l->held_count;
    l->held_count = 0;
    for (uint32_t i = 0; i < waiting; i++) {
        world_after(net->world, 0, on_arrival, net, link_arg(net, link));
    }
}

bool sim_net_is_cut(const struct sim_net *net, uint32_t from, uint32_t to)
{
    return net->links[link_index(from, to)].cut;
}

void sim_net_heal(struct sim_net *net)
{
    for (uint32_t from = 0; from < net->options.hosts; from++) {
        for (uint32_t to = 0; to < net->options.hosts; to++) {
            if (from != to) {
                sim_net_cut(net, from, to, false);
                net->links[link_index(from, to)].drops_count = 0;
                net->links[link_index(from, to)].delays_count = 0;
            }
        }
    }
}

void sim_net_reset(struct sim_net *net)
{
    sim_net_heal(net);
    for (uint32_t i = 0; i < LINKS_MAX; i++) {
        net->links[i].rule = net->options.rule;
    }
}

void sim_net_drop(struct sim_net *net, uint32_t from, uint32_t to, const struct sim_net_drop *drop)
{
    struct link *l = &net->links[link_index(from, to)];
    uint32_t kept = 0;
    for (uint32_t i = 0; i < l->drops_count; i++) {
        l->drops[i].types &= ~drop->types;
        if (l->drops[i].types != 0 && l->drops[i].count > 0) {
            l->drops[kept++] = l->drops[i];
        }
    }
    if (drop->types != 0 && drop->probability > 0) {
        l->drops[kept++] = *drop; /* cannot overflow: rules have disjoint types */
    }
    l->drops_count = kept;
}

void sim_net_late(struct sim_net *net, uint32_t from, uint32_t to, const struct sim_net_late *late)
{
    struct link *l = &net->links[link_index(from, to)];
    uint32_t kept = 0;
    for (uint32_t i = 0; i < l->delays_count; i++) {
        l->delays[i].types &= ~late->types;
        if (l->delays[i].types != 0) {
            l->delays[kept++] = l->delays[i];
        }
    }
    if (late->types != 0 && late->probability > 0) {
        l->delays[kept++] = *late;
    }
    l->delays_count = kept;
}

void sim_net_delay(struct sim_net *net, uint32_t from, uint32_t to, struct sim_span latency)
{
    struct sim_net_rule *rule = sim_net_rule(net, from, to);
    rule->latency = latency;
    rule->slow = 0;
}

struct sim_net_rule *sim_net_rule(struct sim_net *net, uint32_t from, uint32_t to)
{
    return &net->links[link_index(from, to)].rule;
}

bool sim_net_is_up(const struct sim_net *net, uint32_t from, uint32_t to)
{
    return net->links[link_index(from, to)].up;
}

struct sim_net_count sim_net_sent(const struct sim_net *net, uint32_t from, uint32_t to,
                                  enum sim_frame type)
{
    ASSERT(type < SIM_FRAME_COUNT);
    return net->links[link_index(from, to)].sent[type];
}

const struct sim_net_stats *sim_net_stats(const struct sim_net *net)
{
    return &net->stats;
}
