/* Debian's libevent calls these two functions, which glibc has only since version 2.36. */
#include <stdint.h>
#include <stdlib.h>

#include "os/system_entropy.h"

void arc4random_buf(void *buffer, size_t size)
{
    const struct entropy_port *entropy = system_entropy();
    entropy->fill(entropy->ctx, buffer, size);
}

uint32_t arc4random(void)
{
    uint32_t value;
    arc4random_buf(&value, sizeof value);
    return value;
}
