/* Tests that HTTP request framing is unambiguous and independent of fragmentation. */
#include "check.h"

#include "wire/http_framing.h"

#define HOST   "Host: a\r\n"
#define PUT    "PUT /k HTTP/1.1\r\n" HOST
#define GET    "GET / HTTP/1.1\r\n" HOST
#define DELETE "DELETE /k HTTP/1.1\r\n" HOST

/* Feeds the text in chunks and returns the error, or NULL. *bad and *request receive the byte
 * counts from the start of the invalid line and of its request. */
static const char *feed_in_chunks(const char *text, size_t chunk, size_t *bad, size_t *request)
{
    struct http_framing f = {0};
    const char *wrong = NULL;
    size_t size = strlen(text), at = 0;
    *bad = *request = 0;
    for (; at < size && wrong == NULL; at += chunk) {
        size_t n = chunk < size - at ? chunk : size - at;
        wrong = http_framing_feed(&f, bytes_of(text + at, n), bad, request);
        if (wrong != NULL) {
            *bad += size - at - n;
            *request += size - at - n;
        }
    }
    if (wrong == NULL) {
        assert_int_equal(f.state, FRAMING_REQUEST_LINE); /* All input was parsed. */
        assert_int_equal(f.line_bytes, 0);
    }
    return wrong;
}

static void expect(const char *text, const char *words, const char *rejected)
{
    for (size_t chunk = 1; chunk <= strlen(text); chunk++) {
        size_t bad, request;
        const char *wrong = feed_in_chunks(text, chunk, &bad, &request);
        if ((wrong == NULL) != (words == NULL) || (words != NULL && strstr(wrong, words) == NULL)) {
            fail_msg("\"%s\" in chunks of %zu: got %s, expected %s", text, chunk, wrong, words);
        }
        if (words != NULL) {
            assert_string_equal(text + strlen(text) - bad, rejected);
            const char *first = strstr(text, PUT "Content-Length: 2\r\n\r\nab");
            assert_int_equal(request, first != NULL ? bad : strlen(text));
        }
    }
}

static void pipelined_requests_are_delimited(void **ctx)
{
    (void)ctx;
    static const char *const valid[] = {
        GET "\r\n",
        GET "\r\n" GET "Accept: */*\r\n\r\n",
        PUT "Content-Length: 3\r\n\r\na\r\n" GET "\r\n",
        PUT "content-length:3  \r\n\r\nabc" PUT "Content-Length: 0\r\n\r\n",
        PUT "Transfer-Encoding: Chunked\r\n\r\n3\r\na\r\n\r\n0a\r\n0123456789\r\n0\r\n\r\n" GET
            "\r\n",
        "GET / HTTP/1.0\r\n\r\n",
        "POST / HTTP/1.1\r\nhost:\r\n\r\n",
        "GET /\xc3\xa4 HTTP/1.1\r\n" HOST "\r\n",
        DELETE "Content-Length: 0\r\n\r\n",
        GET "Content-Length: 5\r\n\r\nGET /" GET "\r\n",
        GET "X: \t \"\xff\"\r\nEmpty:\r\n\r\n",
    };
    for (size_t i = 0; i < sizeof valid / sizeof *valid; i++) {
        expect(valid[i], NULL, NULL);
    }
}

static void ambiguous_request_is_rejected_at_invalid_line(void **ctx)
{
    (void)ctx;
    static const struct {
        const char *before, *line, *words;
    } cases[] = {
        {PUT "Content-Length: 1\r\n", "Content-Length: 37\r\n\r\nx",
         "more than one Content-Length"},
        {PUT "Content-Length: 1\r\n", "Content-Length: 1\r\n\r\nx", "more than one Content-Length"},
        {PUT, "Content-Length: 1, 1\r\n\r\nx", "invalid Content-Length"},
        {PUT, "Content-Length: +1\r\n\r\nx", "invalid Content-Length"},
        {PUT, "Content-Length: -1\r\n\r\nx", "invalid Content-Length"},
        {PUT, "Content-Length: 0x1\r\n\r\nx", "invalid Content-Length"},
        {PUT, "Content-Length: \r\n\r\nx", "invalid Content-Length"},
        {PUT, "Content-Length:\t1\r\n\r\nx", "invalid Content-Length"},
        {PUT, "Content-Length: 99999999999999999999\r\n\r\nx", "invalid Content-Length"},
        {PUT, "Content-Length :1\r\n\r\nx", "invalid header name"},
        {PUT, "Transfer-Encoding : chunked\r\n\r\n0\r\n\r\n", "invalid header name"},
        {PUT, "Transfer-Encoding: gzip, chunked\r\n\r\n", "Transfer-Encoding other"},
        {PUT, "Transfer-Encoding: chunked, gzip\r\n\r\n", "Transfer-Encoding other"},
        {PUT, "Transfer-Encoding:\tchunked\r\n\r\n", "Transfer-Encoding other"},
        {PUT, "Transfer-Encoding: xchunked\r\n\r\n", "Transfer-Encoding other"},
        {PUT,
         "Transfer-Encoding: chunked                                                      "
         "x\r\n\r\n",
         "Transfer-Encoding other"},
        {PUT "Transfer-Encoding: chunked\r\n", "Transfer-Encoding: chunked\r\n\r\n", "other"},
        {PUT "Transfer-Encoding: chunked\r\nContent-Length: 5\r\n", "\r\n0\r\n\r\n",
         "and Transfer"},
        {PUT "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n", "\r\n0\r\n\r\n",
         "and Transfer"},
        {"PUT /k HTTP/1.0\r\nTransfer-Encoding: chunked\r\n", "\r\n0\r\n\r\n", "in HTTP/1.0"},
        {DELETE "Content-Length: 5\r\n", "\r\nGET /", "a method that does not allow one"},
        {DELETE "Transfer-Encoding: chunked\r\n", "\r\n0\r\n\r\n",
         "a method that does not allow one"},
        {GET, " folded\r\n\r\n", "invalid header name"},
        {GET "X: a\r\n", "\tfolded: b\r\n\r\n", "invalid header name"},
        {GET, "X\r\n\r\n", "without a colon"},
        {GET, ": x\r\n\r\n", "invalid header name"},
        {GET, "X\xff: x\r\n\r\n", "invalid header name"},
        {GET, "X(: x\r\n\r\n", "invalid header name"},
        {GET, "X: a\rContent-Length: 5\r\n\r\n", "a CR within"},
        {GET, "X: a\nContent-Length: 5\r\n\r\n", "without CR"},
        {GET, "X: a\r\r\n\r\n", "a CR within"},
        {GET, "X: \x01\r\n\r\n", "a control character"},
        {GET, "\n", "without CR"},
        {GET, "Host: b\r\n\r\n", "more than one Host"},
        {"GET / HTTP/1.1\r\n", "\r\n", "no Host"},
        {"", "\r\nGET / HTTP/1.1\r\n", "an empty line"},
        {"", "GET / HTTP/1.1\n", "without CR"},
        {"", "GET / HTTP/2.0\r\n", "request line"},
        {"", "GET / a HTTP/1.1\r\n", "request line"},
        {"", "GET /\r\n", "request line"},
        {"", "GET /HTTP/1.1\r\n", "request line"},
        {"", "GET / xHTTP/1.1\r\n", "request line"},
        {"", "GET\t/ HTTP/1.1\r\n", "invalid method"},
        {"", " GET / HTTP/1.1\r\n", "invalid method"},
        {"", "\x94", "invalid method"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n", "5;x=y\r\n", "invalid chunk size"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n", "0x5\r\n", "invalid chunk size"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n", " 5\r\n", "invalid chunk size"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n", "-1\r\n", "invalid chunk size"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n", "\r\n", "invalid chunk size"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n", "ffffffffffffffff\r\n", "invalid chunk size"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n", "5\n", "without CR"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n1\r\na", "b\r\n0\r\n",
         "longer than its declared size"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n0\r\n", "Host: b\r\n\r\n", "a trailer"},
        {GET "\r\n" PUT "Content-Length: 2\r\n\r\nab", "b: GET / HTTP/1.1\r\n", "invalid method"},
    };
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        struct buffer text = {0};
        buffer_add_format(&text, "%s%s", cases[i].before, cases[i].line);
        expect(buffer_text(&text), cases[i].words, cases[i].line);
        buffer_close(&text);
    }
}

static void each_request_may_have_100_headers(void **ctx)
{
    (void)ctx;
    struct buffer head = {0}, text = {0};
    buffer_add_format(&head, GET);
    for (int i = 1; i < 100; i++) {
        buffer_add_format(&head, "a:\r\n");
    }
    buffer_add_format(&text, "%s\r\n", buffer_text(&head));
    buffer_add_format(&text, "%s\r\n", buffer_text(&head));
    expect(buffer_text(&text), NULL, NULL);
    buffer_add_format(&head, "b:\r\n\r\n");
    expect(buffer_text(&head), "too many headers", "b:\r\n\r\n");
    buffer_close(&head);
    buffer_close(&text);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(pipelined_requests_are_delimited),
        cmocka_unit_test(ambiguous_request_is_rejected_at_invalid_line),
        cmocka_unit_test(each_request_may_have_100_headers),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
