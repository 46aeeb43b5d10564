/* The budget for connections that have not authenticated. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>
#include <netinet/in.h>
#include <openssl/crypto.h>
#include <string.h>

#include "net/admission.h"
#include "net/tls/memory.h"

enum { CAPACITY_BYTES = 1 << 20, CLIENTS = 26 };

/* Clients are named by the letters a to z, in order of arrival. */
struct client {
    struct applicant applicant;
    size_t allocation_bytes; /* allocated from OpenSSL in its turn */
    void *block;
    uint64_t turn_us;
};

static struct {
    struct loop *loop;
    struct admission *admission;
    struct admission_queue *queues[2];
    struct client clients[CLIENTS];
    size_t count;
    char turns[64], evictions[CLIENTS + 1];
} rig;

static uint64_t now_us(void)
{
    const struct clock_port clock = loop_clock();
    return clock_now_us(&clock);
}

static void on_step(void *connection)
{
    struct client *c = connection;
    rig.turns[strlen(rig.turns)] = (char)('a' + (c - rig.clients));
    OPENSSL_free(c->block);
    c->block = OPENSSL_malloc(c->allocation_bytes + 1);
    for (uint64_t end_us = now_us() + c->turn_us; now_us() < end_us;) {
    }
}

static void on_evict(void *connection)
{
    struct client *c = connection;
    rig.evictions[strlen(rig.evictions)] = (char)('a' + (c - rig.clients));
    applicant_leave(&c->applicant);
}

static struct client *arrive(int listener, uint32_t host, size_t allocation_kib)
{
    const struct sockaddr_in v4 = {
        .sin_family = AF_INET, .sin_port = (uint16_t)rig.count, .sin_addr.s_addr = host};
    struct socket_address from = {.size = sizeof v4};
    memcpy(&from.storage, &v4, sizeof v4);
    struct client *c = &rig.clients[rig.count++];
    c->allocation_bytes = allocation_kib << 10;
    applicant_enter(&c->applicant, rig.queues[listener], &from, c);
    applicant_request_step(&c->applicant);
    return c;
}

static void run_turns(void)
{
    loop_round(rig.loop, 0);
    for (size_t i = 0; i < rig.count; i++) {
        while (applicant_is_waiting(&rig.clients[i].applicant)) {
            loop_round(rig.loop, UINT64_MAX);
        }
    }
}

static int set_up(void **ctx)
{
    (void)ctx;
    static const struct admission_callbacks callbacks = {on_step, on_evict};
    memset(&rig, 0, sizeof rig);
    rig.loop = loop_new();
    rig.admission =
        admission_new(rig.loop, &(struct admission_options){.capacity_bytes = CAPACITY_BYTES});
    rig.queues[0] = admission_queue_new(rig.loop, rig.admission, &callbacks);
    rig.queues[1] = admission_queue_new(rig.loop, rig.admission, &callbacks);
    return 0;
}

static int tear_down(void **ctx)
{
    (void)ctx;
    for (size_t i = 0; i < rig.count; i++) {
        applicant_leave(&rig.clients[i].applicant);
        OPENSSL_free(rig.clients[i].block);
    }
    admission_queue_free(rig.queues[0]);
    admission_queue_free(rig.queues[1]);
    admission_free(rig.admission);
    loop_free(rig.loop);
    return 0;
}

static void listeners_and_their_addresses_take_turns(void **ctx)
{
    (void)ctx;
    arrive(0, 1, 0), arrive(0, 1, 0), arrive(0, 1, 0), arrive(0, 2, 0), arrive(1, 1, 0);
    run_turns();
    assert_string_equal(rig.turns, "aedbc");
}

static void a_connection_precedes_new_ones_only_while_it_may_be_logging_in(void **ctx)
{
    (void)ctx;
    struct client *first = arrive(0, 1, 0);
    for (int i = 0; i < 17; i++) {
        arrive(0, 1, 0);
        applicant_request_step(&first->applicant);
        run_turns();
    }
    assert_string_equal(rig.turns, "abacadaeafagahaiajakalamanaoapaqra");
}

/* A slow host can only lengthen the measured time. */
static void turns_leave_half_of_the_time_unused(void **ctx)
{
    (void)ctx;
    for (uint32_t i = 0; i < 20; i++) {
        arrive(i % 2 == 0, i, 0)->turn_us = 5000;
    }
    uint64_t start_us = now_us();
    run_turns();
    assert_true(now_us() - start_us >= 170000);
}

static void the_address_with_the_most_memory_loses_its_oldest_connections(void **ctx)
{
    (void)ctx;
    arrive(0, 1, 200);
    for (int i = 0; i < 10; i++) {
        arrive(1, 2, 100);
    }
    run_turns();
    assert_string_equal(rig.evictions, "bc");
    applicant_request_step(&rig.clients[0].applicant); /* frees as much as it allocates */
    run_turns();
    assert_string_equal(rig.evictions, "bc");
}

static void many_small_addresses_do_not_displace_a_new_handshake(void **ctx)
{
    (void)ctx;
    for (uint32_t i = 0; i < 20; i++) {
        arrive(1, i, 50);
    }
    run_turns();
    arrive(0, 100, 60), arrive(1, 101, 60);
    run_turns();
    assert_string_equal(rig.evictions, "ab");
}

static void a_served_connection_is_evicted_only_for_unusual_memory(void **ctx)
{
    (void)ctx;
    applicant_report(&arrive(0, 1, 20)->applicant, 1000, true);
    assert_false(admission_queue_evict(rig.queues[0]));
    applicant_report(&arrive(0, 1, 20)->applicant, (size_t)2 * CAPACITY_BYTES, true);
    run_turns();
    assert_string_equal(rig.evictions, "b");
}

static void a_full_listener_evicts_from_the_address_with_the_most_connections(void **ctx)
{
    (void)ctx;
    arrive(0, 1, 0);
    applicant_report(&arrive(0, 2, 0)->applicant, 0, true);
    arrive(0, 2, 0), arrive(0, 2, 0), arrive(1, 3, 0);
    while (admission_queue_evict(rig.queues[0])) {
    }
    assert_string_equal(rig.evictions, "cad");
}

int main(void)
{
    tls_memory_install();
#define TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)
    const struct CMUnitTest tests[] = {
        TEST(listeners_and_their_addresses_take_turns),
        TEST(a_connection_precedes_new_ones_only_while_it_may_be_logging_in),
        TEST(turns_leave_half_of_the_time_unused),
        TEST(the_address_with_the_most_memory_loses_its_oldest_connections),
        TEST(many_small_addresses_do_not_displace_a_new_handshake),
        TEST(a_served_connection_is_evicted_only_for_unusual_memory),
        TEST(a_full_listener_evicts_from_the_address_with_the_most_connections),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
