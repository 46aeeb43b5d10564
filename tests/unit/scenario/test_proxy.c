/* Tests the fault injection proxy. The test drives both endpoints over real sockets in one event
 * loop. */
#include "../net/check.h"

#include "net/listener.h"
#include "net/peer/frames.h"
#include "scenario/real/proxy.h"
#include "wire/exit_proof.h"
#include "wire/handshake.h"
#include "wire/raft_codec.h"
#include "wire/rpc.h"

enum { FRAMES_MAX = 4096 };

/* Frames received at one endpoint. */
struct received {
    struct frame_reader reader;
    struct slice frames[FRAMES_MAX];
    unsigned count;
    bool closed;
};

static struct loop *loop;
static struct listener *listener;
static struct proxy *proxy;
static int dialer, target; /* endpoint sockets, or -1 */
static unsigned accepts;
static struct received forth, back; /* received by the target and by the dialer */
static uint8_t scratch[FRAME_SCRATCH_BYTES];

static void on_accept(void *ctx, int fd, const struct socket_address *from)
{
    (void)ctx, (void)from;
    accepts++;
    target = fd;
}

static bool on_frame(void *ctx, struct slice frame)
{
    struct received *h = ctx;
    assert_true(h->count < FRAMES_MAX);
    h->frames[h->count++] = slice_ref(frame);
    return true;
}

static void read_frames(struct received *h, int fd)
{
    if (fd >= 0 && !h->closed) {
        h->closed = frame_reader_read(&h->reader, fd, scratch, 1 << 26, on_frame, h) != ERR_OK;
    }
}

/* Runs the loop and reads from both endpoints until the condition holds. */
#define eventually(condition) \
    run_until(loop, (read_frames(&forth, target), read_frames(&back, dialer), (condition)))

static void run_briefly(void)
{
    uint64_t end_us = now_us() + 60000;
    while (now_us() < end_us) {
        loop_round(loop, end_us - now_us());
        read_frames(&forth, target);
        read_frames(&back, dialer);
    }
}

static void send_frame(int fd, struct bytes frame)
{
    uint8_t head[4] = {(uint8_t)(frame.size >> 24), (uint8_t)(frame.size >> 16),
                       (uint8_t)(frame.size >> 8), (uint8_t)frame.size};
    send_raw(fd, head, sizeof head);
    if (frame.size > 0) {
        send_raw(fd, frame.data, frame.size);
    }
}

static void send_handshake(void)
{
    const struct handshake hello = {.cluster = "test", .node_id = 1, .node = "n1"};
    struct buffer frame = {0};
    handshake_encode(&hello, &frame);
    send_frame(dialer, buffer_bytes(&frame));
    buffer_close(&frame);
}

static void send_message(enum raft_message_type type, uint64_t term)
{
    const struct raft_message m = {.type = type, .from = 1, .to = 2, .term = term};
    struct buffer frame = {0};
    raft_message_encode(&m, NULL, (struct bytes){0}, &frame);
    send_frame(dialer, buffer_bytes(&frame));
    buffer_close(&frame);
}

/* Returns the term of the i-th frame received by the target. */
static uint64_t term_of(unsigned i)
{
    struct raft_decoded d = {0};
    assert_true(i < forth.count);
    assert_int_equal(raft_message_decode(forth.frames[i], &d), ERR_OK);
    uint64_t term = d.message.term;
    raft_decoded_close(&d);
    return term;
}

static void dial(void)
{
    dialer = connect_raw(proxy_address(proxy)->port);
    run_until(loop, socket_connect_result(dialer) == 0 && proxy_connections(proxy) > 0);
}

static void open_with(const struct link_quality *quality)
{
    struct errmsg errmsg = {""};
    struct address here = loopback(0);
    assert_int_equal(listener_open(loop, &here, on_accept, NULL, NULL, &listener, &errmsg), ERR_OK);
    enum err e = proxy_open(loop, listener_address(listener), quality, 1, NULL, &proxy, &errmsg);
    assert_string_equal(errmsg.text, "");
    assert_int_equal(e, ERR_OK);
}

/* Opens the proxy, connects and sends the handshake. */
static void connect_node(const struct link_quality *quality)
{
    open_with(quality);
    dial();
    send_handshake();
    eventually(forth.count == 1);
}

static const struct link_quality plain = {0};

static int setup(void **state)
{
    (void)state;
    loop = loop_new();
    dialer = target = -1;
    accepts = 0;
    return 0;
}

static void clear_received(struct received *h)
{
    for (unsigned i = 0; i < h->count; i++) {
        slice_close(&h->frames[i]);
    }
    frame_reader_close(&h->reader);
    *h = (struct received){0};
}

static int teardown(void **state)
{
    (void)state;
    proxy_close(proxy);
    listener_close(listener);
    proxy = NULL;
    listener = NULL;
    if (dialer >= 0) {
        close(dialer);
    }
    if (target >= 0) {
        close(target);
    }
    clear_received(&forth);
    clear_received(&back);
    loop_free(loop);
    return 0;
}

/* ---- Forwarding ------------------------------------------------------------------------------ */

static void frames_pass_whole_and_in_order(void **state)
{
    (void)state;
    connect_node(&plain);
    for (uint64_t term = 1; term <= 500; term++) {
        send_message(RAFT_MESSAGE_APPEND_REPLY, term);
    }
    send_frame(target, bytes_of("welcome", 7));
    eventually(forth.count == 501 && back.count == 1);
    for (unsigned i = 1; i <= 500; i++) {
        assert_int_equal(term_of(i), i);
    }
    assert_true(bytes_equal(slice_bytes(back.frames[0]), bytes_of("welcome", 7)));
}

static void fragmented_frame_is_forwarded(void **state)
{
    (void)state;
    connect_node(&plain);
    enum { SIZE = 300000 };
    static uint8_t frame[SIZE + 4];
    frame[1] = SIZE >> 16, frame[2] = SIZE >> 8 & 255, frame[3] = SIZE & 255;
    for (size_t i = 4; i < sizeof frame; i++) {
        frame[i] = (uint8_t)(i * 7);
    }
    for (size_t at = 0; at < sizeof frame; at += 10001) {
        size_t size = sizeof frame - at < 10001 ? sizeof frame - at : 10001;
        eventually(send(dialer, frame + at, size, MSG_NOSIGNAL) == (ssize_t)size);
    }
    eventually(forth.count == 2);
    assert_true(bytes_equal(slice_bytes(forth.frames[1]), bytes_of(frame + 4, SIZE)));
}

static void close_is_forwarded_after_pending_frames(void **state)
{
    (void)state;
    struct link_quality slow = {.latency_min_us = 20000, .latency_max_us = 20000};
    connect_node(&slow);
    send_message(RAFT_MESSAGE_VOTE, 7);
    close(dialer);
    dialer = -1;
    eventually(forth.closed);
    assert_int_equal(term_of(1), 7);
    assert_int_equal(proxy_connections(proxy), 0);
}

static void unreachable_target_closes_connection(void **state)
{
    (void)state;
    open_with(&plain);
    listener_close(listener);
    listener = NULL;
    dial();
    eventually(back.closed);
    assert_int_equal(proxy_connections(proxy), 0);
}

static void stalled_target_applies_backpressure(void **state)
{
    (void)state;
    connect_node(&plain);
    static uint8_t frame[1 << 20];
    frame[1] = (sizeof frame - 4) >> 16, frame[2] = 255, frame[3] = 252;
    size_t sent = 0;
    unsigned idle = 0;
    while (idle < 20) { /* until the socket stays full */
        ssize_t n = send(dialer, frame + sent % sizeof frame, sizeof frame - sent % sizeof frame,
                         MSG_NOSIGNAL);
        sent += n > 0 ? (size_t)n : 0;
        idle = n > 0 ? 0 : idle + 1;
        loop_round(loop, 5000);
        assert_true(sent < (size_t)64 << 20);
    }
    assert_true(sent > (size_t)16 << 20);
    size_t received = 0; /* Forwarding resumes when the target reads. */
    uint64_t end_us = now_us() + TIMEOUT_US;
    while (received < sent / sizeof frame && now_us() < end_us) {
        loop_round(loop, 5000);
        read_frames(&forth, target);
        received = forth.count - 1;
    }
    assert_int_equal(received, sent / sizeof frame);
}

/* ---- Cuts ------------------------------------------------------------------------------------ */

static void cut_buffers_frames_without_closing(void **state)
{
    (void)state;
    connect_node(&plain);
    proxy_cut(proxy, true, true);
    send_message(RAFT_MESSAGE_VOTE, 5);
    send_frame(dialer, (struct bytes){0});
    send_frame(target, (struct bytes){0});
    run_briefly();
    assert_int_equal(forth.count, 1);
    assert_int_equal(back.count, 0);
    assert_false(forth.closed || back.closed);
    proxy_cut(proxy, false, false);
    eventually(forth.count == 3 && back.count == 1);
    assert_int_equal(term_of(1), 5);
    assert_int_equal(forth.frames[2].size, 0);
}

static void cut_of_one_direction_lets_other_pass(void **state)
{
    (void)state;
    connect_node(&plain);
    proxy_cut(proxy, false, true);
    send_message(RAFT_MESSAGE_VOTE, 5);
    send_frame(target, (struct bytes){0});
    eventually(forth.count == 2);
    run_briefly();
    assert_int_equal(back.count, 0);
    proxy_cut(proxy, true, false);
    send_message(RAFT_MESSAGE_VOTE, 6);
    eventually(back.count == 1);
    run_briefly();
    assert_int_equal(forth.count, 2);
}

static void close_is_delayed_until_cut_heals(void **state)
{
    (void)state;
    connect_node(&plain);
    proxy_cut(proxy, true, true);
    close(target);
    target = -1;
    run_briefly();
    assert_false(back.closed);
    proxy_cut(proxy, false, false);
    eventually(back.closed);
    assert_int_equal(proxy_connections(proxy), 0);
}

static void connect_is_delayed_until_cut_heals(void **state)
{
    (void)state;
    open_with(&plain);
    proxy_cut(proxy, true, false);
    dial();
    send_handshake();
    run_briefly();
    assert_int_equal(accepts, 0);
    proxy_cut(proxy, false, false);
    eventually(forth.count == 1);
}

static void abandoned_connect_leaks_no_connection(void **state)
{
    (void)state;
    open_with(&plain);
    proxy_cut(proxy, true, true);
    dial();
    close(dialer);
    dialer = -1;
    eventually(proxy_connections(proxy) == 0);
    assert_int_equal(accepts, 0);
}

static void reset_closes_both_ends_even_across_cut(void **state)
{
    (void)state;
    connect_node(&plain);
    proxy_cut(proxy, true, true);
    proxy_reset(proxy);
    eventually(forth.closed && back.closed);
}

/* ---- Rules ----------------------------------------------------------------------------------- */

static void drop_rule_honors_type_and_count(void **state)
{
    (void)state;
    connect_node(&plain);
    proxy_drop(proxy, &(struct target_drop){.types = TARGET_VOTE, .probability = 1, .count = 2});
    for (uint64_t term = 1; term <= 4; term++) {
        send_message(RAFT_MESSAGE_VOTE, term);
        send_message(RAFT_MESSAGE_VOTE_REPLY, term);
    }
    eventually(forth.count == 7);
    const uint64_t terms[] = {1, 2, 3, 3, 4, 4};
    for (unsigned i = 0; i < 6; i++) {
        assert_int_equal(term_of(i + 1), terms[i]);
    }
}

static void drop_rule_ignores_pings_and_exit_proofs(void **state)
{
    (void)state;
    open_with(&plain);
    dial();
    proxy_drop(proxy, &(struct target_drop){.types = TARGET_MESSAGES, .probability = 1});
    uint8_t proof[EXIT_PROOF_BYTES];
    exit_proof_encode(&(struct exit_proof){.id = 1}, proof);
    send_frame(dialer, bytes_of(proof, sizeof proof));
    send_frame(dialer, (struct bytes){0});
    eventually(forth.count == 2);
    assert_int_equal(proxy_rpcs(proxy, TARGET_MESSAGES).count, 0);
}

static void delay_keeps_order(void **state)
{
    (void)state;
    connect_node(&plain);
    proxy_delay(proxy,
                &(struct target_delay){
                    .types = TARGET_MESSAGES, .probability = 1, .min_us = 20000, .max_us = 60000});
    uint64_t start_us = now_us();
    for (uint64_t term = 1; term <= 50; term++) {
        send_message(RAFT_MESSAGE_APPEND_REPLY, term);
    }
    eventually(forth.count == 51);
    assert_true(now_us() - start_us >= 20000);
    for (unsigned i = 1; i <= 50; i++) {
        assert_int_equal(term_of(i), i);
    }
}

static void selective_delay_reorders_frames(void **state)
{
    (void)state;
    connect_node(&plain);
    proxy_delay(
        proxy, &(struct target_delay){
                   .types = TARGET_VOTE_REPLY, .probability = 1, .min_us = 50000, .max_us = 50000});
    send_message(RAFT_MESSAGE_VOTE_REPLY, 1);
    send_message(RAFT_MESSAGE_VOTE, 2);
    eventually(forth.count == 3);
    assert_int_equal(term_of(1), 2);
    assert_int_equal(term_of(2), 1);
}

static void heal_clears_rules(void **state)
{
    (void)state;
    connect_node(&plain);
    proxy_drop(proxy, &(struct target_drop){.types = TARGET_MESSAGES, .probability = 1});
    send_message(RAFT_MESSAGE_VOTE, 1);
    eventually(proxy_rpcs(proxy, TARGET_VOTE).count == 1);
    proxy_heal(proxy);
    send_message(RAFT_MESSAGE_VOTE, 2);
    eventually(forth.count == 2);
    assert_int_equal(term_of(1), 2);
}

static void loss_and_duplication_match_link_rates(void **state)
{
    (void)state;
    struct link_quality bad = {.loss = 0.5, .duplicate = 0.5};
    connect_node(&bad);
    for (uint64_t term = 1; term <= 1000; term++) {
        send_message(RAFT_MESSAGE_VOTE, term);
    }
    eventually(proxy_rpcs(proxy, TARGET_VOTE).count == 1000);
    run_briefly();
    assert_in_range(forth.count, 650, 850); /* 1000 * 0.5 * 1.5, within four standard deviations */
}

static void message_counts_include_dropped_frames(void **state)
{
    (void)state;
    connect_node(&plain);
    proxy_drop(proxy, &(struct target_drop){.types = TARGET_VOTE, .probability = 1});
    send_message(RAFT_MESSAGE_VOTE, 1);
    send_message(RAFT_MESSAGE_TIMEOUT_NOW, 1);
    send_message(RAFT_MESSAGE_APPEND_REPLY, 1);
    struct buffer request = {0};
    rpc_write_request(&request, 1, bytes_of_string("propose"), (struct bytes){0});
    send_frame(dialer, buffer_bytes(&request));
    eventually(forth.count == 4);
    assert_int_equal(proxy_rpcs(proxy, TARGET_VOTE).count, 1);
    assert_int_equal(proxy_rpcs(proxy, TARGET_REQUESTS).count, 2);
    assert_int_equal(proxy_rpcs(proxy, TARGET_REPLIES).count, 1);
    assert_int_equal(proxy_rpcs(proxy, TARGET_OTHER).count, 1);
    assert_int_equal(proxy_rpcs(proxy, TARGET_OTHER).bytes, request.size);
    buffer_close(&request);
}

static void new_rule_replaces_old_one_for_its_types(void **state)
{
    (void)state;
    struct link_rules r;
    struct link_delivery deliveries[LINK_COPIES_MAX];
    link_rules_init(&r, &plain, 1);
    link_rules_drop(&r, &(struct target_drop){.types = TARGET_MESSAGES, .probability = 1});
    link_rules_drop(&r, &(struct target_drop){.types = TARGET_VOTE});
    assert_int_equal(link_rules_decide(&r, TARGET_VOTE, deliveries), 1);
    assert_int_equal(link_rules_decide(&r, TARGET_APPEND, deliveries), 0);
    for (unsigned i = 0; i < 8; i++) {
        link_rules_delay(&r, &(struct target_delay){
                                 .types = 1u << i, .probability = 1, .min_us = i, .max_us = i});
    }
    assert_int_equal(r.delays_count, 8);
    link_rules_drop(&r, &(struct target_drop){.types = TARGET_MESSAGES});
    assert_int_equal(link_rules_decide(&r, TARGET_APPEND, deliveries), 1);
    assert_int_equal(deliveries[0].delay_us, 1);
}

int main(void)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)
    const struct CMUnitTest tests[] = {
        TEST(frames_pass_whole_and_in_order),
        TEST(fragmented_frame_is_forwarded),
        TEST(close_is_forwarded_after_pending_frames),
        TEST(unreachable_target_closes_connection),
        TEST(stalled_target_applies_backpressure),
        TEST(cut_buffers_frames_without_closing),
        TEST(cut_of_one_direction_lets_other_pass),
        TEST(close_is_delayed_until_cut_heals),
        TEST(connect_is_delayed_until_cut_heals),
        TEST(abandoned_connect_leaks_no_connection),
        TEST(reset_closes_both_ends_even_across_cut),
        TEST(drop_rule_honors_type_and_count),
        TEST(drop_rule_ignores_pings_and_exit_proofs),
        TEST(delay_keeps_order),
        TEST(selective_delay_reorders_frames),
        TEST(heal_clears_rules),
        TEST(loss_and_duplication_match_link_rates),
        TEST(message_counts_include_dropped_frames),
        cmocka_unit_test(new_rule_replaces_old_one_for_its_types),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
