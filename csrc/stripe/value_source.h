/* A large value that arrives in parts, and is never complete in private memory. */
#ifndef DSM_STRIPE_VALUE_SOURCE_H
#define DSM_STRIPE_VALUE_SOURCE_H

#include "object.h"

typedef struct dsm_value_source {
  /* Returns false if there is no further part. A part is valid until the next call. */
  bool (*next)(void *context, dsm_part *out);
  void *context;
} dsm_value_source;

#endif
