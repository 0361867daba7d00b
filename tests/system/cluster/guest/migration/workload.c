/* The guest's half of workload.rs: rewrites and checks memory all the time, and the disk on request.
 *
 * It serves one TCP connection. A request is two 64-bit words, an operation and the number of the next write. The reply
 * is the line "ok", or a description of the damage. Write N goes to block N % BLOCKS, so that number determines the
 * contents of the whole disk, also after a reboot. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <netinet/in.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

enum { FORMAT, WRITE, CHECK };
enum { PAGE = 4096, WORDS = PAGE / 8, PAGES = 2048, HOT_PAGES = 2, PAGES_PER_TICK = 8, TICK_MS = 10 };
/* Each block has its own qcow2 cluster. The constant ones are written once, so they stay in a snapshot's layer. */
enum { CLUSTER = 65536, CONSTANT_BLOCKS = 16 };

static _Alignas(PAGE) uint64_t memory[PAGES][WORDS], buffer[WORDS];
static uint64_t seeds[PAGES];
static int disk, client = STDERR_FILENO;

static void require(int condition, const char *problem, uint64_t number) {
    if (condition) return;
    dprintf(client, "%s %lu\n", problem, number);
    exit(1);
}

static uint64_t word(uint64_t seed, int index) { return (seed * WORDS + index + 1) * 0x9e3779b97f4a7c15; }

static void fill(uint64_t *page, uint64_t seed) {
    for (int index = 0; index < WORDS; index++) page[index] = word(seed, index);
}

static int matches(const uint64_t *page, uint64_t seed) {
    for (int index = 0; index < WORDS; index++)
        if (page[index] != word(seed, index)) return 0;
    return 1;
}

static void rewrite_page(int page) {
    require(matches(memory[page], seeds[page]), "wrong data in memory page", page);
    fill(memory[page], seeds[page] += PAGES);
}

static void write_block(uint64_t block, uint64_t seed) {
    fill(buffer, seed);
    require(pwrite(disk, buffer, PAGE, block * CLUSTER) == PAGE, "cannot write block", block);
}

static int block_matches(uint64_t block, uint64_t seed) {
    require(pread(disk, buffer, PAGE, block * CLUSTER) == PAGE, "cannot read block", block);
    return matches(buffer, seed);
}

/* The next write may have been done, but not acknowledged, before a crash. */
static void check_write(uint64_t number, uint64_t next) {
    require(block_matches(number % BLOCKS, number) || block_matches(number % BLOCKS, next), "lost write", number);
}

static void serve(uint64_t operation, uint64_t next) {
    if (operation == FORMAT) {
        for (int block = 0; block < BLOCKS + CONSTANT_BLOCKS; block++) write_block(block, block);
    } else if (operation == WRITE) {
        check_write(next - BLOCKS, next);
        write_block(next % BLOCKS, next);
    } else {
        for (int page = 0; page < PAGES; page++) rewrite_page(page);
        for (uint64_t number = next - BLOCKS; number < next; number++) check_write(number, next);
        for (int block = BLOCKS; block < BLOCKS + CONSTANT_BLOCKS; block++)
            require(block_matches(block, block), "wrong data in constant block", block);
    }
    require(operation == CHECK || fdatasync(disk) == 0, "cannot flush write", next);
    dprintf(client, "ok\n");
}

int main(void) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(PORT)};
    int listener = socket(AF_INET, SOCK_STREAM, 0), console = open("/dev/console", O_WRONLY | O_NOCTTY);
    disk = open("/dev/vda", O_RDWR | O_DIRECT);
    require(!bind(listener, &address, sizeof address) && !listen(listener, 1) && !daemon(0, 0), "cannot serve", PORT);
    for (int page = 0; page < PAGES; page++) fill(memory[page], seeds[page] = page);
    client = accept(listener, NULL, NULL);
    for (uint64_t tick = 0, request[2];; tick++) {
        /* Pages that stay in the TLB are the ones whose writes an emulator may fail to track. */
        for (int page = 0; page < HOT_PAGES; page++) rewrite_page(page);
        for (int page = 0; page < PAGES_PER_TICK; page++) rewrite_page((tick * PAGES_PER_TICK + page) % PAGES);
        if (tick % 4 == 0) dprintf(console, "<%lu>\n", tick);
        if (poll(&(struct pollfd){.fd = client, .events = POLLIN}, 1, TICK_MS) < 1) continue;
        if (recv(client, request, sizeof request, MSG_WAITALL) != sizeof request) return 0;
        serve(request[0], request[1]);
    }
}
