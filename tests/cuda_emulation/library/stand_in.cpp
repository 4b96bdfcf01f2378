// While `emulation_stands_in` is set, the calls of a collective do nothing and complete at once, so that the time of a
// thread is hpcdist's own. The functions stand_in_* take the place of Open MPI's, and otherwise forward to them.
#include <cstring>

#include "emulation.h"

using namespace emulation;

extern "C" {
int emulation_stands_in;
long emulation_calls[CALLS];
void* emulation_mpi[4];  // MPI_Isend, MPI_Irecv, MPI_Test and MPI_Get_count
}

bool emulation::stands_in_for(CallKind call) {
    if (emulation_stands_in) emulation_calls[call]++;
    return emulation_stands_in;
}

namespace {

constexpr int LONGEST_ECHO = 64;  // bytes; a short receive gets the last short send, so that the ranks seem to agree
constexpr int OPEN_REQUESTS = 1 << 14;

struct Request {
    void* target;
    int nbytes;
} requests[OPEN_REQUESTS];

unsigned started;
char echo[LONGEST_ECHO];

using Start = int(void*, int, void*, int, int, void*, Request**);

int start(bool sends, void* memory, int nbytes, Request** request) {
    const bool is_short = nbytes && nbytes <= LONGEST_ECHO;
    if (sends && is_short) memcpy(echo, memory, nbytes);
    *request = &(requests[started++ % OPEN_REQUESTS] = {sends || !nbytes ? nullptr : memory, nbytes});
    return 0;
}

}  // namespace

extern "C" {

// The caller's data messages count as device messages if `emulation_stands_in` is 2. Tag 1 is the blocking calls' check.
static CallKind kind_of(int nbytes, int tag) {
    return emulation_stands_in == 2 && nbytes && tag != 1 ? DEVICE_MESSAGE : HOST_MESSAGE;
}

int stand_in_isend(void* memory, int nbytes, void* type, int peer, int tag, void* comm, Request** request) {
    if (stands_in_for(kind_of(nbytes, tag))) return start(true, memory, tag == 1 ? nbytes : 0, request);
    return reinterpret_cast<Start*>(emulation_mpi[0])(memory, nbytes, type, peer, tag, comm, request);
}

int stand_in_irecv(void* memory, int nbytes, void* type, int peer, int tag, void* comm, Request** request) {
    if (stands_in_for(kind_of(nbytes, tag))) return start(false, tag == 1 ? memory : nullptr, nbytes, request);
    return reinterpret_cast<Start*>(emulation_mpi[1])(memory, nbytes, type, peer, tag, comm, request);
}

int stand_in_test(Request** request, int* done, int* status) {
    if (!stands_in_for(TEST)) return reinterpret_cast<decltype(&stand_in_test)>(emulation_mpi[2])(request, done, status);
    const auto [target, nbytes] = **request;
    if (target) memcpy(target, echo, nbytes < LONGEST_ECHO ? nbytes : LONGEST_ECHO);
    *status = nbytes;
    *done = 1;
    return 0;
}

int stand_in_get_count(int* status, void* type, int* nbytes) {
    if (!emulation_stands_in) return reinterpret_cast<decltype(&stand_in_get_count)>(emulation_mpi[3])(status, type, nbytes);
    *nbytes = *status;
    return 0;
}
}
