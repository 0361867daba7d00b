// disk-load random|sequential read|write KIB DEPTH: keeps DEPTH direct requests in flight on /dev/vda for a second, and
// prints "reply" and their rate. It runs in `tiny`, which lacks the libraries for fio.
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static void require(int condition, const char *step) {
    if (!condition) {
        printf("reply %s failed: %m\n", step);
        exit(1);
    }
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

int main(int argc, char **argv) {
    require(argc == 5, "parsing");
    int is_random = strcmp(argv[1], "random") == 0;
    long bytes = atol(argv[3]) * 1024;
    long depth = atol(argv[4]);
    int disk = open("/dev/vda", O_RDWR | O_DIRECT);
    long blocks = lseek(disk, 0, SEEK_END) / bytes;
    char *buffer = aligned_alloc(4096, bytes);
    aio_context_t context = 0;
    require(blocks > 0 && buffer && syscall(SYS_io_setup, depth, &context) == 0, "setup");
    memset(buffer, 'x', bytes);
    struct iocb *request = &(struct iocb){
        .aio_lio_opcode = strcmp(argv[2], "write") == 0 ? IOCB_CMD_PWRITE : IOCB_CMD_PREAD,
        .aio_fildes = disk,
        .aio_buf = (size_t)buffer,
        .aio_nbytes = bytes,
    };

    long submitted = 0, completed = 0;
    double start = now();
    for (; now() - start < 1; completed++) {
        for (; submitted < completed + depth; submitted++) {
            request->aio_offset = (is_random ? random() : submitted) % blocks * bytes;
            require(syscall(SYS_io_submit, context, 1, &request) == 1, "io_submit");
        }
        struct io_event event;
        require(syscall(SYS_io_getevents, context, 1, 1, &event, NULL) == 1 && event.res == bytes, "a request");
    }
    printf("reply %.0f\n", completed / (now() - start));
}
