/* Rewrites the PID namespace in the headers of an unused cluster. */
#include "adoption.h"

#include "../base/crash.h"
#include "../mem/headers.h"
#include "../mem/store_file.h"
#include "lifetime.h"

#define NO_NAMESPACE UINT64_MAX

static dsm_status refuse(dsm_call *call) {
  return dsm_fail(call, DSM_USAGE,
                  "this process is in PID namespace {left}, but the cluster is in {right}; "
                  "share one PID namespace",
                  -1, -1, dsm_os_pid_namespace(), call->space->config.pid_namespace);
}

static dsm_status refuse_if_mapped(dsm_call *call) {
  char name[DSM_SEGMENT_NAME_BYTES];
  for (int node = 0; node < (int)DSM_NODES_MAX; node++) {
    bool alone;
    dsm_space_segment_name(name, call->space, node);
    dsm_status status = dsm_os_segment_alone(name, &alone);
    if (status == DSM_NO_CLUSTER) continue;
    DSM_TRY(status);
    if (!alone) return refuse(call);
  }
  return DSM_OK;
}

/* A missing or corrupt segment is left to the attachment that follows. */
static dsm_status adopt_node(const dsm_space *space, int node, const dsm_config_shm *config) {
  char name[DSM_SEGMENT_NAME_BYTES];
  dsm_os_segment segment = {0};
  dsm_space_segment_name(name, space, node);
  dsm_status status = dsm_os_segment_open(name, &segment);
  if (status == DSM_NO_CLUSTER || status == DSM_CORRUPT) return DSM_OK;
  DSM_TRY(status);
  dsm_node_shm *header = (dsm_node_shm *)(void *)segment.base;
  status = dsm_os_segment_populate(&segment, 0, DSM_PAGE_BYTES);
  if (status == DSM_OK && header->config.cluster_id == config->cluster_id) {
    header->config.pid_namespace = config->pid_namespace;
    DSM_CRASH_POINT("adopt.node");
    header->config_check = dsm_config_checksum(config);
  }
  dsm_os_segment_close(&segment);
  return status;
}

dsm_status dsm_adopt_cluster(dsm_call *call) {
  const dsm_space *space = call->space;
  dsm_control_shm *control = dsm_space_control(space);
  dsm_config_shm config = space->config;
  bool alone;
  if (dsm_store_file_used(&config)) return refuse(call); /* its holders are not visible here */
  DSM_TRY(dsm_lifetime_enter(call, &alone));
  if (control->config.pid_namespace != config.pid_namespace) return DSM_RETRY;
  DSM_TRY(refuse_if_mapped(call));
  if (!alone) return DSM_RETRY;
  config.pid_namespace = NO_NAMESPACE;
  dsm_headers_control_write(control, &config);
  config.pid_namespace = dsm_os_pid_namespace();
  for (int node = 0; node < (int)DSM_NODES_MAX; node++) DSM_TRY(adopt_node(space, node, &config));
  dsm_headers_control_write(control, &config);
  return DSM_RETRY;
}
