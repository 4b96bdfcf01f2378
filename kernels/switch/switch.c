/* The module `hpcdist.kernels._switch`: a switch whose links have a latency, for `hpcdist cluster`.
 *
 * It reads IPv4 packets from a TUN device, and writes each back when it would have arrived. Every host has an outgoing
 * and an incoming port with unlimited queues. Packets cut through the switch, so an idle path costs one port's time. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <errno.h>
#include <math.h>
#include <netinet/ip.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdbool.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { PORTS = 256, LARGEST_PACKET = 1 << 16 }; /* a host's port is the last byte of its address */

typedef struct {
    double due;      /* when it reaches the incoming port, or its host once it `has_passed` that */
    double earliest; /* when its last byte can arrive, given the sender's port */
    double busy;     /* the time for which it occupies the incoming port */
    int64_t order;   /* keeps packets with the same `due` in sequence */
    int port;
    int nbytes;
    bool has_passed;
    char data[];
} Packet;

typedef struct {
    Packet **packets; /* a binary heap by `is_before` */
    size_t count;
    size_t capacity;
} Queue;

typedef struct {
    int device;
    int mtu;
    double latency;
    double gap;                   /* the least time for which a message occupies a port */
    double per_byte[PORTS];       /* seconds */
    double outgoing_until[PORTS]; /* when a port becomes idle */
    double incoming_until[PORTS];
    int64_t unfinished[PORTS][PORTS]; /* the bytes of the current message, by sender and receiver */
    int64_t order;
    Queue queue;
} Switch;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (double)time.tv_sec + 1e-9 * (double)time.tv_nsec;
}

static bool is_before(const Packet *a, const Packet *b) {
    return a->due != b->due ? a->due < b->due : a->order < b->order;
}

static bool make_space(Queue *queue) {
    if (queue->count < queue->capacity) {
        return true;
    }
    size_t capacity = 2 * queue->capacity + PORTS;
    Packet **packets = (Packet **)realloc((void *)queue->packets, capacity * sizeof(Packet *));
    if (packets) {
        queue->packets = packets;
        queue->capacity = capacity;
    }
    return packets != NULL;
}

static void push(Queue *queue, Packet *packet) {
    size_t at = queue->count++;
    for (; at && is_before(packet, queue->packets[(at - 1) / 2]); at = (at - 1) / 2) {
        queue->packets[at] = queue->packets[(at - 1) / 2];
    }
    queue->packets[at] = packet;
}

static Packet *pop(Queue *queue) {
    Packet **packets = queue->packets;
    Packet *first = packets[0];
    Packet *last = packets[--queue->count];
    size_t at = 0;
    for (size_t child = 1; child < queue->count; at = child, child = 2 * at + 1) {
        if (child + 1 < queue->count && is_before(packets[child + 1], packets[child])) {
            child++;
        }
        if (!is_before(packets[child], last)) {
            break;
        }
        packets[at] = packets[child];
    }
    packets[at] = last;
    return first;
}

/* Return whether a packet only acknowledges data. A NIC does that in hardware, so it skips the queues. */
static bool is_acknowledgement(const struct iphdr *ip, int nbytes) {
    int offset = 4 * ip->ihl;
    if (ip->protocol != IPPROTO_TCP || nbytes < offset + (int)sizeof(struct tcphdr)) {
        return false;
    }
    const struct tcphdr *tcp = (const struct tcphdr *)((const char *)ip + offset);
    return nbytes == offset + 4 * tcp->doff && !(tcp->syn || tcp->fin || tcp->rst);
}

/* Return the time for which a packet occupies `port`. The last packet of a message extends it to the gap. */
static double occupancy(const Switch *self, int port, int nbytes, int64_t earlier_nbytes) {
    double transfer = nbytes * self->per_byte[port];
    return nbytes < self->mtu ? fmax(transfer, self->gap - (double)earlier_nbytes * self->per_byte[port]) : transfer;
}

/* Queue a packet behind those that its sender's port still has to send. */
static void send_packet(Switch *self, Packet *packet, const struct iphdr *ip) {
    int sender = (int)(ntohl(ip->saddr) % PORTS);
    int64_t *unfinished = &self->unfinished[sender][packet->port];
    double start = now();
    packet->has_passed = is_acknowledgement(ip, packet->nbytes);
    if (!packet->has_passed) {
        start = fmax(start, self->outgoing_until[sender]);
        self->outgoing_until[sender] = start + occupancy(self, sender, packet->nbytes, *unfinished);
        packet->earliest = self->outgoing_until[sender] + self->latency;
        packet->busy = occupancy(self, packet->port, packet->nbytes, *unfinished);
        *unfinished = packet->nbytes < self->mtu ? 0 : *unfinished + packet->nbytes;
    }
    packet->due = start + self->latency;
    push(&self->queue, packet);
}

/* Take the next packet from the device, if there is one. Return false on an error. */
static bool read_packet(Switch *self) {
    static union {
        struct iphdr ip;
        char bytes[LARGEST_PACKET];
    } buffer;
    ssize_t nbytes = read(self->device, &buffer, sizeof buffer);
    if (nbytes < 0) {
        return errno == EAGAIN || errno == EINTR;
    }
    if (nbytes < (ssize_t)sizeof buffer.ip || buffer.ip.version != IPVERSION) {
        return true;
    }
    Packet *packet = make_space(&self->queue) ? malloc(sizeof(Packet) + (size_t)nbytes) : NULL;
    if (!packet) {
        return false;
    }
    *packet = (Packet){.order = self->order++, .port = (int)(ntohl(buffer.ip.daddr) % PORTS), .nbytes = (int)nbytes};
    memcpy(packet->data, &buffer, (size_t)nbytes);
    send_packet(self, packet, &buffer.ip);
    return true;
}

/* Queue a packet at its receiver's port, or deliver it after that. Return false on an error. */
static bool advance(Switch *self, Packet *packet) {
    if (packet->has_passed) {
        bool is_written = write(self->device, packet->data, (size_t)packet->nbytes) >= 0;
        free(packet);
        return is_written;
    }
    double *until = &self->incoming_until[packet->port];
    *until = fmax(*until, packet->due) + packet->busy;
    packet->due = fmax(*until, packet->earliest);
    packet->has_passed = true;
    push(&self->queue, packet);
    return true;
}

/* Wait for a packet from the device, or until the first queued one is due. Return false on an error. */
static bool step(Switch *self) {
    double seconds = self->queue.count ? self->queue.packets[0]->due - now() : HUGE_VAL;
    if (seconds <= 0) {
        return advance(self, pop(&self->queue));
    }
    struct pollfd device = {.fd = self->device, .events = POLLIN};
    struct timespec timeout = {.tv_nsec = (long)(1e9 * fmin(seconds, 0.5))};
    return ppoll(&device, 1, self->queue.count ? &timeout : NULL, NULL) <= 0 || read_packet(self);
}

static PyObject *run(PyObject *Py_UNUSED(module), PyObject *arguments) {
    static Switch self;
    const char *per_byte = NULL;
    Py_ssize_t nbytes = 0;
    if (!PyArg_ParseTuple(arguments, "iiddy#", &self.device, &self.mtu, &self.latency, &self.gap, &per_byte, &nbytes)) {
        return NULL;
    }
    if (nbytes != sizeof self.per_byte) {
        return PyErr_Format(PyExc_ValueError, "the switch needs the rates of %d ports", PORTS);
    }
    memcpy(self.per_byte, per_byte, sizeof self.per_byte);
    prctl(PR_SET_TIMERSLACK, 1); /* by default, a timeout may be 50 us late */
    while (step(&self)) {
    }
    return PyErr_SetFromErrno(PyExc_OSError);
}

static PyMethodDef functions[] = {{"run", run, METH_VARARGS, NULL}, {NULL, NULL, 0, NULL}};

static PyModuleDef definition = {
    .m_base = PyModuleDef_HEAD_INIT,
    .m_name = "hpcdist.kernels._switch",
    .m_size = -1,
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit__switch(void) { return PyModule_Create(&definition); }
