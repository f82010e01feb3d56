#pragma once

/* The faults that the operator does not know about: partitions, links that drop large frames, and
 * crashes. They begin and end at random times, independently of the operator's actions. */

#include "tests/sim/cluster/operator/scenario.h"

/* Draws how often faults occur in this seed. No fault occurs before faults_resume. The caller
 * releases the result with faults_close. */
struct faults *faults_open(struct scenario *scenario);
void faults_close(struct faults **faults);

/* Begins and ends faults that are due. Must be called at every step. */
void faults_step(struct faults *faults);

/* Begins one random fault now, in addition to the scheduled ones. */
void faults_cause(struct faults *faults);

/* Heals the network and causes no more faults until faults_resume. Processes that have crashed
 * restart as scheduled. */
void faults_suspend(struct faults *faults);
void faults_resume(struct faults *faults);

/* Returns whether a link between two members is partitioned or drops large frames. */
bool faults_in_effect(const struct faults *faults);
