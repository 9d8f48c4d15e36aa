/* The same clock as `clock.passed_s`, so that times read in C and in Python can be compared. */
#ifndef SMTPRAFT_CLOCK_H
#define SMTPRAFT_CLOCK_H

#include <time.h>

static inline double passed_s(void) {
    struct timespec now;
#ifdef CLOCK_BOOTTIME
    clock_gettime(CLOCK_BOOTTIME, &now);
#else
    clock_gettime(CLOCK_MONOTONIC, &now);
#endif
    return (double)now.tv_sec + (double)now.tv_nsec * 1e-9;
}

#endif
