#include "node/core/promise_file.h"

#include <inttypes.h>
#include <stdlib.h>

#include "store/small_file.h"

static const char file_name[] = "promise"; /* One line with the duration in microseconds. */

uint64_t promise_file_load(const struct fs_port *fs, const struct log *log)
{
    struct buffer text = {0};
    uint64_t lease_us = 0;
    enum err e = small_file_read(fs, file_name, &text, NULL);
    if (e == ERR_OK) {
        lease_us = strtoull(buffer_text(&text), NULL, 10);
    } else if (e != ERR_NOT_FOUND) {
        log_warn(log, "ignoring a damaged file", log_text("file", file_name));
    }
    buffer_close(&text);
    return lease_us;
}

void promise_file_save(const struct fs_port *fs, const struct log *log, uint64_t lease_us)
{
    struct buffer text = {0};
    buffer_add_format(&text, "%" PRIu64 "\n", lease_us);
    enum err e = small_file_replace(fs, file_name, &text, NULL);
    if (e != ERR_OK) {
        log_warn(log, "cannot record the election timeout", log_text("file", file_name),
                 log_text("error", err_message(e)));
    }
    buffer_close(&text);
}
