/* Fuzzes the cron parser. A valid expression must yield strictly increasing times. */
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include "base/assert.h"
#include "calendar/cron.h"

enum { TEXT_MAX = 512, STEPS = 4 };

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    char text[TEXT_MAX];
    size = size < sizeof text ? size : sizeof text - 1;
    memcpy(text, data, size);
    text[size] = 0;
    struct cron cron;
    struct errmsg errmsg = {0};
    struct time_zone utc;
    time_zone_utc(&utc);
    if (cron_parse(text, &cron, &errmsg) != ERR_OK) {
        ASSERT(errmsg.text[0] != 0);
        return 0;
    }
    int64_t at_ms = 1700000000000;
    for (int i = 0; i < STEPS; i++) {
        int64_t before_ms = at_ms;
        ASSERT(cron_next(&cron, &utc, before_ms, &at_ms));
        ASSERT(at_ms > before_ms);
        ASSERT(at_ms % 60000 == 0);
    }
    return 0;
}
