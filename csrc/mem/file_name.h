/* The form that a cluster's name has inside the names of its files.
 *
 * A hyphen separates the name from suffixes such as "-n0". Each hyphen of the name itself is
 * therefore written as "+", which no name contains, so that the clusters "a" and "a-n0" share no
 * file. dsm_native/_base/lifetime/stale_segments.py applies the same rule. */
#ifndef DSM_MEM_FILE_NAME_H
#define DSM_MEM_FILE_NAME_H

#include "../base/limits.h"

typedef struct dsm_file_name {
  char text[DSM_CLUSTER_NAME_BYTES];
} dsm_file_name;

/* Reads at most DSM_CLUSTER_NAME_BYTES - 1 bytes, so `cluster` need not be terminated. */
static inline dsm_file_name dsm_file_name_of(const char *cluster) {
  dsm_file_name name = {{0}};
  for (unsigned i = 0; i + 1 < DSM_CLUSTER_NAME_BYTES && cluster[i] != 0; i++)
    name.text[i] = cluster[i] == '-' ? '+' : cluster[i];
  return name;
}

#endif
