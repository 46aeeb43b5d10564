/* Clocks of a simulated host, derived from global simulation time ("true time") with drift and
 * jumps.
 *
 * As in port/clock.h, the boot clock is monotonic and resets on reboot, while the wall clock may
 * have any offset and step in either direction. Both run at the host's rate. */
#ifndef MK_SIM_SIM_CLOCK_H
#define MK_SIM_SIM_CLOCK_H

#include <stdint.h>

#include "port/clock.h"
#include "sim/world.h"

/* Embedded in the host. */
struct sim_clock {
    const struct world *world;
    int32_t rate_ppm;      /* +100000 makes the clock run 10% fast */
    uint64_t base_true_us; /* reference point in true time */
    uint64_t base_boot_us; /* boot clock at the reference point */
    int64_t base_wall_us;  /* wall clock at the reference point */
    struct clock_port port;
};

struct sim_clock_setup {
    int32_t rate_ppm;
    uint64_t boot_us; /* initial boot clock value */
    int64_t wall_ms;  /* initial wall clock value */
};

void sim_clock_init(struct sim_clock *c, const struct world *world,
                    const struct sim_clock_setup *setup);
const struct clock_port *sim_clock_port(const struct sim_clock *c);

/* Returns the value of the boot clock. */
uint64_t sim_clock_now_us(const struct sim_clock *c);
/* Returns the earliest true time, from now on, at which the boot clock has reached boot_us at its
 * current rate. UINT64_MAX means never, in both the argument and the result. */
uint64_t sim_clock_true_us(const struct sim_clock *c, uint64_t boot_us);

void sim_clock_set_rate(struct sim_clock *c, int32_t rate_ppm);
/* Steps the boot clock forward, as a faulty hypervisor might. This violates lease assumptions. */
void sim_clock_jump(struct sim_clock *c, uint64_t ahead_us);
void sim_clock_jump_wall(struct sim_clock *c, int64_t by_ms);
/* Resets the boot clock to boot_us. The wall clock is unaffected. */
void sim_clock_reboot(struct sim_clock *c, uint64_t boot_us);

#endif
