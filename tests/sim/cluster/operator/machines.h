#pragma once

/* The machines of the operator scenario. A machine consists of a struct sim_node and the operator's
 * records about the node. The node ID, address, configuration file and disk may change while the
 * machine is powered off. */

#include "tests/sim/cluster/tier3.h"

struct scenario;

/* A data directory that is not mounted. It contains the files and the metadata of all four
 * roles. */
struct disk_image;

/* A set of machines. Bit i stands for scenario->machines[i]. */
typedef uint64_t machine_set;

enum machine_state {
    /* The operator has stopped the machine, or has never started it. */
    MACHINE_OFF,

    /* The operator is stopping the processes one after the other. */
    MACHINE_STOPPING,

    /* The machine is supposed to be running. Its processes restart automatically after a crash. */
    MACHINE_ON,

    /* A process has exited with an error that a restart does not fix. */
    MACHINE_REJECTED,
};

struct machine {
    struct scenario *scenario;
    struct sim_node *node;
    enum machine_state state;

    /* The time at which a powered-off machine starts again, or 0 if no start is scheduled. */
    uint64_t start_us;

    /* The store on the mounted disk, or 0 if no shardhost has run on the disk yet. */
    uint64_t store;

    /* Set once a shardhost on the mounted disk has reported a cluster ID. */
    bool has_cluster;

    /* Set if the mounted disk is an older copy of the store. */
    bool rolled_back;

    /* The original disk while the node runs on an empty directory, or NULL. The machine owns the
     * image. */
    struct disk_image *unmounted;

    /* The ID of the store on the `unmounted` disk if a fault caused the unmount, and 0 otherwise.
     * Such a store still counts toward the quorum that the operator must preserve. */
    uint64_t missing_store;

    char seed_names[SIM_NODES_MAX][16];
    const char *seeds[SIM_NODES_MAX];
};

/* Initializes all machines as spares. machines_close releases their unmounted disks. */
void machines_open(struct scenario *scenario);
void machines_close(struct scenario *scenario);

/* Starts the machines whose start is due, and advances graceful shutdowns. */
void machines_step(struct scenario *scenario);

/* ---- Sets ---- */

static inline machine_set machine_bit(const struct machine *machine)
{
    return (machine_set)1 << machine->node->number;
}

static inline size_t machine_set_size(machine_set set)
{
    return (size_t)__builtin_popcountll(set);
}

machine_set machines_of_kind(const struct scenario *scenario, enum sim_node_kind kind);

/* Returns the members that are in the given state. */
machine_set machines_members_in(const struct scenario *scenario, enum machine_state state);

/* Removes the first machine from the set and returns it, or returns NULL if the set is empty. */
struct machine *machines_pop(struct scenario *scenario, machine_set *set);

/* Returns a random machine of the set, or NULL if the set is empty. */
struct machine *machines_draw(struct scenario *scenario, machine_set set);

/* Returns a random member that is powered on, or NULL. */
struct machine *machines_draw_running(struct scenario *scenario);

/* ---- Lifecycle ---- */

/* Prepares a spare machine by assigning it a new node ID, an unused address, an empty disk and the
 * cluster's configuration file. A spare must be available. The machine remains powered off. */
struct machine *machine_provision(struct scenario *scenario, enum sim_node_kind kind);

/* Powers the machine off, destroys its disks and makes it a spare. */
void machine_retire(struct machine *machine);

/* Starts all processes of a machine that is powered off. The seed list is set to the current
 * addresses of the other machines in the same cluster. */
void machine_start(struct machine *machine);

/* Begins a graceful shutdown, which machines_step completes. */
void machine_stop(struct machine *machine);

/* Cuts the power, so that data that was not synced may be lost. The machine stays off. */
void machine_power_off(struct machine *machine);

/* Returns the shardhost role of the machine, or NULL if that process is not running. */
void *machine_shardhost(const struct machine *machine);

/* ---- Disks ---- */

/* Returns a copy of the mounted disk. The machine may be running. The caller owns the copy. */
struct disk_image *machine_copy_disk(struct machine *machine);

/* Mounts `disk`, or an empty disk if it is NULL, on a machine that is off. Takes ownership of
 * `disk`, and returns the disk that was mounted, which the caller then owns. */
struct disk_image *machine_swap_disk(struct machine *machine, struct disk_image *disk);

/* Like machine_swap_disk, but destroys the disk that was mounted. */
void machine_overwrite_disk(struct machine *machine, struct disk_image *disk);

/* Frees the disk and sets *disk to NULL. Does nothing if it is already NULL. */
void disk_image_free(struct disk_image **disk);
