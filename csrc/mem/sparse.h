/* Whether a node is sparse, which means that its ordinary stripe copies have no memory yet
 * (stripe/packing.h). There is a mark on each side of those copies, and either one suffices.
 *
 *   I  corruption of one mark cannot lead a reader to memory that is not backed (I-9)
 */
#ifndef DSM_MEM_SPARSE_H
#define DSM_MEM_SPARSE_H

#include "space.h"

bool dsm_sparse_read(const dsm_space *space, unsigned node);
/* The cluster must pack its copies. A kill between the two stores leaves the node sparse. */
void dsm_sparse_write(const dsm_space *space, unsigned node, bool is_sparse);

#endif
