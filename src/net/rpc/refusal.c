#include "net/rpc/refusal.h"

#include <sys/socket.h>
#include <unistd.h>

#include "net/tls/tls.h"
#include "wire/rpc.h"
#include "wire/writer.h"

static void write_notification(const char *message, struct buffer *out)
{
    struct buffer params = {0};
    write_array(&params, 1);
    write_text(&params, message);
    rpc_write_notify(out, bytes_of_string(RPC_REFUSAL_METHOD), buffer_bytes(&params));
    buffer_close(&params);
}

void rpc_refusal_send_take(int fd, bool is_tls, const char *message)
{
    struct buffer out = {0};
    if (is_tls) {
        buffer_add_bytes(&out, tls_refusal());
    } else {
        write_notification(message, &out);
    }
    /* A lingering close would need another descriptor. The unread request causes a reset, but Linux
     * still lets the client read what has arrived before it. */
    (void)send(fd, out.data, out.size, MSG_NOSIGNAL | MSG_DONTWAIT);
    buffer_close(&out);
    close(fd);
}
