/* Requests are taken apart in one way only, however their bytes arrive. */
#include "check.h"

#include "wire/http_framing.h"

#define HOST   "Host: a\r\n"
#define PUT    "PUT /k HTTP/1.1\r\n" HOST
#define GET    "GET / HTTP/1.1\r\n" HOST
#define DELETE "DELETE /k HTTP/1.1\r\n" HOST

/* What is wrong, when it all comes in pieces of so many bytes; bad: how many are of the wrong line
 * and behind it; request: the same, of its request. */
static const char *take(const char *text, size_t chunk, size_t *bad, size_t *request)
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
        assert_int_equal(f.state, FRAMING_REQUEST_LINE); /* it has been understood to its end */
        assert_int_equal(f.line_bytes, 0);
    }
    return wrong;
}

static void expect(const char *text, const char *words, const char *rejected)
{
    for (size_t chunk = 1; chunk <= strlen(text); chunk++) {
        size_t bad, request;
        const char *wrong = take(text, chunk, &bad, &request);
        if ((wrong == NULL) != (words == NULL) || (words != NULL && strstr(wrong, words) == NULL)) {
            fail_msg("\"%s\" in pieces of %zu: %s, not %s", text, chunk, wrong, words);
        }
        if (words != NULL) {
            assert_string_equal(text + strlen(text) - bad, rejected);
            const char *first = strstr(text, PUT "Content-Length: 2\r\n\r\nab");
            assert_int_equal(request, first != NULL ? bad : strlen(text));
        }
    }
}

static void requests_are_taken_one_after_the_other(void **ctx)
{
    (void)ctx;
    static const char *const sound[] = {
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
    for (size_t i = 0; i < sizeof sound / sizeof *sound; i++) {
        expect(sound[i], NULL, NULL);
    }
}

static void what_has_two_readings_is_rejected_from_its_line_on(void **ctx)
{
    (void)ctx;
    static const struct {
        const char *before, *line, *words;
    } cases[] = {
        {PUT "Content-Length: 1\r\n", "Content-Length: 37\r\n\r\nx",
         "more than one Content-Length"},
        {PUT "Content-Length: 1\r\n", "Content-Length: 1\r\n\r\nx", "more than one Content-Length"},
        {PUT, "Content-Length: 1, 1\r\n\r\nx", "no number"},
        {PUT, "Content-Length: +1\r\n\r\nx", "no number"},
        {PUT, "Content-Length: -1\r\n\r\nx", "no number"},
        {PUT, "Content-Length: 0x1\r\n\r\nx", "no number"},
        {PUT, "Content-Length: \r\n\r\nx", "no number"},
        {PUT, "Content-Length:\t1\r\n\r\nx", "no number"},
        {PUT, "Content-Length: 99999999999999999999\r\n\r\nx", "no number"},
        {PUT, "Content-Length :1\r\n\r\nx", "header's name"},
        {PUT, "Transfer-Encoding : chunked\r\n\r\n0\r\n\r\n", "header's name"},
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
        {DELETE "Content-Length: 5\r\n", "\r\nGET /", "a method that has none"},
        {DELETE "Transfer-Encoding: chunked\r\n", "\r\n0\r\n\r\n", "a method that has none"},
        {GET, " folded\r\n\r\n", "header's name"},
        {GET "X: a\r\n", "\tfolded: b\r\n\r\n", "header's name"},
        {GET, "X\r\n\r\n", "without a colon"},
        {GET, ": x\r\n\r\n", "header's name"},
        {GET, "X\xff: x\r\n\r\n", "header's name"},
        {GET, "X(: x\r\n\r\n", "header's name"},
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
        {"", "GET\t/ HTTP/1.1\r\n", "a method"},
        {"", " GET / HTTP/1.1\r\n", "a method"},
        {"", "\x94", "a method"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n", "5;x=y\r\n", "size of a chunk"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n", "0x5\r\n", "size of a chunk"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n", " 5\r\n", "size of a chunk"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n", "-1\r\n", "size of a chunk"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n", "\r\n", "size of a chunk"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n", "ffffffffffffffff\r\n", "size of a chunk"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n", "5\n", "without CR"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n1\r\na", "b\r\n0\r\n", "longer than it says"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n0\r\n", "Host: b\r\n\r\n", "a trailer"},
        {GET "\r\n" PUT "Content-Length: 2\r\n\r\nab", "b: GET / HTTP/1.1\r\n", "a method"},
    };
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        struct buffer text = {0};
        buffer_add_format(&text, "%s%s", cases[i].before, cases[i].line);
        expect(buffer_text(&text), cases[i].words, cases[i].line);
        buffer_close(&text);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(requests_are_taken_one_after_the_other),
        cmocka_unit_test(what_has_two_readings_is_rejected_from_its_line_on),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
