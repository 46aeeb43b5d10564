/* The helper executable; see helper.h. */
#include <stdio.h>
#include <stdlib.h>

#include "os/process/supervisor_internal.h"

/* The reference to supervisor_name links the constructor that runs a supervisor instead of main(). */
int main(void)
{
    fprintf(stderr, "%s is started by moonkeeper and cannot be run directly\n", supervisor_name);
    return EXIT_FAILURE;
}
