/* Tests how the leader derives its lease from a majority of promises. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>

#include "raft/raft_internal.h"

enum { START_US = 1000000, LEASE_US = 100000 };

static struct raft *new_core(uint32_t voters, uint32_t learners, uint32_t drift_permille)
{
    struct raft_options options = {.self = 1,
                                   .election_min_us = 150000,
                                   .election_max_us = 300000,
                                   .heartbeat_us = 50000,
                                   .lease_us = LEASE_US,
                                   .drift_permille = drift_permille,
                                   .window_entries = 8,
                                   .window_bytes = 1000,
                                   .append_entries_max = 4,
                                   .append_bytes_max = 200,
                                   .uncommitted_bytes_max = 2000,
                                   .transfer_timeout_us = 150000};
    struct raft_boot boot = {.now_us = START_US, .members = {.count = voters + learners}};
    for (uint32_t i = 0; i < boot.members.count; i++) {
        boot.members.at[i] = (struct raft_member){.id = i + 1, .voter = i < voters};
    }
    return raft_new(&options, &boot);
}

static void persist_all(struct raft *r, const struct raft_effects *e)
{
    struct raft_event done = {.type = RAFT_EVENT_PERSISTED, .now_us = r->now_us};
    done.persisted.write_seq = e->persist.write_seq;
    if (e->persist.lo != e->persist.hi) {
        done.persisted.last = trail_last(&r->trail);
    }
    struct raft_effects after;
    raft_step(r, &done, &after);
    if (after.persist.write_seq != 0) {
        persist_all(r, &after);
    }
}

static void receive(struct raft *r, struct raft_message m, uint64_t now_us)
{
    m.to = 1;
    m.term = r->term;
    struct raft_event event = {.type = RAFT_EVENT_RECEIVE, .now_us = now_us, .receive.message = &m};
    struct raft_effects e;
    raft_step(r, &event, &e);
    if (e.persist.write_seq != 0) {
        persist_all(r, &e);
    }
}

static struct raft *make_leader(uint32_t voters, uint32_t learners, uint32_t drift_permille)
{
    struct raft *r = new_core(voters, learners, drift_permille);
    struct raft_event campaign = {.type = RAFT_EVENT_CAMPAIGN, .now_us = START_US};
    struct raft_effects e;
    raft_step(r, &campaign, &e);
    persist_all(r, &e);
    for (raft_id id = 2; raft_role(r) != RAFT_LEADER; id++) {
        receive(r,
                (struct raft_message){
                    .type = RAFT_MESSAGE_VOTE_REPLY, .from = id, .vote_reply.granted = true},
                START_US);
    }
    return r;
}

/* Delivers an acknowledgment of the append sent at sent_us. */
static void acknowledge(struct raft *r, raft_id from, uint64_t sent_us, uint64_t now_us)
{
    receive(r,
            (struct raft_message){
                .type = RAFT_MESSAGE_APPEND_REPLY, .from = from, .append_reply.sent_us = sent_us},
            now_us);
}

static void lease_starts_at_send_time_acknowledged_by_majority(void **state)
{
    (void)state;
    struct raft *r = make_leader(5, 0, 0);
    assert_false(raft_has_lease(r, START_US));
    acknowledge(r, 2, START_US, START_US + 20000);
    assert_false(raft_has_lease(r, START_US + 20000));
    acknowledge(r, 3, START_US + 10000, START_US + 30000);
    /* The majority is nodes 1, 3 and 2, and node 2 has the oldest timestamp. */
    assert_true(raft_has_lease(r, START_US + LEASE_US - 1));
    assert_false(raft_has_lease(r, START_US + LEASE_US));
    acknowledge(r, 4, START_US + 25000, START_US + 30000);
    assert_true(raft_has_lease(r, START_US + 10000 + LEASE_US - 1));
    assert_false(raft_has_lease(r, START_US + 10000 + LEASE_US));
    raft_free(r);
}

static void lease_is_shortened_by_twice_the_drift(void **state)
{
    (void)state;
    struct raft *r = make_leader(3, 0, 100);
    acknowledge(r, 2, START_US, START_US + 1000);
    assert_true(raft_has_lease(r, START_US + LEASE_US * 8 / 10 - 1));
    assert_false(raft_has_lease(r, START_US + LEASE_US * 8 / 10));
    raft_free(r);
}

static void learners_and_nonmembers_do_not_count(void **state)
{
    (void)state;
    struct raft *r = make_leader(3, 2, 0);
    acknowledge(r, 4, START_US, START_US + 1000);
    acknowledge(r, 5, START_US, START_US + 1000);
    acknowledge(r, 9, START_US, START_US + 1000);
    assert_false(raft_has_lease(r, START_US + 1000));
    raft_free(r);
}

static void future_timestamp_is_ignored(void **state)
{
    (void)state;
    struct raft *r = make_leader(3, 0, 0);
    acknowledge(r, 2, START_US + 500000, START_US + 1000);
    assert_false(raft_has_lease(r, START_US + 1000));
    raft_free(r);
}

static void single_voter_holds_lease(void **state)
{
    (void)state;
    struct raft *r = make_leader(1, 0, 0);
    assert_true(raft_has_lease(r, START_US));
    raft_free(r);
}

static void transfer_revokes_lease_for_rest_of_term(void **state)
{
    (void)state;
    struct raft *r = make_leader(3, 0, 0);
    receive(r,
            (struct raft_message){.type = RAFT_MESSAGE_APPEND_REPLY,
                                  .from = 2,
                                  .append_reply = {.match = 1, .sent_us = START_US}},
            START_US);
    assert_true(raft_has_lease(r, START_US));
    struct raft_event transfer = {.type = RAFT_EVENT_TRANSFER, .now_us = START_US};
    transfer.transfer.target = 2;
    struct raft_effects e;
    raft_step(r, &transfer, &e);
    assert_int_equal(e.result, ERR_OK);
    assert_false(raft_has_lease(r, START_US));
    /* Later acknowledgments do not restore the lease in this term. */
    acknowledge(r, 2, START_US + 149999, START_US + 149999);
    acknowledge(r, 3, START_US + 149999, START_US + 149999);
    assert_int_equal(raft_role(r), RAFT_LEADER);
    assert_false(raft_has_lease(r, START_US + 149999));
    raft_term term = raft_current_term(r);
    struct raft_event timeout = {.type = RAFT_EVENT_TIMEOUT, .now_us = START_US + 150000};
    raft_step(r, &timeout, &e);
    assert_int_equal(raft_role(r), RAFT_CANDIDATE);
    assert_int_equal(raft_current_term(r), term + 1);
    raft_free(r);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(lease_starts_at_send_time_acknowledged_by_majority),
        cmocka_unit_test(lease_is_shortened_by_twice_the_drift),
        cmocka_unit_test(learners_and_nonmembers_do_not_count),
        cmocka_unit_test(future_timestamp_is_ignored),
        cmocka_unit_test(single_voter_holds_lease),
        cmocka_unit_test(transfer_revokes_lease_for_rest_of_term),
    };
    return cmocka_run_group_tests_name("raft/lease", tests, NULL, NULL);
}
