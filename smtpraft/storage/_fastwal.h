/* The C part of _fastwal.pyx: one thread, the pump, that writes and syncs WAL batches without the GIL.
 *
 * `queue` guards the lists of batches. The event loop takes it for every submission, so it is never held during I/O.
 * `state` guards the log's tail, and is held while a batch is written and synced. Other code that writes to the log
 * holds it too. Code that needs both takes `state` first.
 *
 * A batch may carry an acknowledgement: a frame that is sent to the leader, on a dedicated descriptor, as soon as the
 * batch is durable. `ack` guards that descriptor, and is never held during a blocking call. On an encrypted connection
 * the batch carries TLS records instead, which the event loop has sealed. The pump only releases them, all and in order.
 *
 * A batch that starts a segment, changes the term or vote, or is a job, is left to the Python caller, which finds it in
 * `current`. `batch.py` defines the formats. */
#ifndef SMTPRAFT_FASTWAL_H
#define SMTPRAFT_FASTWAL_H

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#include "../_fastlog.h"

/* glibc 2.34 moved this function out of libpthread, under a new symbol version. Every glibc has the old version, so ask
 * for that: wheels must run on systems older than the one they are built on. */
#if defined(__GLIBC__) && defined(__x86_64__)
#if __GLIBC_PREREQ(2, 34)
__asm__(".symver pthread_condattr_setclock,pthread_condattr_setclock@GLIBC_2.3.3");
#endif
#elif defined(__GLIBC__) && defined(__aarch64__)
#if __GLIBC_PREREQ(2, 34)
__asm__(".symver pthread_condattr_setclock,pthread_condattr_setclock@GLIBC_2.17");
#endif
#endif

enum { WAL_HEADER = 152, WAL_PAGE = 4096, WAL_VOTE = 64, WAL_IOVECS = 1000, WAL_RECEIPT = 20 };
enum { RUN_CLOSED = 0, RUN_IDLE = 1, RUN_SLOW = 2, RUN_WRITE_FAILED = 3, RUN_SYNC_FAILED = 4 };

typedef struct wal_batch {
    struct wal_batch *next;
    void *owner;
    uint64_t first, last, first_term, last_term, entries_bytes;
    uint32_t entries_crc;
    uint32_t *ends; /* the end offset of each record, relative to the start of the first */
    size_t ends_count, ends_room;
    struct iovec *spans; /* [0] is reserved for the header, and one more for the padding */
    int span_count, span_room;
    int has_hard_state, vote_length, sync, slow;
    uint64_t term, commit;
    char vote[WAL_VOTE];
    double since_s, took_s, synced_s;
    uint64_t position, size_bytes; /* in the segment; the size is 0 if the pump did not write the batch */
    const uint8_t *ack; /* sent when the batch is finished; `owner` keeps the bytes alive */
    size_t ack_bytes;
    uint64_t ack_line; /* the number of the connection that `ack` is for */
    int acknowledges; /* `ack` holds an acknowledgement, and not only pings. Invariant: this implies `sync` */
    int acknowledged;
} wal_batch;

typedef struct {
    pthread_mutex_t queue, state;
    pthread_cond_t given;
    int event_fd;
    /* under `queue` */
    wal_batch *waiting, *waiting_last, *current, *done, *done_last;
    int closing, idle_told;
    uint64_t pending_bytes;
    double done_s; /* when the last batch finished */
    int woken; /* the loop has been woken, and has not drained yet */
    int quiet; /* do not wake the loop for acknowledged batches */
    /* under `state` */
    int fd; /* -1: the pump may not write */
    int receipt_fd; /* the `promises` file, or -1 */
    uint64_t salt, segment_bytes, end_offset, number, durable, floor, first_index, last_index, last_term, term, commit;
    uint64_t reserve_bytes, written_bytes;
    uint32_t crc;
    int vote_length, error;
    char vote[WAL_VOTE];
    pthread_mutex_t ack;
    /* under `ack` */
    int ack_fd; /* -1: there is no connection */
    int ack_encrypted;
    uint64_t ack_line;
} wal_pump;

static const uint8_t wal_zeros[WAL_PAGE];

static double wal_now(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + (double)now.tv_nsec * 1e-9;
}

/* Returns 0, or an errno. */
static int wal_pump_begin(wal_pump *pump) {
    pthread_condattr_t attributes;
    memset(pump, 0, sizeof *pump);
    pump->fd = pump->receipt_fd = pump->ack_fd = -1;
    pump->event_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    if (pump->event_fd < 0) return errno;
    pthread_mutex_init(&pump->queue, NULL);
    pthread_mutex_init(&pump->state, NULL);
    pthread_mutex_init(&pump->ack, NULL);
    pthread_condattr_init(&attributes);
    pthread_condattr_setclock(&attributes, CLOCK_MONOTONIC);
    pthread_cond_init(&pump->given, &attributes);
    pthread_condattr_destroy(&attributes);
    crc32c_init();
    return 0;
}

static void wal_pump_end(wal_pump *pump) {
    close(pump->event_fd);
    if (pump->ack_fd >= 0) close(pump->ack_fd);
    pthread_mutex_destroy(&pump->ack);
    pthread_mutex_destroy(&pump->queue);
    pthread_mutex_destroy(&pump->state);
    pthread_cond_destroy(&pump->given);
}

/* Adds the records of one span to the batch. Returns 1; 0 if they are truncated or out of order; -1 without memory. */
static int wal_batch_add(wal_batch *batch, const uint8_t *start, size_t size) {
    size_t at = 0;
    while (at < size) {
        const uint8_t *record = start + at;
        uint64_t length, index;
        if (size - at < ENTRY_HEADER_BYTES) return 0;
        length = load_u32(record + ENTRY_SIZE_AT);
        index = load_u64(record + ENTRY_INDEX_AT);
        if (length < ENTRY_HEADER_BYTES || length > size - at) return 0;
        if (batch->last && index != batch->last + 1) return 0;
        if (batch->entries_bytes + length > 0xFFFFFFFFu) return 0;
        if (batch->ends_count == batch->ends_room) {
            size_t room = batch->ends_room ? 2 * batch->ends_room : 16;
            uint32_t *ends = (uint32_t *)realloc(batch->ends, room * sizeof *ends);
            if (ends == NULL) return -1;
            batch->ends = ends;
            batch->ends_room = room;
        }
        batch->entries_crc = crc32c_best(batch->entries_crc, record, 4);
        batch->last_term = load_u64(record + ENTRY_TERM_AT);
        if (!batch->last) {
            batch->first = index;
            batch->first_term = batch->last_term;
        }
        batch->last = index;
        batch->entries_bytes += length;
        batch->ends[batch->ends_count++] = (uint32_t)batch->entries_bytes;
        at += length;
    }
    if (batch->span_count + 2 > batch->span_room) {
        int room = batch->span_room ? 2 * batch->span_room : 8;
        struct iovec *spans = (struct iovec *)realloc(batch->spans, (size_t)room * sizeof *spans);
        if (spans == NULL) return -1;
        batch->spans = spans;
        batch->span_room = room;
    }
    if (!batch->span_count) batch->span_count = 1;
    batch->spans[batch->span_count].iov_base = (void *)start;
    batch->spans[batch->span_count++].iov_len = size;
    return 1;
}

static void wal_batch_end(wal_batch *batch) {
    free(batch->ends);
    free(batch->spans);
    batch->ends = NULL;
    batch->spans = NULL;
}

static void wal_encode_header(uint8_t *to, const wal_pump *pump, const wal_batch *batch) {
    memcpy(to, "SRWB", 4);
    store_u64(to + 8, pump->salt);
    store_u64(to + 16, pump->number + 1);
    store_u64(to + 24, pump->durable);
    store_u64(to + 32, batch->first);
    store_u64(to + 40, batch->last);
    store_u64(to + 48, pump->floor);
    store_u32(to + 56, (uint32_t)batch->entries_bytes);
    store_u32(to + 60, batch->entries_crc);
    store_u32(to + 64, pump->crc);
    to[68] = (uint8_t)pump->vote_length;
    memset(to + 69, 0, 3);
    store_u64(to + 72, pump->term);
    store_u64(to + 80, batch->has_hard_state ? batch->commit : pump->commit);
    memset(to + 88, 0, WAL_VOTE);
    memcpy(to + 88, pump->vote, (size_t)pump->vote_length);
    store_u32(to + 4, crc32c_best(0, to + 8, WAL_HEADER - 8));
}

/* Like `Promises.receipt`: records that the last batch was synced. The log records this too, so errors are ignored. */
static void wal_write_receipt(const wal_pump *pump) {
    uint8_t receipt[WAL_RECEIPT];
    ssize_t written;
    if (pump->receipt_fd < 0) return;
    memcpy(receipt, "SMTPRREC", 8);
    store_u64(receipt + 12, pump->number);
    store_u32(receipt + 8, crc32c_best(0, receipt + 12, 8));
    written = pwrite(pump->receipt_fd, receipt, WAL_RECEIPT, 2 * WAL_PAGE);
    (void)written;
}

/* Like `File.pwritev`: writes everything and returns 0, or returns an errno. */
static int wal_write_all(int fd, struct iovec *spans, int count, uint64_t position) {
    while (count) {
        ssize_t written = pwritev(fd, spans, count, (off_t)position);
        if (written < 0) {
            if (errno == EINTR) continue;
            return errno;
        }
        if (!written && spans->iov_len) return EIO; /* no progress: trying again could loop forever */
        position += (uint64_t)written;
        while (count && (size_t)written >= spans->iov_len) {
            written -= (ssize_t)spans->iov_len;
            spans++;
            count--;
        }
        if (count) {
            spans->iov_base = (char *)spans->iov_base + written;
            spans->iov_len -= (size_t)written;
        }
    }
    return 0;
}

/* Like `Segment.sync`: returns 0, or an errno. `unwritten.py` explains the second call. */
static int wal_sync(const wal_pump *pump) {
    int error;
    if (fdatasync(pump->fd)) return errno;
    if (pump->end_offset <= pump->written_bytes) return 0;
    do error = posix_fallocate(pump->fd, 0, 1);
    while (error == EINTR);
    return error == EROFS || error == EIO ? error : 0;
}

/* True if the pump can write the batch: it continues the log in the same segment, term and vote. Needs `state`. */
static int wal_is_plain(const wal_pump *pump, const wal_batch *batch, uint64_t size_bytes) {
    uint64_t end = batch->last ? batch->last : pump->last_index;
    if (pump->fd < 0 || batch->slow) return 0;
    if (pump->end_offset + size_bytes + pump->reserve_bytes > pump->segment_bytes) return 0;
    if (batch->has_hard_state) {
        if (batch->term != pump->term || batch->vote_length != pump->vote_length) return 0;
        if (memcmp(batch->vote, pump->vote, (size_t)pump->vote_length)) return 0;
    }
    if ((batch->has_hard_state ? batch->commit : pump->commit) > end) return 0;
    if (batch->last) {
        if (batch->first < pump->first_index || batch->first > pump->last_index + 1) return 0;
        if (batch->first == pump->last_index + 1 && batch->first_term < pump->last_term) return 0;
    }
    return 1;
}

/* Writes and syncs one batch. Returns 0, or a RUN_ code for the Python caller to handle. */
static int wal_write_batch(wal_pump *pump, wal_batch *batch) {
    uint8_t header[WAL_HEADER];
    uint64_t size_bytes = (WAL_HEADER + batch->entries_bytes + WAL_PAGE - 1) / WAL_PAGE * WAL_PAGE;
    struct iovec alone[2], *spans = batch->spans != NULL ? batch->spans : alone;
    int count = batch->span_count ? batch->span_count : 1, result = 0;
    double began;
    if (!batch->last && !batch->has_hard_state && !batch->sync && !batch->slow) return 0; /* only a barrier */
    pthread_mutex_lock(&pump->state);
    if (!wal_is_plain(pump, batch, size_bytes)) {
        pthread_mutex_unlock(&pump->state);
        return RUN_SLOW;
    }
    began = wal_now();
    wal_encode_header(header, pump, batch);
    spans[0].iov_base = header;
    spans[0].iov_len = WAL_HEADER;
    spans[count].iov_base = (void *)wal_zeros;
    spans[count].iov_len = (size_t)(size_bytes - WAL_HEADER - batch->entries_bytes);
    if (spans[count].iov_len) count++;
    pump->error = wal_write_all(pump->fd, spans, count, pump->end_offset);
    if (pump->error) {
        result = RUN_WRITE_FAILED;
    } else {
        batch->position = pump->end_offset + WAL_HEADER;
        batch->size_bytes = size_bytes;
        pump->end_offset += size_bytes;
        pump->number++;
        pump->crc = load_u32(header + 4);
        if (batch->has_hard_state) pump->commit = batch->commit;
        if (batch->last) {
            pump->last_index = batch->last;
            pump->last_term = batch->last_term;
        }
        if (batch->sync) {
            double from = wal_now();
            pump->error = wal_sync(pump);
            if (pump->error) {
                result = RUN_SYNC_FAILED;
            } else {
                pump->durable = pump->number;
                batch->synced_s = wal_now() - from;
                wal_write_receipt(pump);
            }
        }
        batch->took_s = wal_now() - began;
    }
    pthread_mutex_unlock(&pump->state);
    return result;
}

/* Sends a frame on the acknowledgement connection, if its number is `line`. Returns 1 if all of it was sent. */
static int wal_say(wal_pump *pump, uint64_t line, const uint8_t *frame, size_t size) {
    ssize_t sent = -1;
    pthread_mutex_lock(&pump->ack);
    if (pump->ack_fd >= 0 && pump->ack_line == line) {
        do sent = send(pump->ack_fd, frame, size, MSG_DONTWAIT | MSG_NOSIGNAL);
        while (sent < 0 && errno == EINTR);
        /* After a partial frame the stream is corrupt, so close it. So it is after a missing TLS record, because
         * records are numbered (RFC 8446 §5.3). */
        if (sent != (ssize_t)size && (sent > 0 || pump->ack_encrypted)) shutdown(pump->ack_fd, SHUT_RDWR);
    }
    pthread_mutex_unlock(&pump->ack);
    return sent == (ssize_t)size;
}

/* True if an unfinished batch has bytes for connection `line`. If not, all bytes of earlier batches have left. */
static int wal_holds_back(wal_pump *pump, uint64_t line) {
    const wal_batch *batch;
    int holds;
    pthread_mutex_lock(&pump->queue);
    batch = pump->current;
    holds = batch != NULL && batch->ack_bytes && batch->ack_line == line;
    for (batch = pump->waiting; batch != NULL && !holds; batch = batch->next)
        holds = batch->ack_bytes && batch->ack_line == line;
    pthread_mutex_unlock(&pump->queue);
    return holds;
}

/* Completes `current`: sends its acknowledgement, moves it to the `done` list, and wakes the loop. */
static void wal_finish(wal_pump *pump) {
    const uint64_t one = 1;
    ssize_t written;
    wal_batch *batch = pump->current; /* only this thread changes it */
    int wake;
    if (batch->ack_bytes)
        batch->acknowledged = wal_say(pump, batch->ack_line, batch->ack, batch->ack_bytes) && batch->acknowledges;
    pthread_mutex_lock(&pump->queue);
    pump->current = NULL;
    pump->pending_bytes -= batch->entries_bytes;
    pump->done_s = wal_now();
    batch->next = NULL;
    if (pump->done == NULL) pump->done = batch;
    else pump->done_last->next = batch;
    pump->done_last = batch;
    wake = !pump->woken && !(pump->quiet && batch->acknowledged);
    if (wake) pump->woken = 1;
    pthread_mutex_unlock(&pump->queue);
    if (wake) {
        do written = write(pump->event_fd, &one, sizeof one);
        while (written < 0 && errno == EINTR);
    }
}

/* Writes submitted batches until Python is needed. Returns RUN_IDLE once after `idle_s` without work. */
static int wal_pump_run(wal_pump *pump, double idle_s) {
    for (;;) {
        wal_batch *batch;
        int result = 0;
        pthread_mutex_lock(&pump->queue);
        if (pump->waiting == NULL && !pump->closing && !pump->idle_told) {
            struct timespec until;
            double at = wal_now() + idle_s;
            until.tv_sec = (time_t)at;
            until.tv_nsec = (long)((at - (double)until.tv_sec) * 1e9);
            while (pump->waiting == NULL && !pump->closing && !result)
                result = pthread_cond_timedwait(&pump->given, &pump->queue, &until);
            if (pump->waiting == NULL && !pump->closing) {
                pump->idle_told = 1;
                pthread_mutex_unlock(&pump->queue);
                return RUN_IDLE;
            }
        }
        while (pump->waiting == NULL && !pump->closing) pthread_cond_wait(&pump->given, &pump->queue);
        batch = pump->waiting;
        if (batch == NULL) {
            pthread_mutex_unlock(&pump->queue);
            return RUN_CLOSED;
        }
        pump->waiting = batch->next;
        if (pump->waiting == NULL) pump->waiting_last = NULL;
        batch->next = NULL;
        pump->current = batch;
        pump->idle_told = 0;
        pthread_mutex_unlock(&pump->queue);
        result = wal_write_batch(pump, batch);
        if (result) return result;
        wal_finish(pump);
    }
}

#endif
