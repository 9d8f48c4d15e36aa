/* A library for LD_PRELOAD: the clocks and timeouts of a process run at a speed that another process sets.
 *
 * SLOW_CLOCK names a file that holds a `struct shared`, and that slowdown.py writes. CPU clocks keep their speed.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#define S 1000000000LL
#define WAIT_NS_MAX 1e16
#define EPOLL_MS_MAX 1000 /* the speed may rise during a wait; an event loop that wakes early waits again */

/* At the real monotonic time `since_ns`, the clocks were `lag_ns` behind. They have run at `speed` since then. */
struct pace {
    int64_t since_ns, lag_ns;
    double speed;
};
/* The writer fills the other pace first, and then switches to it. */
struct shared {
    int64_t current;
    struct pace paces[2];
};

static struct shared full_speed = {0, {{0, 0, 1}}};
static volatile struct shared *shared = &full_speed;

#define PACE (shared->paces[shared->current])
#define ORIGINAL(function)                \
    static __typeof__(function) *original; \
    if (!original) original = dlsym(RTLD_NEXT, #function)

__attribute__((constructor)) static void map_file(void) {
    const char *path = getenv("SLOW_CLOCK");
    int file = path ? open(path, O_RDONLY) : -1;
    if (file < 0 || (shared = mmap(NULL, sizeof full_speed, PROT_READ, MAP_SHARED, file, 0)) == MAP_FAILED) abort();
    close(file);
}

static int64_t to_ns(const struct timespec *time) { return time->tv_sec * S + time->tv_nsec; }
static struct timespec from_ns(int64_t ns) { return (struct timespec){ns / S, ns % S}; }

static int real_time(clockid_t clock, struct timespec *now) {
    ORIGINAL(clock_gettime);
    return original(clock, now);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = real_time(clock, now);
    if (result || clock < 0 || clock == CLOCK_PROCESS_CPUTIME_ID || clock == CLOCK_THREAD_CPUTIME_ID) return result;
    struct timespec monotonic = *now;
    if (clock != CLOCK_MONOTONIC && clock != CLOCK_MONOTONIC_COARSE) real_time(CLOCK_MONOTONIC, &monotonic);
    struct pace pace = PACE;
    *now = from_ns(to_ns(now) - pace.lag_ns - (int64_t)((to_ns(&monotonic) - pace.since_ns) * (1 - pace.speed)));
    return 0;
}

/* Return the real time at which the slow `clock` will reach `deadline`. */
static struct timespec real_deadline(clockid_t clock, const struct timespec *deadline) {
    struct timespec slow, real;
    clock_gettime(clock, &slow);
    real_time(clock, &real);
    double left_ns = (to_ns(deadline) - to_ns(&slow)) / PACE.speed;
    return from_ns(to_ns(&real) + (int64_t)(left_ns < 0 ? 0 : left_ns > WAIT_NS_MAX ? WAIT_NS_MAX : left_ns));
}

static int real_ms(int ms, int limit) { return ms <= 0 ? ms : ms / PACE.speed > limit ? limit : ms / PACE.speed; }

int epoll_wait(int epoll, struct epoll_event *events, int count, int ms) {
    ORIGINAL(epoll_wait);
    return original(epoll, events, count, real_ms(ms, EPOLL_MS_MAX));
}

int epoll_pwait(int epoll, struct epoll_event *events, int count, int ms, const sigset_t *signals) {
    ORIGINAL(epoll_pwait);
    return original(epoll, events, count, real_ms(ms, EPOLL_MS_MAX), signals);
}

int poll(struct pollfd *files, nfds_t count, int ms) {
    ORIGINAL(poll);
    return original(files, count, real_ms(ms, INT32_MAX));
}

int sem_clockwait(sem_t *semaphore, clockid_t clock, const struct timespec *deadline) {
    ORIGINAL(sem_clockwait);
    struct timespec real = real_deadline(clock, deadline);
    return original(semaphore, clock, &real);
}

int sem_timedwait(sem_t *semaphore, const struct timespec *deadline) {
    return sem_clockwait(semaphore, CLOCK_REALTIME, deadline);
}

/* A condition does not reveal its clock. But the monotonic clock begins at the boot, and no machine is up for decades. */
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    clockid_t clock = deadline->tv_sec > S ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    struct timespec real = real_deadline(clock, deadline);
    return pthread_cond_clockwait(condition, mutex, clock, &real);
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left) {
    ORIGINAL(clock_nanosleep);
    struct timespec real = flags & TIMER_ABSTIME ? real_deadline(clock, time) : from_ns(to_ns(time) / PACE.speed);
    return original(clock, flags, &real, left);
}
