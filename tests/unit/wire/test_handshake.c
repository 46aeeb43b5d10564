/* Tests for the encoding of peer handshakes and exit proofs. */
#include "check.h"

#include "wire/exit_proof.h"
#include "wire/handshake.h"
#include "wire/writer.h"

static struct handshake sample(void)
{
    struct handshake h = {.cluster_id = 0xfeedfacecafebeef,
                          .cluster = "prod",
                          .node_id = 42,
                          .node = "n1",
                          .last = {.index = 318, .term = 7}};
    h.bootstrap_hash = 0x5555555555555555;
    memset(h.incarnation.hash, 0xaa, sizeof h.incarnation.hash);
    return h;
}

static enum err decode_hello(struct bytes input)
{
    struct handshake h;
    return handshake_decode(input, &h);
}

static enum err decode_reply(struct bytes input)
{
    struct handshake_reply a;
    return handshake_reply_decode(input, &a);
}

static void assert_same(const struct handshake *a, const struct handshake *b)
{
    assert_true(a->cluster_id == b->cluster_id);
    assert_string_equal(a->cluster, b->cluster);
    assert_true(a->node_id == b->node_id);
    assert_string_equal(a->node, b->node);
    assert_true(a->bootstrap_hash == b->bootstrap_hash);
    assert_memory_equal(&a->incarnation, &b->incarnation, sizeof a->incarnation);
    assert_true(a->last.index == b->last.index);
    assert_true(a->last.term == b->last.term);
}

static void hello_round_trips(void **state)
{
    (void)state;
    struct handshake h = sample(), back;
    struct buffer b = {0};
    handshake_encode(&h, &b);
    assert_int_equal(handshake_decode(buffer_bytes(&b), &back), ERR_OK);
    assert_same(&back, &h);
    assert_exact_length_required(buffer_bytes(&b), decode_hello);
    buffer_close(&b);
}

static void reply_round_trips(void **state)
{
    (void)state;
    struct handshake_reply a = {.verdict = ERR_WRONG_CLUSTER,
                                .message = "n2 belongs to cluster \"test\"",
                                .self = sample()};
    struct buffer b = {0};
    handshake_reply_encode(&a, &b);
    struct handshake_reply back;
    assert_int_equal(handshake_reply_decode(buffer_bytes(&b), &back), ERR_OK);
    assert_int_equal(back.verdict, ERR_WRONG_CLUSTER);
    assert_string_equal(back.message, a.message);
    assert_same(&back.self, &a.self);
    assert_exact_length_required(buffer_bytes(&b), decode_reply);
    buffer_close(&b);
}

static void largest_handshake_fits_in_frame(void **state)
{
    (void)state;
    struct handshake_reply a = {.verdict = ERR_OUTCOME_UNKNOWN, .self = sample()};
    memset(a.message, 's', HANDSHAKE_MESSAGE_MAX);
    memset(a.self.cluster, 'c', HANDSHAKE_NAME_MAX);
    memset(a.self.node, 'n', HANDSHAKE_NAME_MAX);
    struct buffer b = {0};
    handshake_reply_encode(&a, &b);
    assert_true(b.size <= HANDSHAKE_BYTES_MAX);
    assert_int_equal(decode_reply(buffer_bytes(&b)), ERR_OK);
    buffer_close(&b);
}

static void version_mismatch_is_reported_regardless_of_payload(void **state)
{
    (void)state;
    struct buffer b = {0};
    write_array(&b, 12);
    write_text(&b, "moonkeeper");
    write_u64(&b, HANDSHAKE_VERSION + 1);
    write_text(&b, "something new");
    assert_int_equal(decode_hello(buffer_bytes(&b)), ERR_VERSION);
    assert_int_equal(decode_reply(buffer_bytes(&b)), ERR_VERSION);
    buffer_close(&b);
}

static void version_check_ignores_other_frames(void **state)
{
    (void)state;
    struct buffer b = {0};
    write_array(&b, 2);
    write_text(&b, "other");
    write_u64(&b, HANDSHAKE_VERSION - 1);
    assert_int_equal(handshake_check_version(buffer_bytes(&b), NULL), ERR_OK);
    assert_int_equal(handshake_check_version(bytes_of_string("GET /"), NULL), ERR_OK);
    buffer_close(&b);
}

static void other_protocols_are_rejected(void **state)
{
    (void)state;
    assert_int_equal(decode_hello(bytes_of_string("GET / HTTP/1.1\r\n")), ERR_INVALID);
    struct handshake h = sample();
    struct buffer b = {0};
    handshake_encode(&h, &b);
    b.data[2] = 'M'; /* Wrong magic. */
    assert_int_equal(decode_hello(buffer_bytes(&b)), ERR_INVALID);
    buffer_clear(&b);
    h.node_id = 0; /* Invalid node ID. */
    handshake_encode(&h, &b);
    assert_int_equal(decode_hello(buffer_bytes(&b)), ERR_INVALID);
    buffer_close(&b);
}

static void unknown_verdict_is_a_rejection(void **state)
{
    (void)state;
    struct handshake_reply a = {.verdict = ERR_OK, .self = sample()};
    struct buffer b = {0};
    handshake_reply_encode(&a, &b);
    uint8_t *ok = memmem(b.data, b.size, "\xa2ok", 3);
    assert_non_null(ok);
    ok[1] = 'k';
    struct handshake_reply back;
    assert_int_equal(handshake_reply_decode(buffer_bytes(&b), &back), ERR_OK);
    assert_int_equal(back.verdict, ERR_INVALID);
    buffer_close(&b);
}

static void exit_proof_round_trips(void **state)
{
    (void)state;
    struct exit_proof d = {.id = 0xfeedfacecafebeef}, back;
    memset(d.secret, 0x5a, sizeof d.secret);
    uint8_t encoded[EXIT_PROOF_BYTES];
    exit_proof_encode(&d, encoded);
    assert_true(exit_proof_decode(bytes_of(encoded, sizeof encoded), &back));
    assert_true(back.id == d.id);
    assert_memory_equal(back.secret, d.secret, sizeof d.secret);
    assert_false(exit_proof_decode(bytes_of(encoded, sizeof encoded - 1), &back));
    encoded[7]++; /* another version */
    assert_false(exit_proof_decode(bytes_of(encoded, sizeof encoded), &back));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(hello_round_trips),
        cmocka_unit_test(reply_round_trips),
        cmocka_unit_test(largest_handshake_fits_in_frame),
        cmocka_unit_test(version_mismatch_is_reported_regardless_of_payload),
        cmocka_unit_test(version_check_ignores_other_frames),
        cmocka_unit_test(other_protocols_are_rejected),
        cmocka_unit_test(unknown_verdict_is_a_rejection),
        cmocka_unit_test(exit_proof_round_trips),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
