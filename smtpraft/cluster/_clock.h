/* The clock of `clock.passed_s`, for compiled code that compares its times with those that Python has read. */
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
