#include "net/wrong_port.h"

#include <string.h>

#include "wire/rpc.h"
#include "wire/writer.h"

enum protocol { PROTOCOL_UNKNOWN, PROTOCOL_TLS, PROTOCOL_HTTP, PROTOCOL_RPC, PROTOCOL_PEER };

static enum protocol detect_protocol(struct bytes first)
{
    if (first.size < 2) {
        return PROTOCOL_UNKNOWN;
    }
    uint8_t a = first.data[0], b = first.data[1];
    if (a == 0x16 && b == 0x03) { /* A handshake record, and the major version of TLS. */
        return PROTOCOL_TLS;
    }
    if (a >= 'A' && a <= 'Z' && b >= 'A' && b <= 'Z') { /* The name of a method. */
        return PROTOCOL_HTTP;
    }
    /* In MessagePack, a request starts as [0, ...] of length 4, and a notification as [2, ...] of
     * length 3. */
    if ((a == 0x94 && b == 0x00) || (a == 0x93 && b == 0x02)) {
        return PROTOCOL_RPC;
    }
    /* Two zero bytes begin the length prefix of a short peer frame. */
    return a == 0 && b == 0 ? PROTOCOL_PEER : PROTOCOL_UNKNOWN;
}

const char *wrong_port_guess(struct bytes first, const char *fallback)
{
    switch (detect_protocol(first)) {
    case PROTOCOL_TLS:
        return "unexpected TLS handshake";
    case PROTOCOL_HTTP:
        return "possibly an HTTP client on the wrong port";
    case PROTOCOL_RPC:
        return "possibly an RPC client on the wrong port";
    case PROTOCOL_PEER:
        return "possibly a peer node on the wrong port";
    case PROTOCOL_UNKNOWN:
        break;
    }
    return fallback;
}

/* The body is the message and a newline. */
static void write_http(struct buffer *out, const char *message)
{
    buffer_add_format(out,
                      "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\n"
                      "Content-Length: %zu\r\nConnection: close\r\n\r\n%s\n",
                      strlen(message) + 1, message);
}

static void write_rpc(struct buffer *out, const char *message)
{
    struct buffer params = {0};
    write_array(&params, 1);
    write_text(&params, message);
    rpc_write_notify(out, bytes_of_string(WRONG_PORT_METHOD), buffer_bytes(&params));
    buffer_close(&params);
}

void wrong_port_reply(struct stream *s, struct bytes first, const char *message)
{
    struct buffer out = {0};
    switch (detect_protocol(first)) {
    case PROTOCOL_HTTP:
    case PROTOCOL_TLS:
        write_http(&out, message);
        break;
    case PROTOCOL_RPC:
        write_rpc(&out, message);
        break;
    case PROTOCOL_PEER:
    case PROTOCOL_UNKNOWN:
        return;
    }
    (void)stream_write_some(s, out.data, out.size);
    buffer_close(&out);
}
