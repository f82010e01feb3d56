#include "metrics.h"

void gossip_metrics_init(struct gossip_metrics *metrics, struct nk_registry *registry)
{
    nk_registry_gauge(registry, "swim_cluster_size", "Number of live gossip processes.",
                      &metrics->swim_cluster_size);
    nk_registry_counter(registry, "swim_failed_members_total",
                        "Number of times that a process was declared failed.",
                        &metrics->swim_failed_members);
    nk_registry_counter(registry, "swim_probes_total",
                        "Number of probes sent to other gossip processes.", &metrics->swim_probes);
    nk_registry_dropped_frames(registry, "invalid_swim", &metrics->swim_malformed);
    nk_registry_latency(registry, "swim_rtt_ms", "Round-trip time of SWIM probes in milliseconds.",
                        &metrics->swim_rtt);
    nk_registry_latency(
        registry, "swim_gossip_latency_ms",
        "Time from when the cluster view changes until the change is published, in milliseconds.",
        &metrics->swim_gossip_latency);
    nk_registry_counter(
        registry, "membership_flaps_total",
        "Number of times that a process recovered after it had been declared failed.",
        &metrics->membership_flaps);
    struct nk_metric epoch = {
        .name = "cluster_view_epoch",
        .help = "Epoch of the cluster view known to this process. The epoch increases whenever the "
                "view changes.",
        .labels = {{"role", "gossip"}},
    };
    (void)nk_registry_add_gauge(registry, &epoch, &metrics->cluster_view_epoch);
    nk_registry_gauge(registry, "gossip_processes",
                      "Number of processes in the published cluster view.", &metrics->processes);
    nk_registry_dropped_frames(registry, "invalid", &metrics->dropped);
}
