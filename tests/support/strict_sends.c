/* Preloaded before Open MPI. As under UCX over verbs, a send from read-only pages starts, never arrives, and reports
 * its error only to a test of its own request. That request is a receive here, of a message that is too long. */
#include <dlfcn.h>
#include <stdbool.h>
#include <unistd.h>

enum { REGISTERED_FROM = 1024, UNUSED_TAG = 32000 };

typedef int Start(void *memory, int count, void *type, int peer, int tag, void *comm, void *request);

static void *real(const char *name) { return dlsym(dlopen("libmpi.so.40", RTLD_LAZY | RTLD_NOLOAD), name); }

static bool is_read_only(void *memory) {
    int ends[2];
    if (pipe(ends) || write(ends[1], memory, 1) != 1) {
        _exit(99);
    }
    bool is_refused = read(ends[0], memory, 1) != 1;
    close(ends[0]);
    close(ends[1]);
    return is_refused;
}

static int start_failure(Start *receive, void *comm, void *request) {
    static char sent[2];
    static char received;
    void *byte = real("ompi_mpi_byte");
    void *send = NULL;
    int rank = 0;
    ((int (*)(void *, int *))real("PMPI_Comm_rank"))(comm, &rank);
    ((Start *)real("PMPI_Isend"))(sent, 2, byte, rank, UNUSED_TAG, comm, &send);
    return receive(&received, 1, byte, rank, UNUSED_TAG, comm, request);
}

#define STRICT(send, receive)                                                                                          \
    int send(void *memory, int count, void *type, int peer, int tag, void *comm, void *request) {                      \
        if (count >= REGISTERED_FROM && is_read_only(memory)) {                                                        \
            return start_failure(real(#receive), comm, request);                                                       \
        }                                                                                                              \
        return ((Start *)real("P" #send))(memory, count, type, peer, tag, comm, request);                              \
    }

STRICT(MPI_Isend, PMPI_Irecv)
STRICT(MPI_Issend, PMPI_Irecv)
STRICT(MPI_Send_init, PMPI_Recv_init)
