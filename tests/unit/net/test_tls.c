/* Tests for TLS streams over socket pairs. */
#include "check.h"

#include <sys/uio.h>

#include <openssl/ssl.h>

#include "net/tls/internal.h"
#include "net/tls/tls.h"

enum { SIDES_ROUNDS = 20 };

/* Each endpoint has its own key. */
static struct tls_key *keys[2];
static struct tls *sides[2], *keyless;

struct pair {
    int fds[2];
    struct tls_stream *streams[2];
};

static struct tls_key *new_key(const char *hosts)
{
    struct buffer pem = {0};
    struct errmsg errmsg = {""};
    struct tls_key *key = NULL;
    assert_int_equal(tls_key_generate(&pem, &errmsg), ERR_OK);
    if (tls_key_open(buffer_bytes(&pem), hosts, &key, &errmsg) != ERR_OK) {
        fail_msg("%s", errmsg.text);
    }
    buffer_close(&pem);
    return key;
}

static int make_sides(void **state)
{
    (void)state;
    struct errmsg errmsg = {""};
    for (int i = 0; i < 2; i++) {
        keys[i] = new_key("");
        assert_int_equal(tls_new(keys[i], &sides[i], &errmsg), ERR_OK);
    }
    assert_int_equal(tls_new(NULL, &keyless, &errmsg), ERR_OK);
    return 0;
}

static int free_sides(void **state)
{
    (void)state;
    for (int i = 0; i < 2; i++) {
        tls_free(sides[i]);
        tls_key_free(keys[i]);
    }
    tls_free(keyless);
    return 0;
}

static void open_pair(struct pair *p, struct tls *connects, enum tls_role accepts)
{
    assert_int_equal(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, p->fds), 0);
    p->streams[0] = tls_stream_new(connects, p->fds[0], TLS_ROLE_CLIENT);
    p->streams[1] = tls_stream_new(sides[1], p->fds[1], accepts);
}

static void close_pair(struct pair *p)
{
    for (int i = 0; i < 2; i++) {
        tls_stream_free(p->streams[i]);
        close(p->fds[i]);
    }
}

static void complete_handshake(struct pair *p)
{
    enum err left = ERR_BUSY, right = ERR_BUSY;
    struct errmsg errmsg = {""};
    for (int i = 0; i < SIDES_ROUNDS && (left != ERR_OK || right != ERR_OK); i++) {
        left = left == ERR_BUSY ? tls_stream_handshake(p->streams[0], &errmsg) : left;
        right = right == ERR_BUSY ? tls_stream_handshake(p->streams[1], &errmsg) : right;
    }
    assert_string_equal(errmsg.text, "");
    assert_int_equal(left, ERR_OK);
    assert_int_equal(right, ERR_OK);
}

static ssize_t write_some(struct tls_stream *s, const void *data, size_t size)
{
    return tls_stream_write(
        s, &(struct iovec){.iov_base = (void *)(uintptr_t)data, .iov_len = size}, 1);
}

static ssize_t read_some(struct tls_stream *s, void *data, size_t size)
{
    return tls_stream_read(s, &(struct iovec){.iov_base = data, .iov_len = size}, 1);
}

/* ---- Keys ------------------------------------------------------------------------------------ */

static void both_sides_learn_peer_key(void **state)
{
    (void)state;
    struct pair p;
    uint8_t hash[TLS_HASH_BYTES], bindings[2][TLS_HASH_BYTES];
    open_pair(&p, sides[0], TLS_ROLE_SERVER_MUTUAL);
    complete_handshake(&p);
    for (int i = 0; i < 2; i++) {
        assert_true(tls_stream_key(p.streams[i], hash));
        assert_memory_equal(hash, tls_key_hash(keys[1 - i]), sizeof hash);
        assert_true(tls_stream_binding(p.streams[i], bindings[i]));
    }
    assert_memory_equal(bindings[0], bindings[1], TLS_HASH_BYTES);
    close_pair(&p);
}

static void missing_key_is_rejected_when_required(void **state)
{
    (void)state;
    struct pair p;
    struct errmsg errmsg = {""};
    open_pair(&p, keyless, TLS_ROLE_SERVER_MUTUAL);
    enum err e = ERR_BUSY;
    for (int i = 0; i < SIDES_ROUNDS && e == ERR_BUSY; i++) {
        (void)tls_stream_handshake(p.streams[0], NULL);
        e = tls_stream_handshake(p.streams[1], &errmsg);
    }
    assert_int_equal(e, ERR_UNREACHABLE);
    assert_non_null(strstr(errmsg.text, "certificate"));
    char data[8];
    assert_true(read_some(p.streams[0], data, sizeof data) <= 0); /* The client sees the failure. */
    close_pair(&p);
}

static void client_needs_no_key(void **state)
{
    (void)state;
    struct pair p;
    uint8_t hash[TLS_HASH_BYTES];
    open_pair(&p, keyless, TLS_ROLE_SERVER);
    complete_handshake(&p);
    assert_false(tls_stream_key(p.streams[1], hash));
    assert_true(tls_stream_key(p.streams[0], hash));
    close_pair(&p);
}

static void key_round_trips_through_pem(void **state)
{
    (void)state;
    struct buffer pem = {0};
    struct tls_key *a, *b;
    char text[TLS_HASH_TEXT_MAX];
    struct tls_hashes hashes = {{0}};
    assert_int_equal(tls_key_generate(&pem, NULL), ERR_OK);
    assert_int_equal(tls_key_open(buffer_bytes(&pem), "a 10.0.0.1 ::1 b,c", &a, NULL), ERR_OK);
    assert_int_equal(tls_key_open(buffer_bytes(&pem), "", &b, NULL), ERR_OK);
    assert_memory_equal(tls_key_hash(a), tls_key_hash(b), TLS_HASH_BYTES);
    assert_int_equal(tls_hashes_add(&hashes, tls_hash_text(tls_key_hash(a), text), NULL), ERR_OK);
    assert_true(tls_hashes_contain(&hashes, tls_key_hash(b)));
    tls_key_free(b);
    b = new_key("");
    assert_false(tls_hashes_contain(&hashes, tls_key_hash(b)));
    tls_key_free(b);
    assert_int_equal(tls_hashes_add(&hashes, "0123,", NULL), ERR_INVALID);
    assert_int_equal(tls_key_open(bytes_of_string("no key"), "", &b, NULL), ERR_CORRUPT);
    tls_hashes_close(&hashes);
    tls_key_free(a);
    buffer_close(&pem);
}

/* ---- Data transfer --------------------------------------------------------------------------- */

/* Splits the remaining data into buffers of varying sizes. */
static int split_into_iovecs(const uint8_t *data, size_t size, struct iovec parts[])
{
    static const size_t sizes[] = {1,     2, 16383, 16384,  16385,  32768, 0,
                                   40000, 5, 7,     131071, 131072, 3,     500000};
    int count = 0;
    for (size_t at = 0; at < size; count++) {
        size_t part = sizes[(unsigned)count % (sizeof sizes / sizeof sizes[0])];
        part = part < size - at ? part : size - at;
        parts[count] = (struct iovec){.iov_base = (void *)(uintptr_t)(data + at), .iov_len = part};
        at += part;
    }
    return count;
}

static void vectored_writes_reach_slow_reader_intact(void **state)
{
    (void)state;
    static uint8_t data[2 << 20], got[sizeof data];
    struct iovec parts[100];
    struct pair p;
    size_t sent = 0, received = 0;
    bool had_to_wait = false;
    for (size_t i = 0; i < sizeof data; i++) {
        data[i] = (uint8_t)(i * 7 + i / 251);
    }
    open_pair(&p, sides[0], TLS_ROLE_SERVER);
    complete_handshake(&p);
    while (received < sizeof data) {
        ssize_t n = tls_stream_write(p.streams[0], parts,
                                     split_into_iovecs(data + sent, sizeof data - sent, parts));
        assert_true(n >= 0 || errno == EAGAIN);
        assert_int_equal(tls_stream_wants_write(p.streams[0]), n < 0);
        had_to_wait = had_to_wait || n < 0;
        sent += n > 0 ? (size_t)n : 0;
        size_t room = sizeof got - received;
        n = read_some(p.streams[1], got + received, room < 30000 ? room : 30000);
        assert_true(n >= 0 || errno == EAGAIN);
        received += n > 0 ? (size_t)n : 0;
    }
    assert_true(had_to_wait);
    assert_int_equal(sent, sizeof data);
    assert_memory_equal(got, data, sizeof data);
    close_pair(&p);
}

static void half_closed_stream_can_still_read(void **state)
{
    (void)state;
    struct pair p;
    char data[16];
    open_pair(&p, sides[0], TLS_ROLE_SERVER);
    complete_handshake(&p);
    assert_int_equal(write_some(p.streams[0], "question", 8), 8);
    tls_stream_shutdown(p.streams[0]);
    assert_int_equal(read_some(p.streams[1], data, sizeof data), 8);
    assert_true(tls_stream_has_more(p.streams[1])); /* The close notification is buffered. */
    assert_int_equal(read_some(p.streams[1], data, sizeof data), 0);
    assert_int_equal(write_some(p.streams[1], "answer", 6), 6);
    assert_int_equal(read_some(p.streams[0], data, sizeof data), 6);
    close_pair(&p);
}

/* ---- Invalid input --------------------------------------------------------------------------- */

static void plaintext_peer_is_detected(void **state)
{
    (void)state;
    struct pair p;
    struct errmsg errmsg = {""};
    open_pair(&p, sides[0], TLS_ROLE_SERVER);
    assert_int_equal(tls_stream_handshake(p.streams[0], &errmsg), ERR_BUSY);
    send_raw(p.fds[1], "HTTP/1.1 400 Bad Request", 24);
    assert_int_equal(tls_stream_handshake(p.streams[0], &errmsg), ERR_UNREACHABLE);
    assert_string_equal(errmsg.text, "peer does not use TLS");
    assert_int_equal(tls_stream_handshake(p.streams[0], &errmsg), ERR_UNREACHABLE);
    close_pair(&p);
}

/* Garbage after a valid prefix must close the stream cleanly. */
static void random_bytes_close_stream(void **state)
{
    (void)state;
    srand(1);
    for (int run = 0; run < 300; run++) {
        struct pair p;
        uint8_t junk[600];
        char data[16];
        open_pair(&p, keyless, TLS_ROLE_SERVER);
        if (run % 2 == 0) {
            complete_handshake(&p);
        } else { /* A ClientHello with corrupted bytes. */
            (void)tls_stream_handshake(p.streams[0], NULL);
            ssize_t size = recv(p.fds[1], junk, sizeof junk, 0);
            assert_true(size > 0);
            for (int i = 0; i < 3; i++) {
                junk[5 + rand() % (size - 5)] ^= (uint8_t)(1 + rand() % 255);
            }
            send_raw(p.fds[0], junk, (size_t)size);
        }
        for (size_t i = 0; i < sizeof junk; i++) {
            junk[i] = (uint8_t)rand();
        }
        junk[0] = (uint8_t)(0x14 + rand() % 4);
        junk[1] = junk[2] = 3;
        junk[3] = 1;
        send_raw(p.fds[0], junk, sizeof junk);
        ssize_t n = read_some(p.streams[1], data, sizeof data);
        assert_true(n == -1);
        if (errno != EAGAIN) {
            assert_int_equal(read_some(p.streams[1], data, sizeof data), -1);
            assert_int_equal(write_some(p.streams[1], "x", 1), -1);
        }
        close_pair(&p);
    }
}

static void key_update_flood_closes_connection(void **state)
{
    (void)state;
    struct pair p;
    char byte;
    open_pair(&p, keyless, TLS_ROLE_SERVER);
    SSL_CTX *context = SSL_CTX_new(TLS_client_method());
    SSL *client = SSL_new(context);
    SSL_set_fd(client, p.fds[0]);
    for (int i = 0; i < SIDES_ROUNDS && !tls_stream_is_up(p.streams[1]); i++) {
        (void)SSL_connect(client);
        (void)tls_stream_handshake(p.streams[1], NULL);
    }
    int accepted = 0;
    do {
        assert_int_equal(SSL_key_update(client, SSL_KEY_UPDATE_NOT_REQUESTED), 1);
        assert_int_equal(SSL_write(client, "x", 1), 1);
    } while (read_some(p.streams[1], &byte, 1) == 1 && ++accepted < 1000);
    assert_in_range(accepted, 32, 128);
    SSL_free(client);
    SSL_CTX_free(context);
    close_pair(&p);
}

static void one_read_decrypts_a_bounded_number_of_records(void **state)
{
    (void)state;
    enum { RECORDS = 600 };
    struct pair p;
    char data[64 * RECORDS];
    size_t size = 0;
    open_pair(&p, keyless, TLS_ROLE_SERVER);
    complete_handshake(&p);
    for (int i = 0; i < RECORDS; i++) { /* collect the records, then deliver them together */
        assert_int_equal(write_some(p.streams[0], "x", 1), 1);
        size += (size_t)read(p.fds[1], data + size, sizeof data - size);
    }
    assert_int_equal(write(p.fds[0], data, size), size);
    ssize_t first = read_some(p.streams[1], data, sizeof data);
    assert_in_range(first, 1, RECORDS - 1);
    assert_true(tls_stream_has_more(p.streams[1]));
    assert_int_equal(read_some(p.streams[1], data, sizeof data), RECORDS - first);
    close_pair(&p);
}

/* The binary may later run with a library that is newer than the headers. */
static void certificate_compression_is_disabled_with_any_headers(void **state)
{
    (void)state;
    enum { NO_RX_CERTIFICATE_COMPRESSION_BIT = 33 };
    SSL_CTX *context = SSL_CTX_new(TLS_method());
    tls_defer_verification(context);
    assert_true((SSL_CTX_get_options(context) & SSL_OP_BIT(NO_RX_CERTIFICATE_COMPRESSION_BIT)) !=
                0);
    SSL_CTX_free(context);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(both_sides_learn_peer_key),
        cmocka_unit_test(missing_key_is_rejected_when_required),
        cmocka_unit_test(key_update_flood_closes_connection),
        cmocka_unit_test(one_read_decrypts_a_bounded_number_of_records),
        cmocka_unit_test(client_needs_no_key),
        cmocka_unit_test(key_round_trips_through_pem),
        cmocka_unit_test(vectored_writes_reach_slow_reader_intact),
        cmocka_unit_test(half_closed_stream_can_still_read),
        cmocka_unit_test(plaintext_peer_is_detected),
        cmocka_unit_test(random_bytes_close_stream),
        cmocka_unit_test(certificate_compression_is_disabled_with_any_headers),
    };
    return cmocka_run_group_tests(tests, make_sides, free_sides);
}
