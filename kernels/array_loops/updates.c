/* One optimizer step in a single pass over memory. Every operation is rounded separately, as in `hpcdist.optim`. */
#include "loops.h"

#include <math.h>

enum { SUMS = 16 }; /* independent partial sums; their number fixes the order on every CPU */

INLINE void momentum_step(Update job, UpdateRule rule, bool decays, float *restrict weights, float *restrict velocity) {
    const float *restrict gradient = job.gradient;
    for (size_t i = 0; i < job.count; i++) {
        float weight = weights[i], speed = velocity[i] * job.momentum;
        float slope = gradient[i] * job.mean * job.clip;
        if (rule == MOMENTUM) {
            speed += slope;
            speed = decays ? speed + weight * job.decay : speed;
            weight -= speed * job.rate;
        } else {
            slope = decays ? slope + weight * job.decay : slope;
            speed += rule == LARS ? slope * job.rate : slope;
            weight -= rule == LARS ? speed : (slope + speed * job.momentum) * job.rate;
        }
        weights[i] = weight;
        velocity[i] = speed;
    }
}

INLINE void adam_step(Update job, bool decays, float *restrict weights, float *restrict means,
                      float *restrict squares) {
    const float *restrict gradient = job.gradient;
    for (size_t i = 0; i < job.count; i++) {
        float weight = weights[i] * job.shrink;
        float slope = gradient[i] * job.mean * job.clip;
        slope = decays ? slope + weight * job.decay : slope;
        float mean = means[i] + (slope - means[i]) * job.mean_share;
        float square = squares[i] + (slope * slope - squares[i]) * job.square_share;
        float direction = mean / job.mean_correction / (sqrtf(square / job.square_correction) + job.epsilon);
        weights[i] = weight - direction * job.rate;
        means[i] = mean;
        squares[i] = square;
    }
}

/* The constant arguments give each case a loop without branches, which the compiler vectorizes. */
INLINE void step_by_rule(Update job, bool decays) {
    switch (job.rule) {
    case MOMENTUM:
        momentum_step(job, MOMENTUM, decays, job.weights, job.first);
        break;
    case NESTEROV:
        momentum_step(job, NESTEROV, decays, job.weights, job.first);
        break;
    case LARS:
        momentum_step(job, LARS, decays, job.weights, job.first);
        break;
    case ADAM:
        adam_step(job, decays, job.weights, job.first, job.second);
        break;
    }
}

INLINE void update_loop(Update job) { job.decay != 0 ? step_by_rule(job, true) : step_by_rule(job, false); }
DISPATCH(update, Update)

INLINE void sum_squares_loop(Squares job) {
    double sums[SUMS] = {0};
    size_t whole = job.count - job.count % SUMS;
    for (size_t i = 0; i < whole; i += SUMS) {
#pragma omp simd
        for (size_t lane = 0; lane < SUMS; lane++) {
            double value = job.values[i + lane] * job.mean * job.clip;
            sums[lane] += value * value;
        }
    }
    for (size_t i = whole; i < job.count; i++) {
        double value = job.values[i] * job.mean * job.clip;
        sums[i - whole] += value * value;
    }
    *job.total = 0;
    for (size_t lane = 0; lane < SUMS; lane++) {
        *job.total += sums[lane];
    }
}
DISPATCH(sum_squares, Squares)
