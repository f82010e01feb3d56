#pragma once

/* Injects the faults that the operator is unaware of: partitions, links that drop large frames, and
 * crashes. The faults begin and end at random times, independently of the operator's actions. */

#include "tests/sim/cluster/operator/scenario.h"

/* Draws how often faults occur in this seed. No fault occurs before faults_resume. The caller
 * releases the result with faults_close. */
struct faults *faults_open(struct scenario *scenario);
void faults_close(struct faults **faults);

/* Starts and ends the faults that are due. Must be called at every step. */
void faults_step(struct faults *faults);

/* Injects one random fault immediately, in addition to the scheduled faults. */
void faults_inject(struct faults *faults);

/* Cuts the power of the machine or kills one of its processes. The processes restart later. */
void faults_crash(struct faults *faults, struct machine *victim);

/* Partitions the victims from all other machines until faults_suspend is called. */
void faults_isolate(struct faults *faults, machine_set victims);

/* Pauses the machine together with its clock, and drops its packets until it resumes. */
void faults_pause(struct faults *faults, struct machine *victim, uint64_t pause_us);

/* Cuts the link from one machine to another for at least `duration_us`. */
void faults_cut_link(struct faults *faults, const struct machine *from, const struct machine *to,
                     uint64_t duration_us);

/* Heals the network and injects no further faults until faults_resume is called. Processes that
 * have crashed restart as scheduled. */
void faults_suspend(struct faults *faults);
void faults_resume(struct faults *faults);

/* Returns whether a link between two members is partitioned or drops large frames. */
bool faults_in_effect(const struct faults *faults);
