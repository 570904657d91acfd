/* A relay that delays all bytes, as the network between two machines does: distance MICROSECONDS FRONT TARGET [FRONT TARGET ...]

   It listens at each FRONT, and connects each caller to its TARGET. An address is the path of a socket, or a port of loopback.
   It prints a line of JSON once it listens. proxy.py does more, but it needs too much of a core for thousands of calls a second,
   and its timers count milliseconds. */
#define _GNU_SOURCE
#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

constexpr int64_t SECOND = 1'000'000'000;
constexpr int MOST_EVENTS = 64;

/* A listener has a target. A connection has a partner, which gets its bytes. */
struct end {
    int fd;
    const char *target;
    struct end *partner;
    bool is_over; /* its partner has got all its bytes */
};

/* Bytes on their way. Without bytes, it is the end of the stream. All have the same delay, so one queue keeps them in order. */
struct packet {
    struct packet *next;
    struct end *from;
    int64_t due;
    size_t size;
    char data[];
};

static struct packet *first, **last = &first;
static int poller;

[[noreturn]] static void die(const char *what)
{
    perror(what);
    exit(1);
}

static int64_t now(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * SECOND + time.tv_nsec;
}

/* Returns a socket that listens at the address, or that is connected to it. -1: that has failed. */
static int open_socket(const char *address, bool listens)
{
    struct sockaddr_un path = {.sun_family = AF_UNIX};
    struct sockaddr_in port = {.sin_family = AF_INET, .sin_port = htons(atoi(address)), .sin_addr = {htonl(INADDR_LOOPBACK)}};
    bool is_path = address[0] == '/';
    struct sockaddr *name = is_path ? (struct sockaddr *)&path : (struct sockaddr *)&port;
    socklen_t size = is_path ? sizeof path : sizeof port;
    int on = 1, fd = socket(name->sa_family, SOCK_STREAM, 0);
    if (fd < 0)
        die("distance: socket");
    snprintf(path.sun_path, sizeof path.sun_path, "%s", address);
    if (!is_path && (setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on) /* accepted sockets inherit both */
                     || setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on)))
        die("distance: setsockopt");
    if (listens ? bind(fd, name, size) == 0 && listen(fd, SOMAXCONN) == 0 : connect(fd, name, size) == 0)
        return fd;
    close(fd);
    return -1;
}

static struct end *watch(int fd)
{
    struct end *end = calloc(1, sizeof *end);
    if (end == nullptr || epoll_ctl(poller, EPOLL_CTL_ADD, fd, &(struct epoll_event){.events = EPOLLIN, .data.ptr = end}))
        die("distance: watching a socket");
    end->fd = fd;
    return end;
}

static void take_caller(const struct end *listener)
{
    int near = accept(listener->fd, nullptr, nullptr), far = open_socket(listener->target, false);
    if (near < 0)
        die("distance: accept");
    if (far < 0) { /* the server does not run yet */
        close(near);
        return;
    }
    struct end *caller = watch(near);
    caller->partner = watch(far);
    caller->partner->partner = caller;
}

static void receive(struct end *from, int64_t delay)
{
    static char buffer[1 << 16];
    ssize_t received = recv(from->fd, buffer, sizeof buffer, 0);
    size_t size = received > 0 ? (size_t)received : 0;
    struct packet *packet = malloc(sizeof *packet + size);
    if (packet == nullptr || (size == 0 && epoll_ctl(poller, EPOLL_CTL_DEL, from->fd, nullptr)))
        die("distance: receiving");
    *packet = (struct packet){.from = from, .due = now() + delay, .size = size};
    memcpy(packet->data, buffer, size);
    *last = packet;
    last = &packet->next;
}

static void deliver(const struct packet *packet)
{
    struct end *from = packet->from, *to = from->partner;
    if (packet->size > 0) {
        if (send(to->fd, packet->data, packet->size, MSG_NOSIGNAL) != (ssize_t)packet->size)
            shutdown(to->fd, SHUT_RDWR); /* its reader then ends the other direction */
    } else if (!to->is_over) {
        from->is_over = true;
        shutdown(to->fd, SHUT_WR);
    } else {
        close(from->fd);
        close(to->fd);
        free(from);
        free(to);
    }
}

int main(int count, char **words)
{
    int64_t delay = atoll(words[1]) * 1000;
    if ((poller = epoll_create1(0)) < 0 || prctl(PR_SET_TIMERSLACK, 1))
        die("distance: starting");
    for (int at = 2; at + 1 < count; at += 2) {
        int fd = open_socket(words[at], true);
        if (fd < 0)
            die(words[at]);
        watch(fd)->target = words[at + 1];
    }
    puts("null");
    fflush(stdout);
    while (true) {
        struct epoll_event events[MOST_EVENTS];
        int64_t left = first == nullptr ? SECOND : first->due - now();
        struct timespec limit = left > 0 ? (struct timespec){left / SECOND, left % SECOND} : (struct timespec){};
        int ready = epoll_pwait2(poller, events, MOST_EVENTS, &limit, nullptr);
        if (ready < 0 && errno != EINTR)
            die("distance: epoll_pwait2");
        for (int at = 0; at < ready; at++) {
            struct end *end = events[at].data.ptr;
            if (end->target != nullptr)
                take_caller(end);
            else
                receive(end, delay);
        }
        while (first != nullptr && first->due <= now()) {
            struct packet *packet = first;
            if ((first = packet->next) == nullptr)
                last = &first;
            deliver(packet);
            free(packet);
        }
    }
}
