/* Tests for the encoding of log entries and memberships. */
#include "check.h"

#include "wire/entry.h"
#include "wire/membership.h"
#include "wire/writer.h"

static struct entry sample(void)
{
    struct entry e = {.kind = ENTRY_COMMAND,
                      .machine = bytes_of_string("kv"),
                      .seq = 1234567,
                      .first_sent_ms = 86400000,
                      .cluster_time_ms = 86400123,
                      .wall_ms = 1700000000123,
                      .payload = bytes_of_string("a payload")};
    memset(e.session, 0xab, sizeof e.session);
    return e;
}

static enum err decode_entry(struct bytes input)
{
    struct entry out;
    return entry_decode(input, &out);
}

static void entry_round_trips(void **state)
{
    (void)state;
    for (unsigned kind = 0; kind < ENTRY_KIND_COUNT; kind++) {
        struct entry e = sample();
        e.kind = (enum entry_kind)kind;
        struct buffer b = {0};
        entry_encode(&e, &b);
        struct entry back;
        assert_int_equal(entry_decode(buffer_bytes(&b), &back), ERR_OK);
        assert_int_equal(back.kind, e.kind);
        assert_bytes(back.machine, e.machine);
        assert_memory_equal(back.session, e.session, sizeof e.session);
        assert_true(back.seq == e.seq);
        assert_true(back.first_sent_ms == e.first_sent_ms);
        assert_true(back.cluster_time_ms == e.cluster_time_ms);
        assert_true(back.wall_ms == e.wall_ms);
        assert_bytes(back.payload, e.payload);
        assert_int_equal(entry_peek_kind(buffer_bytes(&b)), kind);
        buffer_close(&b);
    }
}

static void entry_without_session_is_small(void **state)
{
    (void)state;
    struct entry noop = {.kind = ENTRY_NOOP};
    struct buffer b = {0};
    entry_encode(&noop, &b);
    assert_int_equal(b.size, 11);
    struct entry back;
    assert_int_equal(entry_decode(buffer_bytes(&b), &back), ERR_OK);
    assert_int_equal(back.session[0], 0);
    buffer_close(&b);
}

static void truncated_entry_is_rejected(void **state)
{
    (void)state;
    struct entry e = sample();
    struct buffer b = {0};
    entry_encode(&e, &b);
    assert_exact_length_required(buffer_bytes(&b), decode_entry);
    assert_survives_mutation(buffer_bytes(&b), decode_entry);
    buffer_close(&b);
}

static void entry_kind_names_are_unique(void **state)
{
    (void)state;
    for (unsigned a = 0; a <= ENTRY_KIND_COUNT; a++) {
        for (unsigned b = 0; b < a; b++) {
            assert_string_not_equal(entry_kind_name((enum entry_kind)a),
                                    entry_kind_name((enum entry_kind)b));
        }
    }
    assert_string_equal(entry_kind_name(ENTRY_NOOP), "noop");
    assert_string_equal(entry_kind_name(ENTRY_KIND_COUNT), "unknown");
}

static void invalid_bytes_have_no_entry_kind(void **state)
{
    (void)state;
    assert_int_equal(entry_peek_kind(bytes_of("", 0)), ENTRY_KIND_COUNT);
    assert_int_equal(entry_peek_kind(bytes_of("\x98", 1)), ENTRY_KIND_COUNT);
    assert_int_equal(entry_peek_kind(bytes_of("\x97\x00", 2)), ENTRY_KIND_COUNT);
    assert_int_equal(entry_peek_kind(bytes_of("\x98\x08", 2)), ENTRY_KIND_COUNT);
}

static void invalid_machine_name_or_session_size_is_rejected(void **state)
{
    (void)state;
    char name[ENTRY_MACHINE_NAME_MAX + 2] = {0};
    memset(name, 'm', ENTRY_MACHINE_NAME_MAX + 1);
    static const size_t session_sizes[] = {0, 15, 16, 17};
    static const enum err verdicts[] = {ERR_OK, ERR_INVALID, ERR_OK, ERR_TOO_LARGE};
    struct buffer b = {0};
    for (unsigned i = 0; i < 4; i++) {
        buffer_clear(&b);
        write_array(&b, 8);
        write_u64(&b, 1);
        write_text(&b, name + 1);
        write_bin(&b, bytes_of(name, session_sizes[i]));
        for (int zeros = 0; zeros < 4; zeros++) {
            write_u64(&b, 0);
        }
        write_bin(&b, bytes_of("", 0));
        assert_int_equal(decode_entry(buffer_bytes(&b)), verdicts[i]);
    }
    buffer_clear(&b);
    write_array(&b, 8);
    write_u64(&b, 1);
    write_text(&b, name);
    write_bin(&b, bytes_of("", 0));
    write_u64(&b, 0);
    write_u64(&b, 0);
    write_bin(&b, bytes_of("", 0));
    assert_int_equal(decode_entry(buffer_bytes(&b)), ERR_TOO_LARGE);
    buffer_close(&b);
}

/* ---- Memberships ----------------------------------------------------------------------------- */

static struct membership three_members(void)
{
    struct membership m = {.count = 3};
    for (uint32_t i = 0; i < m.count; i++) {
        snprintf(m.at[i].name, sizeof m.at[i].name, "n%u", i + 1);
        snprintf(m.at[i].address, sizeof m.at[i].address, "127.0.0.1:71%u8", i + 1);
        m.at[i].id = i + 1;
        m.at[i].voter = i != 2;
    }
    m.at[2].will_vote = true;
    memset(m.at[1].key, 0xab, sizeof m.at[1].key);
    m.invited_count = 1;
    strcpy(m.invited[0].name, "n4");
    strcpy(m.invited[0].address, "127.0.0.1:7148");
    m.invited[0].will_vote = true;
    for (raft_id id = 77; id < 79; id++) {
        struct membership_member *gone = &m.at[m.count++];
        *gone = (struct membership_member){.id = id, .name = "gone"};
        membership_remove(&m, gone);
    }
    return m;
}

static enum err decode_membership(struct bytes input)
{
    struct membership out;
    return membership_decode(input, &out);
}

static void membership_round_trips(void **state)
{
    (void)state;
    struct membership m = three_members();
    struct buffer b = {0};
    membership_encode(&m, &b);
    struct membership back;
    assert_int_equal(membership_decode(buffer_bytes(&b), &back), ERR_OK);
    assert_int_equal(back.count, 3);
    for (uint32_t i = 0; i < 3; i++) {
        assert_true(back.at[i].id == m.at[i].id);
        assert_string_equal(back.at[i].name, m.at[i].name);
        assert_string_equal(back.at[i].address, m.at[i].address);
        assert_int_equal(back.at[i].voter, m.at[i].voter);
        assert_int_equal(back.at[i].will_vote, m.at[i].will_vote);
        assert_memory_equal(back.at[i].key, m.at[i].key, sizeof m.at[i].key);
    }
    assert_int_equal(back.invited_count, 1);
    assert_string_equal(membership_find_invitation(&back, "n4")->address, "127.0.0.1:7148");
    assert_true(back.invited[0].will_vote);
    assert_null(membership_find_invitation(&back, "n1"));
    assert_int_equal(back.removed_count, 2);
    assert_true(membership_was_removed(&back, 78));
    assert_false(membership_was_removed(&back, 79));
    assert_true(membership_name_was_removed(&back, "gone"));
    assert_false(membership_name_was_removed(&back, "n1"));
    struct raft_members members;
    membership_to_raft(&back, &members);
    assert_int_equal(members.count, 3);
    assert_true(members.at[1].id == 2);
    assert_true(members.at[1].voter);
    assert_false(members.at[2].voter);
    assert_ptr_equal(membership_find(&back, 3), &back.at[2]);
    assert_null(membership_find_name(&back, "n4"));
    assert_exact_length_required(buffer_bytes(&b), decode_membership);
    assert_survives_mutation(buffer_bytes(&b), decode_membership);
    buffer_close(&b);
}

static void duplicate_or_unnamed_member_is_rejected(void **state)
{
    (void)state;
    struct buffer b = {0};
    struct membership m = three_members();
    m.at[2].id = m.at[0].id;
    membership_encode(&m, &b);
    assert_int_equal(decode_membership(buffer_bytes(&b)), ERR_INVALID);
    m = three_members();
    strcpy(m.at[2].name, "n1");
    buffer_clear(&b);
    membership_encode(&m, &b);
    assert_int_equal(decode_membership(buffer_bytes(&b)), ERR_INVALID);
    m = three_members();
    m.at[1].name[0] = 0;
    buffer_clear(&b);
    membership_encode(&m, &b);
    assert_int_equal(decode_membership(buffer_bytes(&b)), ERR_INVALID);
    m = three_members();
    m.at[1].id = 0;
    buffer_clear(&b);
    membership_encode(&m, &b);
    assert_int_equal(decode_membership(buffer_bytes(&b)), ERR_INVALID);
    m = three_members();
    m.removed[1].id = m.at[0].id; /* Both removed and a member. */
    buffer_clear(&b);
    membership_encode(&m, &b);
    assert_int_equal(decode_membership(buffer_bytes(&b)), ERR_INVALID);
    m = three_members();
    strcpy(m.invited[0].name, "n1"); /* Both invited and a member. */
    buffer_clear(&b);
    membership_encode(&m, &b);
    assert_int_equal(decode_membership(buffer_bytes(&b)), ERR_INVALID);
    buffer_close(&b);
}

static void oldest_removed_member_is_evicted(void **state)
{
    (void)state;
    struct membership m = {0};
    for (raft_id id = 1; id <= MEMBERSHIP_REMOVED_MAX + 1; id++) {
        m.at[0].id = id;
        m.count = 1;
        membership_remove(&m, &m.at[0]);
    }
    assert_int_equal(m.removed_count, MEMBERSHIP_REMOVED_MAX);
    assert_false(membership_was_removed(&m, 1));
    assert_true(membership_was_removed(&m, 2));
    assert_int_equal(m.count, 0);
}

static void too_many_members_and_other_versions_are_rejected(void **state)
{
    (void)state;
    struct buffer b = {0};
    write_array(&b, 4);
    write_u64(&b, 3);
    write_array(&b, RAFT_MEMBERS_MAX + 1);
    for (unsigned i = 0; i <= RAFT_MEMBERS_MAX; i++) {
        char name[16];
        snprintf(name, sizeof name, "n%u", i);
        write_array(&b, 7);
        write_u64(&b, i + 1);
        write_text(&b, name);
        write_text(&b, "");
        write_u64(&b, 0);
        write_u64(&b, 2);
        write_bin(&b, bytes_of("", 0));
        write_bin(&b, bytes_of("", 0));
    }
    write_array(&b, 0);
    write_array(&b, 0);
    assert_int_equal(decode_membership(buffer_bytes(&b)), ERR_INVALID);
    buffer_clear(&b);
    write_array(&b, 3);
    write_u64(&b, 1);
    write_array(&b, 0);
    write_array(&b, 0);
    assert_int_equal(decode_membership(buffer_bytes(&b)), ERR_VERSION);
    buffer_close(&b);
}

static void out_of_range_time_is_rejected(void **state)
{
    (void)state;
    const int64_t times[] = {-1, INT64_MIN, ENTRY_TIME_MS_MAX + 1, INT64_MAX};
    for (size_t i = 0; i < sizeof times / sizeof times[0]; i++) {
        struct entry wrong[] = {
            {.first_sent_ms = times[i]}, {.cluster_time_ms = times[i]}, {.wall_ms = times[i]}};
        for (size_t j = 0; j < 3; j++) {
            struct buffer body = {0};
            struct entry e;
            entry_encode(&wrong[j], &body);
            assert_int_equal(entry_decode(buffer_bytes(&body), &e), ERR_INVALID);
            buffer_close(&body);
        }
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(out_of_range_time_is_rejected),
        cmocka_unit_test(entry_round_trips),
        cmocka_unit_test(entry_without_session_is_small),
        cmocka_unit_test(truncated_entry_is_rejected),
        cmocka_unit_test(entry_kind_names_are_unique),
        cmocka_unit_test(invalid_bytes_have_no_entry_kind),
        cmocka_unit_test(invalid_machine_name_or_session_size_is_rejected),
        cmocka_unit_test(membership_round_trips),
        cmocka_unit_test(duplicate_or_unnamed_member_is_rejected),
        cmocka_unit_test(oldest_removed_member_is_evicted),
        cmocka_unit_test(too_many_members_and_other_versions_are_rejected),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
