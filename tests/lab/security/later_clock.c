/* A library for /etc/ld.so.preload that adds OFFSET seconds to the date. Compile it with -DOFFSET=N. */

#define _GNU_SOURCE
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    long result = syscall(SYS_clock_gettime, clock, now);
    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) {
        now->tv_sec += OFFSET;
    }
    return (int)result;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
    long result = syscall(SYS_gettimeofday, now, zone);
    now->tv_sec += OFFSET;
    return (int)result;
}

time_t time(time_t *copy) {
    time_t now = syscall(SYS_time, nullptr) + OFFSET;
    if (copy) {
        *copy = now;
    }
    return now;
}
